//! The Proxy Array Membership Table: the text by which proxies tell each other the members of an
//! array.
//!
//! ```text
//! Proxy Array Information/1.0        a reader must not route by a table of another version
//! ArrayEnabled: 1                    0: the sender supports CARP but is not in an array
//! ConfigID: 7                        changes with the table; a larger number is not newer
//! ArrayName: kv
//! ListTTL: 600                       in seconds; elsewhere the draft says minutes
//!
//! name address port url agent seconds-in-state UP|DOWN load-factor cache-megabytes
//! ```
//!
//! Lines end in CR LF; a bare LF is accepted too. Parsing the output of `to_text` gives the
//! original table.

use std::fmt;

use super::{DraftError, MEMBERS_MAX, ProxyArray};

/// The maximum length of a table's text, in bytes.
pub const TEXT_BYTES_MAX: usize = 1 << 20;

const VERSION_PREFIX: &str = "Proxy Array Information/";
const VERSION: &str = "1.0";

/// A membership table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MembershipTable {
    /// Whether the sender is in the array.
    pub enabled: bool,
    /// A number that changes with the table. A larger number does not mean a newer table.
    pub config_id: u32,
    /// The name of the array: one line of text, without spaces at either end.
    pub array_name: String,
    /// How long the table may be used, in seconds.
    pub list_ttl_s: u32,
    /// The members, in the order of the text.
    pub members: Vec<TableMember>,
}

/// One member's line in the table. The string fields must be non-empty and contain no white space.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableMember {
    /// The name that is hashed.
    pub name: String,
    /// Its IP address or host name.
    pub address: String,
    /// Its TCP port.
    pub port: u16,
    /// The URL of its own membership table.
    pub table_url: String,
    /// The name of its software.
    pub agent: String,
    /// How long it has been up or down, in seconds.
    pub state_time_s: u32,
    /// Whether it is up.
    pub up: bool,
    /// Its load factor (relative weight), at least 1.
    pub load_factor: u32,
    /// The size of its cache, in megabytes; informational.
    pub cache_mb: u32,
}

/// What is wrong with a table. Lines are counted from 1.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TableError {
    /// Longer than [`TEXT_BYTES_MAX`].
    TooLong,
    /// Not UTF-8.
    NotText,
    /// The first line does not start with `Proxy Array Information/`.
    NotATable,
    /// The version is not 1.0.
    Version(String),
    /// The text ends too early.
    MissingLine {
        /// The number of the missing line.
        line: usize,
    },
    /// A field is missing, or does not have the form that the draft requires.
    Field {
        /// The line.
        line: usize,
        /// The field.
        field: &'static str,
    },
    /// A line has unexpected content.
    Expected {
        /// The line number.
        line: usize,
        /// A description of the expected content.
        what: &'static str,
    },
    /// More members than an array may have.
    TooManyMembers,
    /// This field cannot be written: it is empty or zero, or has white space that breaks the
    /// format.
    Unwritable(&'static str),
}

impl fmt::Display for TableError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            TableError::TooLong => write!(f, "longer than {TEXT_BYTES_MAX} bytes"),
            TableError::NotText => write!(f, "not UTF-8"),
            TableError::NotATable => write!(f, "line 1: not a Proxy Array Membership Table"),
            TableError::Version(version) => {
                write!(f, "line 1: version {version} is not supported, only {VERSION}")
            }
            TableError::MissingLine { line } => write!(f, "line {line} is missing"),
            TableError::Field { line, field } => {
                write!(f, "line {line}: missing or invalid field: {field}")
            }
            TableError::Expected { line, what } => write!(f, "line {line}: expected {what}"),
            TableError::TooManyMembers => write!(f, "more than {MEMBERS_MAX} members"),
            TableError::Unwritable(field) => {
                write!(
                    f,
                    "the {field} is empty or zero, or contains white space that is not allowed"
                )
            }
        }
    }
}

impl std::error::Error for TableError {}

impl MembershipTable {
    /// Reads a table.
    pub fn parse(text: &[u8]) -> Result<MembershipTable, TableError> {
        if TEXT_BYTES_MAX < text.len() {
            return Err(TableError::TooLong);
        }
        let text = std::str::from_utf8(text).map_err(|_| TableError::NotText)?;
        // `lines` also removes a CR before the LF.
        let mut lines = text.lines().enumerate().map(|(before, line)| (before + 1, line));

        let (_, first) = lines.next().ok_or(TableError::MissingLine { line: 1 })?;
        let version = first.strip_prefix(VERSION_PREFIX).ok_or(TableError::NotATable)?;
        if version != VERSION {
            return Err(TableError::Version(version.chars().take(40).collect()));
        }
        let mut header_field = |line: usize, name: &'static str| -> Result<&str, TableError> {
            let (_, text) = lines.next().ok_or(TableError::MissingLine { line })?;
            let error = TableError::Field { line, field: name };
            let value =
                text.strip_prefix(name).and_then(|rest| rest.strip_prefix(':')).ok_or(error)?;
            Ok(value.trim())
        };
        let enabled = match header_field(2, "ArrayEnabled")? {
            "0" => false,
            "1" => true,
            _ => return Err(TableError::Field { line: 2, field: "ArrayEnabled" }),
        };
        let config_id = parse_number(3, "ConfigID", header_field(3, "ConfigID")?)?;
        let array_name = header_field(4, "ArrayName")?.to_owned();
        let list_ttl_s = parse_number(5, "ListTTL", header_field(5, "ListTTL")?)?;
        match lines.next() {
            Some((_, "")) => {}
            Some((line, _)) => {
                return Err(TableError::Expected { line, what: "an empty line" });
            }
            None => return Err(TableError::MissingLine { line: 6 }),
        }

        let mut members = Vec::new();
        for (line, text) in lines.filter(|(_, text)| !text.is_empty()) {
            if members.len() == MEMBERS_MAX {
                return Err(TableError::TooManyMembers);
            }
            members.push(parse_member(line, text)?);
        }
        Ok(MembershipTable { enabled, config_id, array_name, list_ttl_s, members })
    }

    /// Writes the table.
    ///
    /// # Errors
    /// The table is too large, or has a field that `parse` could not read back.
    pub fn to_text(&self) -> Result<String, TableError> {
        let name = &self.array_name;
        if name.trim() != name || name.contains(['\r', '\n']) {
            return Err(TableError::Unwritable("ArrayName"));
        }
        if MEMBERS_MAX < self.members.len() {
            return Err(TableError::TooManyMembers);
        }
        let mut text = format!(
            "{VERSION_PREFIX}{VERSION}\r\nArrayEnabled: {}\r\nConfigID: {}\r\nArrayName: {name}\r\n\
             ListTTL: {}\r\n\r\n",
            u8::from(self.enabled),
            self.config_id,
            self.list_ttl_s
        );
        for member in &self.members {
            for (field, word) in member.text_fields() {
                if word.is_empty() || word.contains(char::is_whitespace) {
                    return Err(TableError::Unwritable(field));
                }
            }
            if member.load_factor == 0 {
                return Err(TableError::Unwritable("load factor"));
            }
            let TableMember { name, address, port, table_url, agent, state_time_s, .. } = member;
            let (up, load, cache) = (state_text(member.up), member.load_factor, member.cache_mb);
            text += &format!(
                "{name} {address} {port} {table_url} {agent} {state_time_s} {up} {load} {cache}\r\n"
            );
        }
        if TEXT_BYTES_MAX < text.len() {
            return Err(TableError::TooLong);
        }
        Ok(text)
    }

    /// Builds the `ProxyArray` that routes keys to these members. Members that are down keep their
    /// keys: if a member does not answer, the caller tries the next one in [`ProxyArray::rank`].
    pub fn to_array(&self) -> Result<ProxyArray, DraftError> {
        let members: Vec<(&str, u32)> =
            self.members.iter().map(|member| (member.name.as_str(), member.load_factor)).collect();
        ProxyArray::new(&members)
    }
}

impl TableMember {
    fn text_fields(&self) -> [(&'static str, &str); 4] {
        [
            ("name", &self.name),
            ("address", &self.address),
            ("table URL", &self.table_url),
            ("agent", &self.agent),
        ]
    }
}

fn parse_member(line: usize, text: &str) -> Result<TableMember, TableError> {
    let mut fields = text.split(' ');
    let mut next_field = |field: &'static str| -> Result<&str, TableError> {
        let word = fields.next().unwrap_or_default();
        let is_valid = !word.is_empty() && !word.contains(char::is_whitespace);
        if is_valid { Ok(word) } else { Err(TableError::Field { line, field }) }
    };
    let member = TableMember {
        name: next_field("name")?.to_owned(),
        address: next_field("address")?.to_owned(),
        port: parse_number(line, "port", next_field("port")?)?,
        table_url: next_field("table URL")?.to_owned(),
        agent: next_field("agent")?.to_owned(),
        state_time_s: parse_number(line, "state time", next_field("state time")?)?,
        up: match next_field("state")? {
            "UP" => true,
            "DOWN" => false,
            _ => return Err(TableError::Field { line, field: "state" }),
        },
        load_factor: parse_number(line, "load factor", next_field("load factor")?)?,
        cache_mb: parse_number(line, "cache size", next_field("cache size")?)?,
    };
    if member.load_factor == 0 {
        return Err(TableError::Field { line, field: "load factor" });
    }
    match fields.next() {
        Some(_) => Err(TableError::Expected { line, what: "the end of the line" }),
        None => Ok(member),
    }
}

fn parse_number<T: std::str::FromStr>(
    line: usize,
    field: &'static str,
    text: &str,
) -> Result<T, TableError> {
    // `parse` would also accept a plus sign.
    let is_digits_only = text.bytes().all(|byte| byte.is_ascii_digit());
    let parsed = if is_digits_only { text.parse().ok() } else { None };
    parsed.ok_or(TableError::Field { line, field })
}

fn state_text(up: bool) -> &'static str {
    if up { "UP" } else { "DOWN" }
}
