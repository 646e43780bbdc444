//! A transaction switches three flags, and no program that follows them sees only some of its changes.

use std::collections::BTreeMap;

use bytes::Bytes;
use kv_client::transaction::{Command, Operation};
use kv_client::{Client, Follower, Precondition, ServerUrl, Settings, Update};
use serde_json::{Value, json};
use tokio::runtime::Runtime;
use tokio::time::timeout;

use crate::support::TIMEOUT;
use crate::support::fake_server::{FakeServer, Reaction, answer};
use crate::support::kv::kv_ok;
use crate::support::one_node::OneNode;

const FLAGS: [&str; 3] = ["flags/a", "flags/b", "flags/c"];

fn client_of(port: u16) -> Client {
    Client::new(Settings { timeout: TIMEOUT, ..Settings::new(vec![ServerUrl::local(port)]) })
}

async fn switch(client: &Client, value: u64) {
    let put =
        |key: &'static str| Operation::Put { key: key.into(), value: value.to_string().into() };
    let then = FLAGS.into_iter().chain(["other"]).map(put).collect();
    client.transaction(&Command { then, ..Command::default() }).await.unwrap();
}

async fn next_update(follower: &mut Follower) -> Update {
    timeout(TIMEOUT, follower.next()).await.unwrap().unwrap()
}

/// Follows the flags until they have this value. They must never differ.
async fn follow_until(follower: &mut Follower, copy: &mut BTreeMap<Bytes, Bytes>, value: &str) {
    while copy.values().next().is_none_or(|it| it != value) {
        match next_update(follower).await {
            Update::Reset(items) => {
                *copy = items.into_iter().map(|it| (it.key, it.record.value)).collect()
            }
            Update::Put(item) => _ = copy.insert(item.key, item.record.value),
            Update::Delete(key) => _ = copy.remove(&key),
        }
        assert!(
            copy.len() == FLAGS.len() && copy.values().min() == copy.values().max(),
            "{copy:?}"
        );
    }
}

#[test]
fn the_copy_of_a_follower_has_only_states_that_have_existed() {
    let node = OneNode::start("");
    let (client, mut copy) = (client_of(node.port()), BTreeMap::new());
    let mut follower = client.follow(b"flags/");
    Runtime::new().unwrap().block_on(async {
        for values in [0..=0, 1..=1, 2..=20] {
            for value in values.clone() {
                switch(&client, value).await;
            }
            follow_until(&mut follower, &mut copy, &values.end().to_string()).await;
        }
        client.put(b"flags/a", "alone", Precondition::Always).await.unwrap();
        assert!(matches!(next_update(&mut follower).await, Update::Put(_)));
        kv_ok(node.port(), "delete flags/ --prefix --yes", "");
        assert_eq!(next_update(&mut follower).await, Update::Reset(Vec::new()));
    });
}

#[tokio::test]
async fn a_follower_finds_the_end_of_a_revision_at_a_node_that_does_not_mark_it() {
    let item = |key: &str, revision: u64| {
        let value = revision.to_string();
        json!({"key": key, "value": value, "revision": revision, "create_revision": 7, "version": 1})
    };
    let server = FakeServer::start(move |request, _| {
        let event = |number: usize| {
            format!("id: 8.{number}\nevent: put\ndata: {}\n\n", item(FLAGS[number], 8))
        };
        match (request.path(), request.header("last-event-id")) {
            ("/watch", "7") => answer(200, event(0) + &event(1)),
            ("/watch", "8.1") => answer(200, event(2)),
            ("/watch", _) => answer(200, "id: 8\nevent: progress\ndata: {}\n\n"),
            ("/history" | "/kv", _) => {
                let page = json!({"items": FLAGS.map(|it| item(it, 7)), "count": 3, "revision": 7});
                Reaction::Answer(200, vec!["kv-revision: 7".into()], page.to_string())
            }
            _ => answer(404, ""),
        }
    });
    let mut follower = client_of(server.address.port()).follow(b"flags/");
    follow_until(&mut follower, &mut BTreeMap::new(), "8").await;
}

#[test]
fn an_event_says_if_more_of_its_revision_follow() {
    let node = OneNode::start("");
    Runtime::new().unwrap().block_on(switch(&client_of(node.port()), 0));
    kv_ok(node.port(), "delete flags/ --prefix --yes", "");
    let events = kv_ok(node.port(), "watch flags/ --prefix --from 1 --count 6 --format json", "");
    let more = |line: &str| serde_json::from_str::<Value>(line).unwrap()["more"].clone();
    assert_eq!(
        Value::from_iter(events.text().lines().map(more)),
        json!([true, true, null, true, true, null])
    );
}
