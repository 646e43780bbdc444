//! Replaces node ids in log lines by names. Raft knows the nodes only by their ids, but operators
//! know them by their names.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::{PoisonError, RwLock};

use raft_core::types::NodeId;

/// The names of the nodes that this process has heard of, keyed by the formatted node id.
static NAMES: RwLock<BTreeMap<String, String>> = RwLock::new(BTreeMap::new());

/// From now on, these nodes appear in the log with their names.
pub fn register<'a>(nodes: impl IntoIterator<Item = (NodeId, &'a str)>) {
    let mut names = NAMES.write().unwrap_or_else(PoisonError::into_inner);
    for (id, name) in nodes {
        // A node that has lost its disk returns with a new id. Remove the name from the old id, so
        // that the log does not show two different ids under one name.
        names.retain(|_, known_name| known_name != name);
        names.insert(id.to_string(), name.to_owned());
    }
}

/// Replaces the ids of all known nodes in `line` with their names. An id in parentheses is kept,
/// because it already follows the name, as in `node1 (n8d75)`.
pub fn replace_ids(line: &str) -> Cow<'_, str> {
    let names = NAMES.read().unwrap_or_else(PoisonError::into_inner);
    replace_ids_with(line, |id| names.get(id).map(String::as_str))
}

fn replace_ids_with<'a>(line: &str, name_of: impl Fn(&str) -> Option<&'a str>) -> Cow<'_, str> {
    let is_word_char = |c: char| c.is_alphanumeric() || "_-.".contains(c);
    let (mut replaced, mut copied_up_to) = (String::new(), 0);
    let mut word_start = 0;
    for word in line.split_inclusive(|c| !is_word_char(c)) {
        let id = word.trim_end_matches(|c| !is_word_char(c));
        if id.starts_with('n')
            && !line[..word_start].ends_with('(')
            && let Some(name) = name_of(id)
        {
            replaced += &line[copied_up_to..word_start];
            replaced += name;
            copied_up_to = word_start + id.len();
        }
        word_start += word.len();
    }
    match copied_up_to {
        0 => Cow::Borrowed(line),
        _ => Cow::Owned(replaced + &line[copied_up_to..]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_become_names() {
        let name_of = |id: &str| match id {
            "n8d75" => Some("node1"),
            "n37" => Some("node2"),
            _ => None,
        };
        for (line, expected) in [
            (
                "n8d75@2 changes the membership: 5@2 voters n8d75 learners n37 -> voter\n",
                "node1@2 changes the membership: 5@2 voters node1 learners node2 -> voter\n",
            ),
            ("node1 (n8d75) serves: voters n8d75 n99", "node1 (n8d75) serves: voters node1 n99"),
            ("[INFO raft] n37", "[INFO raft] node2"),
            ("a-n37 n37.x n371", "a-n37 n37.x n371"),
            ("", ""),
        ] {
            assert_eq!(replace_ids_with(line, name_of), expected);
        }
    }
}
