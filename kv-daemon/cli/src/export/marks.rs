//! The lines of an export from a backup that are not keys. They tell `kv import` what it may delete.
//! None has a field `key`, so no program takes one for a key to write.

use std::io::{self, Write};

use serde::{Deserialize, Serialize};

/// Names have the escapes of `kv list`.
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
