//! Asks the other members for their settings: to report those that differ, and to move the
//! [`TokenGate`].

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use kv_service::admin::token_gate::TokenGate;
use raft_core::storage::disk::Disk;
use serde_json::Value;

use crate::node::KvNode;
use crate::node::access::token_gate;
use crate::node::admin::settings::fetch_settings;
use crate::node::ticks::next_tick;
use crate::spawn;

const ROUND_INTERVAL: Duration = Duration::from_secs(5);
/// While clients wait for the answer.
const ASKING_PAUSE: Duration = Duration::from_millis(50);
const ASKING_PAUSE_MAX: Duration = Duration::from_secs(1);

/// The settings that are compared, each with its flag.
const COMPARED: [(&str, &str); 9] = [
    ("tokens", "--auth-file"),
    ("client_tls", "--tls-cert"),
    ("insecure", "--insecure"),
    ("encrypted", "--encryption-key-file"),
    ("quota", "--quota"),
    ("disk_quota", "--disk-quota"),
    ("history_bytes", "--history-bytes"),
    ("value_bytes_max", "--max-value-size"),
    ("election_timeout_ms", "--election-timeout"),
];

pub async fn run(node: Arc<KvNode>, disk: Arc<dyn Disk>) {
    let Some(raft) = node.raft() else { return };
    let mut asking_pause = ASKING_PAUSE;
    while !node.is_stopping() {
        let (membership, mut own) =
            (raft.handle.status().core.membership.clone(), node.settings_in_force());
        if node.has_rights_on() {
            own["insecure"] = Value::Null;
        }
        let ask = async |(id, address): (_, String)| match id == node.me.node_id {
            true => Some(own.clone()),
            false => fetch_settings(&node, &address).await,
        };
        let addresses =
            Vec::from_iter(membership.members().map(|(id, it)| (id, it.address.clone())));
        let answers = join_all(addresses.into_iter().map(ask)).await;
        answers.iter().flatten().for_each(|it| super::serving::learn_from_peer(&node, it));
        let (mut differences, mut voters) = (Vec::new(), Vec::new());
        for ((id, member), settings) in membership.members().zip(&answers) {
            let difference =
                settings.as_ref().and_then(|it| difference(&own, it, node.may_have_rights_on()));
            differences.extend(
                difference.map(|it| format!("{} differs from this node in {it}", member.name)),
            );
            voters.extend(membership.is_voter(id).then(|| settings.as_ref().map(access_of)));
        }
        node.surroundings().different_settings = differences;
        if node.token_gate() != TokenGate::Open {
            let (gate, disk) = (node.token_gate().after(&voters), Arc::clone(&disk));
            let Ok(stored) = spawn::blocking(move || token_gate::store(&*disk, gate)).await else {
                return;
            };
            node.note_attempt(
                "record whether its cluster requires tokens",
                stored.err().map(|it| it.to_string()),
            );
            node.set_token_gate(gate);
        }
        if node.token_gate() == TokenGate::Asking {
            tokio::time::sleep(asking_pause).await;
            asking_pause = (asking_pause + ASKING_PAUSE / 5).min(ASKING_PAUSE_MAX);
        } else {
            next_tick(ROUND_INTERVAL).await;
        }
    }
}

fn access_of(settings: &Value) -> (bool, TokenGate) {
    let gate = serde_json::from_value(settings["token_gate"].clone()).unwrap_or_default();
    (settings["tokens"] == true, gate)
}

/// Defaults depend on the machine, so numbers may differ by a tenth.
fn difference(own: &Value, other: &Value, may_have_rights_on: bool) -> Option<String> {
    let describe = |(name, flag): &(&str, &str)| match (&other[name], &own[name]) {
        (Value::Bool(there), Value::Bool(here)) if there != here => {
            let (with, without) =
                if *there { ("there", "this node") } else { ("here", "that node") };
            let is_open = !may_have_rights_on
                && [own, other].iter().all(|it| access_of(it).1 == TokenGate::Open);
            Some(match *name == "tokens" && is_open {
                true => {
                    format!("{flag} (only {with}), so {without} serves all keys without a token")
                }
                false => format!("{flag} (only {with})"),
            })
        }
        (there, here) => {
            let (there, here) = there.as_u64().zip(here.as_u64())?;
            (there.max(here) / 10 < there.abs_diff(here))
                .then(|| format!("{flag} ({there} there, {here} here)"))
        }
    };
    COMPARED.iter().filter_map(describe).reduce(|a, b| format!("{a}, {b}"))
}
