//! The Proxy Array Membership Table: the text by which proxies tell each other the members of an
//! array (a group of proxies that divide the keys among themselves). The format comes from the
//! Internet-Draft of CARP, the Cache Array Routing Protocol.
//!
//! ```text
//! Proxy Array Information/1.0        a reader must not route by a table of another version
//! ArrayEnabled: 1                    0: the sender supports CARP but is not in an array
//! ConfigID: 7                        changes with the table; a larger number is not newer
//! ArrayName: kv
//! ListTTL: 600                       we use seconds; the draft also mentions minutes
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
    /// Whether the proxy that sent this table is a member of the array.
    pub is_enabled: bool,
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
    /// The member's name. It is hashed together with a key to choose the owner of the key.
    pub name: String,
    /// The member's IP address or host name.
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
    pub is_up: bool,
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
    UnsupportedVersion(String),
    /// The text ends too early.
    MissingLine {
        /// The number of the missing line.
        line: usize,
    },
    /// A field is missing, or does not have the form that the draft requires.
    InvalidField {
        /// The line number.
        line: usize,
        /// The name of the field.
        field: &'static str,
    },
    /// A line has unexpected content.
    UnexpectedContent {
        /// The line number.
        line: usize,
        /// A description of the expected content.
        expected: &'static str,
    },
    /// More members than an array may have.
    TooManyMembers,
    /// This field cannot be written: it is empty or zero, or has white space that breaks the
    /// format.
    UnwritableField(&'static str),
}

impl fmt::Display for TableError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            TableError::TooLong => write!(f, "longer than {TEXT_BYTES_MAX} bytes"),
            TableError::NotText => write!(f, "not UTF-8"),
            TableError::NotATable => write!(f, "line 1: not a Proxy Array Membership Table"),
            TableError::UnsupportedVersion(version) => {
                write!(f, "line 1: version {version} is not supported, only {VERSION}")
            }
            TableError::MissingLine { line } => write!(f, "line {line} is missing"),
            TableError::InvalidField { line, field } => {
                write!(f, "line {line}: missing or invalid field: {field}")
            }
            TableError::UnexpectedContent { line, expected } => {
                write!(f, "line {line}: expected {expected}")
            }
            TableError::TooManyMembers => write!(f, "more than {MEMBERS_MAX} members"),
            TableError::UnwritableField(field) => {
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
        let mut lines = text.lines().enumerate().map(|(index, line)| (index + 1, line));

        let (_, first_line) = lines.next().ok_or(TableError::MissingLine { line: 1 })?;
        let version = first_line.strip_prefix(VERSION_PREFIX).ok_or(TableError::NotATable)?;
        if version != VERSION {
            return Err(TableError::UnsupportedVersion(version.chars().take(40).collect()));
        }
        let mut next_header_field = |line_number: usize,
                                     name: &'static str|
         -> Result<&str, TableError> {
            let (_, text) = lines.next().ok_or(TableError::MissingLine { line: line_number })?;
            let error = TableError::InvalidField { line: line_number, field: name };
            let value =
                text.strip_prefix(name).and_then(|rest| rest.strip_prefix(':')).ok_or(error)?;
            Ok(value.trim())
        };
        let is_enabled = match next_header_field(2, "ArrayEnabled")? {
            "0" => false,
            "1" => true,
            _ => return Err(TableError::InvalidField { line: 2, field: "ArrayEnabled" }),
        };
        let config_id = parse_number(3, "ConfigID", next_header_field(3, "ConfigID")?)?;
        let array_name = next_header_field(4, "ArrayName")?.to_owned();
        let list_ttl_s = parse_number(5, "ListTTL", next_header_field(5, "ListTTL")?)?;
        match lines.next() {
            Some((_, "")) => {}
            Some((line, _)) => {
                return Err(TableError::UnexpectedContent { line, expected: "an empty line" });
            }
            None => return Err(TableError::MissingLine { line: 6 }),
        }

        let mut members = Vec::new();
        for (line_number, text) in lines.filter(|(_, text)| !text.is_empty()) {
            if members.len() == MEMBERS_MAX {
                return Err(TableError::TooManyMembers);
            }
            members.push(parse_member(line_number, text)?);
        }
        Ok(MembershipTable { is_enabled, config_id, array_name, list_ttl_s, members })
    }

    /// Writes the table.
    ///
    /// # Errors
    /// The table is too large, or has a field that `parse` could not read back.
    pub fn to_text(&self) -> Result<String, TableError> {
        let name = &self.array_name;
        if name.trim() != name || name.contains(['\r', '\n']) {
            return Err(TableError::UnwritableField("ArrayName"));
        }
        if MEMBERS_MAX < self.members.len() {
            return Err(TableError::TooManyMembers);
        }
        let mut text = format!(
            "{VERSION_PREFIX}{VERSION}\r\nArrayEnabled: {}\r\nConfigID: {}\r\nArrayName: {name}\r\n\
             ListTTL: {}\r\n\r\n",
            u8::from(self.is_enabled),
            self.config_id,
            self.list_ttl_s
        );
        for member in &self.members {
            for (field, value) in member.text_fields() {
                if value.is_empty() || value.contains(char::is_whitespace) {
                    return Err(TableError::UnwritableField(field));
                }
            }
            if member.load_factor == 0 {
                return Err(TableError::UnwritableField("load factor"));
            }
            let TableMember { name, address, port, table_url, agent, state_time_s, .. } = member;
            let (state, load, cache) =
                (state_text(member.is_up), member.load_factor, member.cache_mb);
            text += &format!(
                "{name} {address} {port} {table_url} {agent} {state_time_s} {state} {load} {cache}\r\n"
            );
        }
        if TEXT_BYTES_MAX < text.len() {
            return Err(TableError::TooLong);
        }
        Ok(text)
    }

    /// Builds the `ProxyArray` that routes keys to these members, including those that are down. If
    /// a member does not answer, the caller tries the next member in [`ProxyArray::rank`].
    pub fn to_proxy_array(&self) -> Result<ProxyArray, DraftError> {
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

fn parse_member(line_number: usize, text: &str) -> Result<TableMember, TableError> {
    let mut fields = text.split(' ');
    let mut next_field = |field: &'static str| -> Result<&str, TableError> {
        let value = fields.next().unwrap_or_default();
        let is_valid = !value.is_empty() && !value.contains(char::is_whitespace);
        if is_valid {
            Ok(value)
        } else {
            Err(TableError::InvalidField { line: line_number, field })
        }
    };
    let member = TableMember {
        name: next_field("name")?.to_owned(),
        address: next_field("address")?.to_owned(),
        port: parse_number(line_number, "port", next_field("port")?)?,
        table_url: next_field("table URL")?.to_owned(),
        agent: next_field("agent")?.to_owned(),
        state_time_s: parse_number(line_number, "state time", next_field("state time")?)?,
        is_up: match next_field("state")? {
            "UP" => true,
            "DOWN" => false,
            _ => return Err(TableError::InvalidField { line: line_number, field: "state" }),
        },
        load_factor: parse_number(line_number, "load factor", next_field("load factor")?)?,
        cache_mb: parse_number(line_number, "cache size", next_field("cache size")?)?,
    };
    if member.load_factor == 0 {
        return Err(TableError::InvalidField { line: line_number, field: "load factor" });
    }
    match fields.next() {
        Some(_) => Err(TableError::UnexpectedContent {
            line: line_number,
            expected: "the end of the line",
        }),
        None => Ok(member),
    }
}

fn parse_number<T: std::str::FromStr>(
    line_number: usize,
    field: &'static str,
    text: &str,
) -> Result<T, TableError> {
    // `str::parse` would also accept a plus sign.
    let is_digits_only = text.bytes().all(|byte| byte.is_ascii_digit());
    let parsed = if is_digits_only { text.parse().ok() } else { None };
    parsed.ok_or(TableError::InvalidField { line: line_number, field })
}

fn state_text(is_up: bool) -> &'static str {
    if is_up { "UP" } else { "DOWN" }
}
