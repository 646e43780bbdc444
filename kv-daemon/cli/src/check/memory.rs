//! What `kv doctor` says about the memory of a node, from its `/metrics`.

use std::collections::BTreeMap;
use std::fmt;

use serde_json::{Value, json};

/// All sizes are in bytes.
pub struct Memory {
    resident: u64,
    limit: u64,
    used_by_part: BTreeMap<String, u64>,
}

impl Memory {
    /// `None` for a node that does not report its memory.
    pub fn parse(metrics: &str) -> Option<Memory> {
        let value = |name| metrics.lines().find_map(|line| line.strip_prefix(name)?.parse().ok());
        let part = |line: &str| {
            let (part, bytes) =
                line.strip_prefix("kv_memory_used_bytes{part=\"")?.split_once("\"} ")?;
            Some((part.to_owned(), bytes.parse().ok()?))
        };
        Some(Memory {
            resident: value("process_resident_memory_bytes ")?,
            limit: value("kv_memory_limit_bytes ")?,
            used_by_part: metrics.lines().filter_map(part).collect(),
        })
    }

    pub fn finding(&self) -> Option<String> {
        (self.limit / 10 * 9 < self.resident)
            .then(|| format!("it uses {self}: delete keys, or use fewer connections"))
    }

    pub fn to_json(&self, node: &str) -> Value {
        json!({ "node": node, "resident": self.resident, "limit": self.limit, "parts": self.used_by_part })
    }
}

impl fmt::Display for Memory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {} MiB of memory", self.resident >> 20, self.limit >> 20)?;
        let parts = self.used_by_part.iter().filter(|(_, bytes)| 1 << 20 <= **bytes);
        let parts = Vec::from_iter(parts.map(|(part, bytes)| format!("{part} {}", bytes >> 20)));
        if parts.is_empty() { Ok(()) } else { write!(f, " ({})", parts.join(", ")) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_near_its_limit_is_a_finding_that_names_the_parts() {
        let metrics = "kv_memory_limit_bytes 10485760\nkv_memory_used_bytes{part=\"log\"} 3145728\n\
                       kv_memory_used_bytes{part=\"calls\"} 9\nprocess_resident_memory_bytes ";
        let finding = |resident| Memory::parse(&format!("{metrics}{resident}")).unwrap().finding();
        assert_eq!(finding(8 << 20), None);
        assert!(finding(10 << 20).unwrap().contains("10 of 10 MiB of memory (log 3)"));
    }
}
