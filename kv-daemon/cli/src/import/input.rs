//! Opens the input of `kv import`, hands it to the reader of its format, and checks the keys.

use std::collections::HashSet;
use std::hash::BuildHasher;
use std::io::{self, BufRead, Read};
use std::path::Path;

use bytes::Bytes;
use encoding_rs::UTF_8;
use kv_api::text::{self, Decoded, at_line, is_blank};
use kv_client::{Expiry, KEY_BYTES_MAX, Record};

use super::encoded::Base64Values;
use super::json_parts::Parts;
use super::marked::CUT_SHORT;
use super::present::Put;
use super::remarks::Remarks;
use super::source::Source;
use super::text_lines::TextLines;
use super::{detect, env, json, lines, properties, table, tree};
use crate::args::{ImportArgs, ImportFormat};
use crate::export::marks::{Mark, PREFIX_FIELD};

/// The format is recognized from the lines that begin in this many bytes.
const HEAD_BYTES: u64 = 16 << 10;
/// The last of those lines is cut after this many more.
const HEAD_LINE_BYTES_MAX: u64 = 1 << 20;
/// To bound the memory, only this many keys from the start of the input are checked for duplicates.
const REMEMBERED_KEYS_MAX: usize = 1_000_000;

/// A key and its value, as a reader finds them.
pub struct Entry {
    /// 0 for a file of a directory.
    pub line: usize,
    pub key: Vec<u8>,
    pub value: Vec<u8>,
    pub lease: u64,
    pub ttl_ms: Option<u64>,
    /// Whether the input says how the value is encoded.
    pub is_exact: bool,
}

/// A key to write.
pub struct Item {
    pub key: Bytes,
    /// Has only a value, and the lease that the key had where it comes from.
    pub record: Record,
    pub expiry: Expiry,
}

impl Item {
    /// Whether the key had a lease, and would become permanent because the input lacks its time to live.
    pub fn lacks_ttl(&self) -> bool {
        self.record.lease != 0 && self.expiry == Expiry::Never
    }

    pub fn into_put(self) -> (Bytes, Put) {
        (self.key, Put { value: self.record.value, expiry: self.expiry })
    }
}

impl Entry {
    pub fn new(line: usize, key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) -> Entry {
        Entry {
            line,
            key: key.into(),
            value: value.into(),
            lease: 0,
            ttl_ms: None,
            is_exact: false,
        }
    }

    /// For tables, which need no header.
    pub fn check_for_title(&self, remarks: &Remarks) {
        let is_capitalized = matches!(self.key[..], [b'A'..=b'Z', b'a'..=b'z', ..]);
        if self.line == 1 && is_capitalized && !self.key.contains(&b'/') {
            remarks.doubt(1, "this is taken as a key and its value, not as a title or a header");
        }
        let label = self.key.strip_suffix(b":").unwrap_or(&self.key);
        let totals = ["total", "totals", "subtotal", "grand total", "sum"];
        if totals.iter().any(|it| label.eq_ignore_ascii_case(it.as_bytes())) {
            remarks
                .doubt(self.line, "this is taken as a key and its value, not as a row of totals");
        }
    }

    /// For formats that people type, in which a key can differ unseen from the intended one.
    pub fn check_typed_key(&self, remarks: &Remarks) {
        let key = String::from_utf8_lossy(&self.key);
        if key.trim_matches(is_blank) != key || key.contains(|c: char| is_blank(c) && !c.is_ascii())
        {
            remarks.doubt(
                self.line,
                "the key is taken with the spaces or invisible characters that it has",
            );
        } else if key.starts_with('#') {
            remarks.doubt(self.line, "this is taken as a key that begins with #, not as a comment");
        }
    }
}

type Entries<'a> = Box<dyn Iterator<Item = Result<Entry, String>> + 'a>;

/// The items of the input. An error names its line.
pub fn items<'a>(
    source: &'a Source,
    args: &'a ImportArgs,
    prefix: &'a [u8],
    remarks: &'a Remarks,
) -> Result<impl Iterator<Item = Result<Item, String>> + use<'a>, String> {
    let path = Path::new(&args.file);
    let entries: Entries<'a> = match source.is_directory() {
        true if args.from.is_some() || args.encoding.is_some() => {
            return Err(
                "the files of a directory are stored as they are: omit --from and --encoding"
                    .to_owned(),
            );
        }
        true => Box::new(tree::entries(path, &source.limit, remarks)),
        false => read_file(source, args, remarks).map_err(|it| it.to_string())?,
    };
    let (mut key_hashes, mut values) = (HashSet::new(), Base64Values::default());
    let mut to_item = move |entry: Option<Result<Entry, String>>| {
        let Some(entry) = entry else { return check_end(&values, remarks).map(|()| None) };
        let Entry { line, key, value, lease, ttl_ms, is_exact } = entry?;
        if !is_exact && args.from.is_none() {
            values.add(&value);
        }
        if key.is_empty() || KEY_BYTES_MAX < prefix.len() + key.len() {
            return Err(at_line(line, format!("a key must be 1 to {KEY_BYTES_MAX} bytes long")));
        }
        let hash = BuildHasher::hash_one(key_hashes.hasher(), &key);
        if key_hashes.contains(&hash) {
            remarks.doubt(line, "the key is repeated, and its last value counts");
        } else if key_hashes.len() < REMEMBERED_KEYS_MAX {
            let no_memory =
                |_| at_line(line, "there is not enough memory to look for repeated keys");
            key_hashes.try_reserve(1).map_err(no_memory)?;
            key_hashes.insert(hash);
        }
        let record =
            Record { value: value.into(), lease, create_revision: 0, mod_revision: 0, version: 0 };
        let expiry = match (args.expiry.expiry(), ttl_ms) {
            (Expiry::Never, Some(ttl_ms)) => Expiry::After { ttl_ms },
            (given, _) => given,
        };
        Ok(Some(Item { key: [prefix, &key].concat().into(), record, expiry }))
    };
    Ok(entries.map(Some).chain([None]).filter_map(move |entry| to_item(entry).transpose()))
}

/// Checks what only the whole input shows.
fn check_end(values: &Base64Values, remarks: &Remarks) -> Result<(), String> {
    if values.are_all() {
        let why = "all values look like base64, but are taken as text; for JSON with the fields `key` \
            and `value`, --from consul decodes the values, and --from etcd the keys too";
        remarks.doubt(0, why);
    }
    let marked = remarks.marked.borrow();
    match marked.gap() {
        Some(_) if marked.is_from_backup && marked.is_cut() => return Err(CUT_SHORT.to_owned()),
        // Whoever exports one file of a set has chosen that part.
        Some(why) if marked.is_damaged() => remarks.doubt(0, &why),
        _ => {}
    }
    Ok(())
}

/// Every format is read as a stream, with one record in memory at a time.
fn read_file<'a>(
    source: &'a Source,
    args: &ImportArgs,
    remarks: &'a Remarks,
) -> Result<Entries<'a>, Box<dyn std::error::Error>> {
    let mut head = Vec::new();
    source.reader().take(HEAD_BYTES).read_to_end(&mut head)?;
    if !matches!(args.from, Some(ImportFormat::Lines | ImportFormat::List)) {
        detect::refuse_binary(&head)?;
    }
    let is_utf16 = text::is_utf16(&head);
    // A binary key can begin like a mark. Lines in UTF-16 have zero bytes.
    let is_raw = args.from == Some(ImportFormat::Lines) && is_utf16 && !head.contains(&0);
    let open_bytes = || -> io::Result<Box<dyn BufRead + 'a>> {
        match args.encoding {
            Some(encoding) => {
                let advice = format!(", or name another encoding than {}", encoding.name());
                Ok(Box::new(Decoded::new(source.reader(), encoding, &advice)))
            }
            None if is_raw => Ok(source.reader()),
            None => text::utf8_reader(source.reader()),
        }
    };
    let head = read_head(open_bytes()?)?;
    // An archive, or UTF-16 without a mark, would pass for lines.
    if args.from != Some(ImportFormat::Lines)
        && let Some(offset) = head.iter().position(|byte| *byte == 0)
    {
        let why = format!(
            "{}, or name its encoding: --encoding utf-16le. --from lines keeps zero bytes",
            text::NOT_TEXT
        );
        return Err(at_line(text::line_at(&head, offset), why).into());
    }
    let format = match args.from {
        Some(format) => format,
        None => detect::format(&args.file, &head, is_utf16, remarks)?,
    };
    remarks.format.set(Some(format));
    let first = head.split(|byte| *byte == b'\n').next().unwrap_or_default();
    let is_export = str::from_utf8(first)
        .is_ok_and(|it| it.contains(&format!("\"{PREFIX_FIELD}")) && json::is_item(it));
    if format != ImportFormat::Lines
        && (Mark::parse(first).is_some() || is_export && format != ImportFormat::Json)
    {
        return Err("this is the output of `kv export`; leave out --from".into());
    }
    let limit = &source.limit;
    let open_text = || {
        let input = open_bytes().map_err(|error| error.to_string())?;
        Ok(Decoded::new(input, UTF_8, ", or name its encoding: --encoding windows-1252"))
    };
    let refuse_code_fence = || text::refuse_code_fence(&String::from_utf8_lossy(&head));
    Ok(match format {
        ImportFormat::Lines | ImportFormat::List => {
            Box::new(lines::entries(open_bytes()?, limit, format == ImportFormat::List, remarks))
        }
        ImportFormat::Csv | ImportFormat::Tsv => {
            let separator = (format == ImportFormat::Tsv).then_some(b'\t');
            Box::new(table::entries(&open_text, limit, separator, remarks)?)
        }
        ImportFormat::Json | ImportFormat::Consul | ImportFormat::Etcd | ImportFormat::Object => {
            refuse_code_fence()?;
            let open_parts = || open_text().map(|text| Parts::new(text, limit));
            Box::new(json::entries(&open_parts, format == ImportFormat::Object, remarks)?)
        }
        ImportFormat::Properties => {
            refuse_code_fence()?;
            Box::new(properties::entries(TextLines::new(open_text()?, limit)))
        }
        ImportFormat::Env => {
            refuse_code_fence()?;
            let lines = TextLines::new(open_text()?, limit);
            Box::new(env::entries(lines, detect::is_named_env(&args.file), remarks))
        }
    })
}

/// The first lines. If the last one is cut, and may be a record in JSON, this ends its value and the record.
fn read_head(mut input: impl BufRead) -> io::Result<Vec<u8>> {
    let mut head = Vec::new();
    input.by_ref().take(HEAD_BYTES).read_to_end(&mut head)?;
    let added_bytes = input.take(HEAD_LINE_BYTES_MAX).read_until(b'\n', &mut head)?;
    let last_line = head.rsplit(|byte| *byte == b'\n').next().unwrap_or_default();
    if added_bytes as u64 == HEAD_LINE_BYTES_MAX && last_line.trim_ascii().starts_with(b"{") {
        // The cut may be within an escape of up to six bytes, or within a character.
        let tail = head.len() - 6;
        head.truncate(tail + head[tail..].iter().take_while(|byte| **byte != b'\\').count());
        while head.pop_if(|byte| *byte == b'\\' || !byte.is_ascii()).is_some() {}
        head.extend(b"\"}");
    }
    Ok(head)
}
