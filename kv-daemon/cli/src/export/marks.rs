//! What an export says about itself, so that `kv import` knows what it may delete. An export from a
//! server adds fields to its first and last record. One from a backup has lines that are not keys.

use std::io::{self, Write};

use serde::{Deserialize, Serialize};

/// The field of the first record that has the prefix.
pub const PREFIX_FIELD: &str = "export_prefix";
/// The same for a prefix that is not text.
pub const PREFIX_FIELD_B64: &str = "export_prefix_b64";
/// The field of the last record that has the number of all records.
pub const COUNT_FIELD: &str = "export_count";

/// A line of an export from a backup. None has a field `key`, so no program takes one for a key to
/// write. Names have the escapes of `kv list`.
#[derive(Serialize, Deserialize)]
#[serde(tag = "kv_export", rename_all = "snake_case")]
pub enum Mark {
    /// The first line. An export is partial if it comes from one file of a set.
    Begin { prefix: String, partial: bool },
    /// A key that had a lease or a time to live.
    LeftOut { name: String },
    /// The last line, with the number of lines between the first one and itself.
    End { lines: u64 },
}

impl Mark {
    pub fn parse(line: &[u8]) -> Option<Mark> {
        let text = str::from_utf8(line).ok().filter(|it| it.trim_start().starts_with('{'))?;
        text.contains("\"kv_export\"").then(|| serde_json::from_str(text).ok())?
    }

    pub fn write(&self, out: &mut impl Write) -> io::Result<()> {
        serde_json::to_writer(&mut *out, self)?;
        writeln!(out)
    }
}
