//! Opens the input of `kv import`, hands it to the reader of its format, and checks the keys.

use std::collections::HashSet;
use std::hash::BuildHasher;
use std::io::{BufRead, Cursor, Read};
use std::path::Path;

use bytes::Bytes;
use encoding_rs::UTF_8;
use kv_api::text::{self, at_line, env, is_blank};
use kv_client::{Expiry, KEY_BYTES_MAX, Record};

use super::encoded::Base64Values;
use super::lines::{self, LINE_BYTES_MAX};
use super::marked::CUT_SHORT;
use super::present::Put;
use super::remarks::Remarks;
use super::source::Source;
use super::{detect, json, properties, table, tree};
use crate::args::{ImportArgs, ImportFormat};
use crate::export::marks::{Mark, PREFIX_FIELD};

/// The format is recognized from the lines that begin in this many bytes.
const HEAD_BYTES: u64 = 16 << 10;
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
    source: &Source,
    args: &'a ImportArgs,
    prefix: &'a [u8],
    remarks: &'a Remarks,
) -> Result<impl Iterator<Item = Result<Item, String>> + use<'a>, String> {
    let path = Path::new(&args.file);
    let entries: Entries<'a> = match source.reader().map_err(|it| it.to_string())? {
        None if args.from.is_some() || args.encoding.is_some() => {
            return Err(
                "the files of a directory are stored as they are: omit --from and --encoding"
                    .to_owned(),
            );
        }
        None => Box::new(tree::entries(path, remarks)),
        Some(input) => read_file(input, args, remarks).map_err(|it| it.to_string())?,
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

/// Lines are streamed. All other formats are read into memory.
fn read_file<'a>(
    mut input: Box<dyn BufRead>,
    args: &ImportArgs,
    remarks: &'a Remarks,
) -> Result<Entries<'a>, Box<dyn std::error::Error>> {
    let mut head = Vec::new();
    input.by_ref().take(HEAD_BYTES).read_to_end(&mut head)?;
    if !matches!(args.from, Some(ImportFormat::Lines | ImportFormat::List)) {
        detect::refuse_binary(&head)?;
    }
    let is_utf16 = text::is_utf16(&head);
    // A binary key can begin like a mark. Lines in UTF-16 have zero bytes.
    let is_raw = args.from == Some(ImportFormat::Lines) && is_utf16 && !head.contains(&0);
    let input = Cursor::new(head).chain(input);
    let mut input: Box<dyn BufRead> = match args.encoding {
        Some(encoding) => {
            let bytes = text::read_bytes(input)?;
            let text = text::to_text(&bytes, encoding).map_err(|why| {
                format!("{why}, or name another encoding than {}", encoding.name())
            })?;
            Box::new(Cursor::new(text.into_owned()))
        }
        None if is_raw => Box::new(input),
        None => Box::new(text::utf8_reader(input)?),
    };
    let mut head = Vec::new();
    input.by_ref().take(HEAD_BYTES).read_to_end(&mut head)?;
    input.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', &mut head)?;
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
    let input = Cursor::new(head).chain(input);
    if let ImportFormat::Lines | ImportFormat::List = format {
        return Ok(Box::new(lines::entries(input, format == ImportFormat::List, remarks)));
    }
    let bytes = text::read_bytes(input)?;
    let text = text::to_text(&bytes, UTF_8)
        .map_err(|why| why + ", or name its encoding: --encoding windows-1252")?;
    let entries = match format {
        ImportFormat::Lines | ImportFormat::List => unreachable!("lines are streamed"),
        ImportFormat::Csv | ImportFormat::Tsv => {
            table::entries(&text, (format == ImportFormat::Tsv).then_some(b'\t'), remarks)?
        }
        ImportFormat::Json | ImportFormat::Consul | ImportFormat::Etcd | ImportFormat::Object => {
            json::entries(&text::json::decode(&bytes)?, format == ImportFormat::Object, remarks)?
        }
        ImportFormat::Properties => properties::entries(&text::decode(&bytes)?)?,
        ImportFormat::Env => {
            let text = text::decode(&bytes)?;
            let (is_named, lines) =
                (detect::is_named_env(&args.file), Vec::from_iter(text.lines()));
            let to_entry = |it: env::Variable<'_>| {
                if !is_named && lines.get(it.line - 1).is_some_and(|it| reads_otherwise(it)) {
                    let why = "this is read as an env file (--from env), where ` #` begins a comment \
                        and a backslash stays; for Java's rules, use --from properties";
                    remarks.doubt(it.line, why);
                }
                if let Some(why) = it.doubt {
                    remarks.doubt(it.line, why);
                }
                Entry::new(it.line, it.name, it.value)
            };
            env::parse(&text, true)?.into_iter().map(to_entry).collect()
        }
    };
    Ok(Box::new(entries.into_iter().map(Ok)))
}

/// Whether a line without quotes has another value in a properties file than in an env file.
fn reads_otherwise(line: &str) -> bool {
    let Some((name, value)) = env::split_assignment(line) else { return false };
    let has_escape = ["\\:", "\\=", "\\u"].iter().any(|it| value.contains(it));
    // In an env file, a comment is common, and a dot in a name is not.
    !value.trim_start().starts_with(['"', '\''])
        && (has_escape || name.contains('.') && value.contains(" #"))
}
