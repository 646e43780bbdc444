//! The shard map that a node is started with, from `--carp FILE`. The file is read once. It has an
//! effect only if the Raft log contains no map, or a map with a lower epoch (version number).

use std::path::Path;

use carp::json::JSON_BYTES_MAX;
use carp::{MemberId, ShardMap, ShardMapError};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InitialMap {
    /// The path of the file, for messages.
    pub path: String,
    text: Vec<u8>,
}

impl InitialMap {
    /// Reads the file. The error is a human-readable reason.
    pub fn read(path: &Path, me: &MemberId) -> Result<InitialMap, String> {
        let path_text = path.display();
        let failed = |why: String| format!("--carp {path_text}: {why}");
        let length = std::fs::metadata(path).map_err(|error| failed(error.to_string()))?.len();
        if (JSON_BYTES_MAX as u64) < length {
            return Err(failed(ShardMapError::TooLong { length: length as usize }.to_string()));
        }
        let text = std::fs::read(path).map_err(|error| failed(error.to_string()))?;
        let map = ShardMap::create_from_json(&text).map_err(|fault| failed(fault.to_string()))?;
        if map.member(me).is_none() {
            let members: Vec<&str> = map.members().iter().map(|one| one.id.as_str()).collect();
            return Err(failed(format!(
                "--cluster-name {me} is not a member; the members are {}",
                members.join(", ")
            )));
        }
        Ok(InitialMap { path: path_text.to_string(), text })
    }

    /// Returns the map to propose when `current` is the map in the log.
    pub fn map_to_propose(&self, current: Option<&ShardMap>) -> Result<ShardMap, ShardMapError> {
        match current {
            Some(current) => current.update_from_json(&self.text),
            None => ShardMap::create_from_json(&self.text),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_file_is_refused_with_its_path_and_the_reason() {
        let dir = tempfile::TempDir::new().unwrap();
        let path = dir.path().join("carp.json");
        let a = MemberId::new("a").unwrap();
        let read = |text: &str| {
            std::fs::write(&path, text).unwrap();
            InitialMap::read(&path, &a)
        };
        let members = |list: &str| format!("{{\"carp\":2,\"name\":\"kv\",\"members\":[{list}]}}");
        for (text, part) in [
            ("".to_owned(), "not a shard map in JSON"),
            (members(""), "no members"),
            (
                members(r#"{"id":"b"},{"id":"c"}"#),
                "--cluster-name a is not a member; the members are b, c",
            ),
            (members(r#"{"id":"a"},{"id":"a"}"#), "two members have the name a"),
        ] {
            let fault = read(&text).unwrap_err();
            assert!(fault.contains(part) && fault.contains("carp.json"), "{fault}");
        }
        assert!(read(&members(r#"{"id":"a"},{"id":"b"}"#)).is_ok());
        let missing = InitialMap::read(&dir.path().join("none.json"), &a).unwrap_err();
        assert!(missing.starts_with("--carp ") && missing.contains("none.json"), "{missing}");
    }
}
