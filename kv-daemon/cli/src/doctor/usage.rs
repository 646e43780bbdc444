//! What `kv doctor` says about the memory and the disk of a node, from its `/metrics`.

use std::collections::BTreeMap;
use std::fmt;

use serde_json::{Value, json};

/// How much a node uses of its memory or its disk. All sizes are in bytes.
pub struct Usage {
    resource: &'static str,
    used: u64,
    limit: u64,
    parts: BTreeMap<String, u64>,
}

impl Usage {
    /// Memory and disk, as far as the node reports them.
    pub fn parse(metrics: &str) -> impl Iterator<Item = Usage> + use<> {
        let value = |name| metrics.lines().find_map(|line| line.strip_prefix(name)?.parse().ok());
        let usage = |resource, family: &str, used: Option<u64>, limit| {
            let part = |line: &str| {
                let labelled = line.strip_prefix(family)?.strip_prefix("{part=\"")?;
                let (part, bytes) = labelled.split_once("\"} ")?;
                Some((part.to_owned(), bytes.parse().ok()?))
            };
            let parts: BTreeMap<String, u64> = metrics.lines().filter_map(part).collect();
            let used = used.unwrap_or(parts.values().copied().fold(0, u64::saturating_add));
            Some(Usage { resource, used, limit: value(limit)?, parts })
        };
        let resident = value("process_resident_memory_bytes ");
        let memory = usage("memory", "kv_memory_used_bytes", resident, "kv_memory_limit_bytes ");
        memory.into_iter().chain(usage("disk", "kv_disk_bytes", None, "kv_disk_capacity_bytes "))
    }

    pub fn to_json(&self, node: &str) -> Value {
        let Usage { resource, used, limit, parts } = self;
        json!({ "node": node, "resource": resource, "used": used, "limit": limit, "parts": parts })
    }
}

impl fmt::Display for Usage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {} MiB of {}", self.used >> 20, self.limit >> 20, self.resource)?;
        let parts = self.parts.iter().filter(|(_, bytes)| 1 << 20 <= **bytes);
        let parts = Vec::from_iter(parts.map(|(part, bytes)| format!("{part} {}", bytes >> 20)));
        if parts.is_empty() { Ok(()) } else { write!(f, " ({})", parts.join(", ")) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_usage_names_the_large_parts() {
        let metrics = "kv_memory_limit_bytes 10485760\nkv_memory_used_bytes{part=\"log\"} 3145728\n\
                       kv_disk_capacity_bytes 2097152\nkv_disk_bytes{part=\"reserve\"} 2097152\n\
                       kv_memory_used_bytes{part=\"calls\"} 9\nprocess_resident_memory_bytes ";
        let parse = |resident| Usage::parse(&format!("{metrics}{resident}"));
        assert_eq!(parse(8 << 20).next().unwrap().to_string(), "8 of 10 MiB of memory (log 3)");
        assert_eq!(parse(0).last().unwrap().to_string(), "2 of 2 MiB of disk (reserve 2)");
    }
}
