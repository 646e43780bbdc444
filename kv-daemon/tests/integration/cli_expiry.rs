//! `--ttl` and `--keep-ttl`, with each command that changes a value.

use serde_json::Value;

use crate::support::kv::{kv_at, kv_ok};
use crate::support::one_node::OneNode;
use crate::support::wait_until;

fn meta(port: u16, key: &str) -> Value {
    kv_ok(port, &format!("get {key} --meta --format json"), "").json()
}

#[test]
fn each_write_can_keep_or_set_the_expiry_and_an_update_keeps_it_unasked() {
    let node = OneNode::start("");
    let port = node.port();
    let lease = kv_ok(port, "lease grant 2h", "").text().trim().to_owned();
    let large = "x".repeat(3 << 20);
    for (write, stdin) in [
        ("put k 2", ""),
        ("put k -", &large),
        ("incr k", ""),
        ("cas k 1 2", ""),
        ("import -", "k\t2\n"),
    ] {
        let is_update = write.starts_with("incr") || write.starts_with("cas");
        for (before, flags, ttl_ms) in [
            ("--ttl 1h", "", is_update.then_some(3_600_000)),
            ("missing", "", None),
            ("--ttl 1h", " --keep-ttl", Some(3_600_000)),
            ("--ttl 1h", " --ttl 10m", Some(600_000)),
            ("--ttl 1h", " --ttl 10m --keep-ttl", Some(3_600_000)),
            (&format!("--lease {lease}"), " --keep-ttl", Some(7_200_000)),
            ("missing", " --keep-ttl", None),
            ("missing", " --ttl 10m --keep-ttl", Some(600_000)),
        ] {
            match before {
                "missing" if write.starts_with("cas") => continue,
                "missing" => kv_ok(port, "delete k", ""),
                _ => kv_ok(port, &format!("put k 1 {before}"), ""),
            };
            kv_ok(port, &format!("{write}{flags}"), stdin);
            let meta = meta(port, "k");
            assert_eq!(meta["ttl_ms"].as_u64(), ttl_ms, "{before}, then {write}{flags}");
            assert_eq!(meta["bytes"], if stdin == large { large.len() } else { 1 });
        }
    }
    kv_ok(port, &format!("put held 1 --lease {lease}"), "");
    for update in ["incr held", "cas held 2 3"] {
        kv_ok(port, update, "");
        assert_eq!(meta(port, "held")["lease"].to_string(), lease, "{update}");
    }
    assert_eq!(node.put("/kv/missing?keep_ttl", b"").status, 412);
    assert_eq!(node.put("/kv/k?keep_ttl&ttl=1h", b"").status, 400);
    assert_eq!(kv_at(port, "put k 3 --keep-ttl --create").code, Some(5));
}

#[test]
fn a_counter_that_keeps_its_time_to_live_begins_again_although_it_is_written() {
    let node = OneNode::start("");
    let mut last = 0;
    wait_until("the counter begins again", || {
        let count =
            kv_ok(node.port(), "incr hits --ttl 1s --keep-ttl", "").json().as_u64().unwrap();
        count < std::mem::replace(&mut last, count)
    });
}
