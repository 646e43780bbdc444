//! What an undo asks the cluster to which keys have moved.

use kv_service::store::undo::DepartedKey;
use serde_json::json;

use super::*;
use crate::recording::{check, variants};

fn to_json(value: &impl Serialize) -> String {
    serde_json::to_string(value).unwrap()
}

#[test]
fn the_question_and_its_answer_keep_their_json() {
    let key = json!({ "key": b"k", "left_at": 2, "lease": 3, "asks_for_ttl": true });
    let keys: Vec<Option<DepartedKey>> = vec![serde_json::from_value(key).unwrap(), None];
    check("departed", [("keys", keys)], to_json, |it| serde_json::from_slice(it).unwrap());
    let obstacles = variants!(Obstacle:
        "changed" => Changed,
        "lease-ended" => LeaseEnded,
        "moved" => Moved,
        "had-ttl" => HadTtl,
        "expires" => Expires,
        "lease-denied" => LeaseDenied,
    );
    // The node that asks concludes some obstacles itself, and they have no encoding.
    let obstacles = obstacles.into_iter().filter(|(_, it)| serde_json::to_string(it).is_ok());
    let answer = |obstacle| OwnerAnswer(7, vec![Some(obstacle), None], vec![false, true]);
    let answers = obstacles.map(|(name, it)| (name, answer(it)));
    check("obstacle", answers, to_json, |it| serde_json::from_slice(it).unwrap());
}
