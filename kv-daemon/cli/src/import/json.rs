//! Reads JSON: our own items, those of Consul and etcd, and an object of keys and values.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use kv_api::text::at_line;
use kv_api::text::json::{self, FIELDS_MAX, Fields};
use kv_api::units::parse_duration;
use kv_client::TTL_MS_RANGE;
use serde_json::value::RawValue;

use super::CUT_EXPORT;
use super::input::Entry;
use super::json_parts::{Part, Parts, Value};
use super::remarks::Remarks;
use crate::args::ImportFormat;
use crate::export::marks::{COUNT_FIELD, PREFIX_FIELD, PREFIX_FIELD_B64};
use crate::output::escaped;

/// The fields of an item that say nothing which its copy should have.
const BOOKKEEPING_FIELDS: [&str; 7] = [
    "revision",
    "create_revision",
    "mod_revision",
    "version",
    "CreateIndex",
    "ModifyIndex",
    "LockIndex",
];
/// The fields of a list, as we and etcd print it.
const LIST_FIELDS: [&str; 7] = ["items", "kvs", "header", "count", "more", "next", "revision"];
/// The names of a time to live, with the milliseconds of their unit. Redis has `ttl` and `pttl`.
const TTL_FIELDS: [(&str, f64); 3] = [("ttl_ms", 1.0), ("pttl", 1.0), ("ttl", 1000.0)];

/// What the objects of a text stand for.
#[derive(Clone, Copy, PartialEq)]
enum Shape {
    /// Each is an item, or a list of items.
    Items,
    /// There is only one, and it has a field `key`.
    SingleItem,
    /// Each field is a key.
    Keys,
}

/// The fields of an object that were read so far.
#[derive(Default)]
struct Object {
    fields: Vec<(String, Box<RawValue>)>,
    is_list: bool,
    /// Whether one of its items has a value that is not empty.
    has_value: bool,
}

/// `open` reads the text from its start. With `is_object`, all fields are keys, whatever their names.
pub fn entries<'a>(
    open: &dyn Fn() -> Result<Parts<'a>, String>,
    is_object: bool,
    remarks: &'a Remarks,
) -> Result<impl Iterator<Item = Result<Entry, String>> + use<'a>, String> {
    let shape = match remarks.named_format {
        _ if is_object => Shape::Keys,
        // Consul and etcd have an object for each key.
        Some(ImportFormat::Consul | ImportFormat::Etcd) => Shape::Items,
        _ => shape_of(open()?)?,
    };
    let (mut parts, mut object) = (open()?, Object::default());
    parts.splits_lists = shape != Shape::Keys;
    Ok(std::iter::from_fn(move || next_entry(&mut parts, &mut object, shape, remarks).transpose()))
}

/// Reads the first object, of which any field can show that it is an item or a list.
fn shape_of(mut parts: Parts<'_>) -> Result<Shape, String> {
    if parts.peek()? != Some(b'{') {
        return Ok(Shape::Items);
    }
    let mut object = Object::default();
    loop {
        match parts.next_part()? {
            Some(Part::Field(name, value)) => {
                parts.end_record();
                let mut telling = LIST_FIELDS.iter().chain(&["key", "key_b64"]);
                if telling.any(|it| it.eq_ignore_ascii_case(&name))
                    && object.fields.iter().all(|it| it.0 != name)
                {
                    object.fields.push((name, value.json));
                }
            }
            Some(Part::Item(_)) => return Ok(Shape::Items),
            Some(Part::End { .. }) | None => break,
        }
    }
    Ok(match object.as_fields() {
        fields if parts.peek()?.is_some() || is_empty_list(&fields) => Shape::Items,
        fields if has_key(&fields) => Shape::SingleItem,
        _ => Shape::Keys,
    })
}

fn next_entry(
    parts: &mut Parts<'_>,
    object: &mut Object,
    shape: Shape,
    remarks: &Remarks,
) -> Result<Option<Entry>, String> {
    while let Some(part) = parts.next_part()? {
        match part {
            Part::Field(name, value) if is_mark(&name, value.json.get()) => {
                let why = "an export from a backup needs one object on each line, and no --from; import it as it was printed";
                return Err(at_line(value.line, why));
            }
            Part::Field(key, Value { line, json }) if shape == Shape::Keys => {
                parts.end_record();
                let value = bytes_of(line, json.get(), remarks);
                let value = value.map_err(|why| at_line(line, format!("`{key}`: {why}")))?;
                let entry = Entry::new(line, key, value);
                entry.check_typed_key(remarks);
                remarks.marked.borrow_mut().on_record();
                return Ok(Some(entry));
            }
            Part::Field(_, value) if object.fields.len() == FIELDS_MAX => {
                let why = "the item has too many fields; if each is a key, use --from object";
                return Err(at_line(value.line, why));
            }
            Part::Field(name, value) => object.fields.push((name, value.json)),
            Part::Item(Value { line, json }) => {
                let entry = Fields::parse(json.get()).and_then(|it| item(line, &it, true, remarks));
                let entry = entry.map_err(|why| at_line(line, why))?;
                object.is_list = true;
                object.has_value |= !entry.value.is_empty();
                return Ok(Some(entry));
            }
            Part::End { .. } if shape == Shape::Keys => {}
            Part::End { line } => {
                let object = std::mem::take(object);
                let fields = object.as_fields();
                if object.is_list || is_empty_list(&fields) {
                    check_list(&fields, object.has_value, remarks);
                    continue;
                }
                if shape == Shape::SingleItem {
                    check_single_item(&fields, remarks);
                }
                return item(line, &fields, true, remarks)
                    .map(Some)
                    .map_err(|it| at_line(line, it));
            }
        }
    }
    Ok(None)
}

impl Object {
    fn as_fields(&self) -> Fields<'_> {
        Fields(self.fields.iter().map(|(name, json)| (name.clone(), &**json)).collect())
    }
}

/// Whether this is the field that tells a [`Mark`](crate::export::marks::Mark).
fn is_mark(name: &str, json: &str) -> bool {
    name == "kv_export" && ["begin", "left_out", "end"].contains(&json.trim_matches('"'))
}

fn check_list(fields: &Fields<'_>, has_value: bool, remarks: &Remarks) {
    if get(fields, "more") == Some("true") || get(fields, "next").is_some() {
        let why = "the list says that it has only some of the keys; make it without a limit";
        remarks.doubt(0, why);
    }
    if get(fields, "items").is_some() && get(fields, "kvs").is_some() {
        remarks.doubt(0, "both `items` and `kvs` are taken as lists of keys; remove one of them");
    }
    if get(fields, "kvs").is_some() && !has_value {
        remarks.doubt(0, "all values are empty, as from etcdctl --keys-only");
    }
    doubt_unread(0, fields, LIST_FIELDS.to_vec(), remarks);
}

/// Adds to the error about a line that ends within a record of ours.
pub fn explain_cut(line: &str, why: String) -> String {
    let is_ours = line.starts_with("{\"") || line == "{";
    let is_cut = is_ours && serde_json::from_str::<&RawValue>(line).is_err_and(|it| it.is_eof());
    if is_cut { format!("{why}; {CUT_EXPORT}") } else { why }
}

/// Whether the line is a whole object that describes one key.
pub fn is_item(line: &str) -> bool {
    Fields::parse(line).is_ok_and(|fields| has_key(&fields))
}

/// A file with one object that has a field `key` could also mean each field as a key.
pub fn check_single_item(Fields(fields): &Fields<'_>, remarks: &Remarks) {
    let is_of_item = |name: &str| {
        let parts =
            ["key", "value", "revision", "version", "lease", "flags", "index", "session", "b64"];
        parts.iter().any(|part| name.to_ascii_lowercase().ends_with(part))
            || [PREFIX_FIELD, COUNT_FIELD].contains(&name)
            || TTL_FIELDS.iter().any(|it| it.0.eq_ignore_ascii_case(name))
    };
    if !fields.iter().all(|it| is_of_item(&it.0)) {
        remarks.doubt(
            0,
            "only `key` and `value` are read (--from json); --from object makes each field a key",
        );
    }
}

/// Reads an object that describes one key. Consul's and etcd's are told by their other fields.
pub fn item(
    line: usize,
    fields: &Fields<'_>,
    may_be_foreign: bool,
    remarks: &Remarks,
) -> Result<Entry, String> {
    let own_field = |name: &str, name_b64: &str| match (get(fields, name), get(fields, name_b64)) {
        _ if 1 < fields.0.iter().filter(|it| it.0 == name).count() => {
            Err(format!("`{name}` is repeated"))
        }
        (Some(json), _) => bytes_of(line, json, remarks),
        (None, Some(json)) => {
            decode_base64(json).ok_or_else(|| format!("`{name_b64}` is not base64"))
        }
        (None, None) if fields.0.iter().any(|it| it.0 == name) => {
            Err(format!("there is no `{name}` or `{name_b64}` other than null"))
        }
        (None, None) => Err(format!(
            "there is no `{name}` or `{name_b64}`; if each field is a key, use --from object"
        )),
    };
    let mut read = BOOKKEEPING_FIELDS.to_vec();
    read.extend([PREFIX_FIELD, PREFIX_FIELD_B64, COUNT_FIELD]);
    for (name, name_b64) in [("key", "key_b64"), ("value", "value_b64")] {
        read.push(if get(fields, name).is_some() { name } else { name_b64 });
    }
    let ttl = TTL_FIELDS.into_iter().find_map(|it| Some((it, get(fields, it.0)?)));
    read.extend(ttl.map(|((name, _), _)| name));
    let ttl_ms = match ttl {
        Some(((name, unit_ms), json)) => {
            parse_ttl(line, json, unit_ms, remarks).map_err(|why| format!("`{name}` {why}"))?
        }
        None => None,
    };
    let is_ours = get(fields, "revision").is_some() && get(fields, "create_revision").is_some();
    let lease = get(fields, "lease").and_then(|it| it.trim_matches('"').parse::<u64>().ok());
    read.extend(lease.map(|_| "lease"));
    if !is_ours && ttl_ms.is_none() && lease.is_some_and(|it| it != 0) {
        remarks.doubt(line, "a key with a `lease` is left out, unless you give --ttl or --lease");
    }
    read.extend((get(fields, "flags") == Some("0")).then_some("flags"));
    doubt_unread(line, fields, read, remarks);

    let mut marked = remarks.marked.borrow_mut();
    if get(fields, PREFIX_FIELD).or(get(fields, PREFIX_FIELD_B64)).is_some() {
        marked.on_begin(own_field(PREFIX_FIELD, PREFIX_FIELD_B64)?);
    }
    marked.on_record();
    if let Some(count) = get(fields, COUNT_FIELD) {
        marked.on_end(count.parse().map_err(|_| format!("`{COUNT_FIELD}` is not a number"))?);
    }

    let lease = lease.unwrap_or(0);
    let entry = |key, value, is_exact| Ok(Entry { line, key, value, lease, ttl_ms, is_exact });
    let key = own_field("key", "key_b64")?;
    // Many a short word is valid base64, but seldom that of a text.
    let looks_like_etcd = get(fields, "mod_revision").is_some()
        && (get(fields, "create_revision").is_some()
            || STANDARD.decode(&key).is_ok_and(|it| str::from_utf8(&it).is_ok()));
    let has_flags = fields.0.iter().any(|it| it.0.eq_ignore_ascii_case("flags"));
    let (is_etcd, is_consul, is_named) = match remarks.named_format {
        Some(ImportFormat::Etcd) => (true, false, true),
        Some(ImportFormat::Consul) => (false, true, true),
        _ => (looks_like_etcd, has_flags, false),
    };
    if may_be_foreign && (is_etcd || is_consul) && get(fields, "value_b64").is_none() {
        let key = if is_etcd { STANDARD.decode(&key).ok() } else { Some(key.clone()) };
        // Both leave out an empty value.
        if let Some((key, value)) =
            key.zip(get(fields, "value").map_or(Some(Vec::new()), decode_base64))
        {
            remarks
                .note(0, if is_etcd { "decoded etcd's base64" } else { "decoded Consul's base64" });
            if str::from_utf8(if is_etcd { &key } else { &value }).is_err() {
                remarks.doubt(
                    line,
                    "as base64, this gives binary data (--from json); --from lines keeps the text",
                );
            }
            // `--from lines` would keep the base64.
            remarks.format.set(Some(ImportFormat::Json));
            return entry(key, value, true);
        }
        if is_named {
            return Err("this is not base64; --from lines takes it as text".to_owned());
        }
        remarks.doubt(
            line,
            "this looks like Consul's or etcd's, but is not base64; it is taken as text",
        );
    }
    entry(key, own_field("value", "value_b64")?, is_ours || get(fields, "value").is_none())
}

/// Each name in `read` stands for one field. Null says nothing, so nothing is lost with it.
fn doubt_unread(line: usize, fields: &Fields<'_>, mut read: Vec<&str>, remarks: &Remarks) {
    for (name, _) in fields.0.iter().filter(|it| it.1.get() != "null") {
        match read.iter().position(|it| it.eq_ignore_ascii_case(name)) {
            Some(index) => _ = read.swap_remove(index),
            None => {
                let name = escaped(name.as_bytes());
                remarks.doubt(line, &format!("the field `{name}` is ignored"));
            }
        }
    }
}

/// Reads a number of units, or a text such as `30s`. `None` is for a permanent key, for which Redis says -1.
fn parse_ttl(
    line: usize,
    json: &str,
    unit_ms: f64,
    remarks: &Remarks,
) -> Result<Option<u64>, &'static str> {
    let text = json.trim_matches('"');
    let ttl_ms = match text.parse::<f64>() {
        Ok(-1.0) => return Ok(None),
        Ok(number) => number * unit_ms,
        Err(_) => parse_duration(text).map_or(f64::NAN, |it| it.as_millis() as f64),
    };
    if ttl_ms == 0.0 {
        remarks.doubt(line, "a time to live of 0 is taken as none, so the key is permanent");
        return Ok(None);
    }
    if !(0.0..=*TTL_MS_RANGE.end() as f64).contains(&ttl_ms) {
        return Err(
            "must be a time to live of at most 10 years, or -1 for none; remove a key that has expired",
        );
    }
    Ok(Some((ttl_ms.ceil() as u64).max(*TTL_MS_RANGE.start())))
}

/// Whether this is what `kv list`, `GET /kv` or `etcdctl get` print if there are no keys.
fn is_empty_list(fields: &Fields<'_>) -> bool {
    let is_etcd = get(fields, "header").is_some_and(|it| it.contains("\"cluster_id\""));
    let list = get(fields, "items").or(get(fields, "kvs")).or(is_etcd.then_some("[]"));
    list.is_some_and(|it| serde_json::from_str::<[(); 0]>(it).is_ok())
        && (is_etcd || get(fields, "count").is_some())
}

fn has_key(fields: &Fields<'_>) -> bool {
    get(fields, "key").or(get(fields, "key_b64")).is_some()
}

/// The JSON of a field that is not null. Consul's API and PowerShell capitalize the names.
fn get<'a>(Fields(fields): &Fields<'a>, name: &str) -> Option<&'a str> {
    let exact = fields.iter().find(|it| it.0 == name);
    let field = exact.or_else(|| fields.iter().find(|it| it.0.eq_ignore_ascii_case(name)))?;
    Some(field.1.get()).filter(|it| *it != "null")
}

/// The content of a string. Anything else stays as it is written, so `1.10` keeps its zero.
fn bytes_of(line: usize, json: &str, remarks: &Remarks) -> Result<Vec<u8>, String> {
    match json.as_bytes() {
        [b'"', ..] => {
            return serde_json::from_str(json)
                .map(String::into_bytes)
                .map_err(|it| json::cause(&it));
        }
        b"null" => return Err("null cannot be stored; write \"\" or remove the field".to_owned()),
        [b'{' | b'[', ..] => remarks.doubt(
            line,
            "a nested object or array is taken as one value of JSON text (--from json)",
        ),
        _ => {}
    }
    Ok(json.into())
}

fn decode_base64(json: &str) -> Option<Vec<u8>> {
    STANDARD.decode(serde_json::from_str::<String>(json).ok()?).ok()
}
