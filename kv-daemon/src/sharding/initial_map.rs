//! The shard map (which assigns keys to clusters) that a node is given with `--carp FILE`. The file
//! is read once. It has an effect only if the Raft log contains no map, or if the log's map has a
//! lower epoch (version number) than the file's.

use std::path::Path;

use carp::{ClusterName, ShardMap};
use kv_api::json::shard_map::warnings_about;
use kv_api::text::{bounded, json};
use kv_client::internal::denied::open_file;
use kv_service::sharding::map_sync::MapFile;

/// Reads the file. The error is a human-readable reason.
pub fn read(path: &Path, cluster_name: &ClusterName) -> Result<MapFile, String> {
    let path_text = path.display();
    let error_message = |why: String| format!("--carp {path_text}: {why}");
    let text = open_file(path).and_then(|file| json::read(file, &bounded::SHARD_MAP));
    let text = text.map_err(|error| error_message(error.to_string()))?.into_bytes();
    let map =
        ShardMap::create_from_json(&text).map_err(|error| error_message(error.to_string()))?;
    for warning in warnings_about(&text, &map) {
        log::warn!("{}", error_message(warning));
    }
    if map.member(cluster_name).is_none() {
        let members: Vec<&str> = map.members().iter().map(|member| member.id.as_str()).collect();
        return Err(error_message(format!(
            "--cluster-name {cluster_name} is not a member; the members are {}",
            members.join(", ")
        )));
    }
    Ok(MapFile { cluster: cluster_name.clone(), path: path_text.to_string(), text: text.into() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_file_is_refused_with_its_path_and_the_reason() {
        let dir = tempfile::TempDir::new().unwrap();
        let path = dir.path().join("carp.json");
        let a = ClusterName::new("a").unwrap();
        let read = |text: &str| {
            std::fs::write(&path, text).unwrap();
            read(&path, &a)
        };
        let map_json = |list: &str| format!("{{\"carp\":2,\"name\":\"kv\",\"members\":[{list}]}}");
        for (text, expected_text) in [
            ("".to_owned(), "it is empty"),
            ("{".to_owned(), "not a shard map in JSON"),
            (map_json(""), "no members"),
            (
                map_json(r#"{"id":"b"},{"id":"c"}"#),
                "--cluster-name a is not a member; the members are b, c",
            ),
            (map_json(r#"{"id":"a"},{"id":"a"}"#), "two members have the name a"),
        ] {
            let error = read(&text).unwrap_err();
            assert!(error.contains(expected_text) && error.contains("carp.json"), "{error}");
        }
        assert!(read(&map_json(r#"{"id":"a"},{"id":"b"}"#)).is_ok());
        let missing_file_error = super::read(&dir.path().join("none.json"), &a).unwrap_err();
        assert!(
            missing_file_error.starts_with("--carp ") && missing_file_error.contains("none.json"),
            "{missing_file_error}"
        );
    }
}
