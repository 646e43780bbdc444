//! A node that restarts with existing data checks `--peers` and its own address.

use raft_core::bootstrap::{Identity, PeerSpec, RestartCheck, Wording, check_restart};
use raft_core::membership::{Member, Membership};
use raft_core::types::NodeId;

fn peers(list: &str) -> Vec<PeerSpec> {
    list.split(',').filter(|one| !one.is_empty()).map(|one| one.parse().expect(one)).collect()
}

fn own_identity() -> Identity {
    Identity { node_id: NodeId(1), name: "node1".into(), address: "localhost:8001".into() }
}

fn members(list: &[(u64, &str)]) -> Membership {
    Membership::of_voters(list.iter().map(|(id, address)| {
        (NodeId(*id), Member { name: format!("node{id}"), address: (*address).to_owned() })
    }))
}

#[test]
fn peers_are_host_and_port() {
    for (text, name, address) in [
        ("localhost:8002", None, "localhost:8002"),
        (" db2.example:80 ", None, "db2.example:80"),
        ("[::1]:8002", None, "[::1]:8002"),
        ("node2=localhost:8002", Some("node2"), "localhost:8002"),
    ] {
        let spec: PeerSpec = text.parse().expect(text);
        assert_eq!((spec.name.as_deref(), spec.address.as_str()), (name, address));
    }
    for text in [
        "",
        "8002",
        "localhost",
        "localhost:",
        ":8002",
        "localhost:99999",
        "localhost:0",
        "::1:8002",
        "[::1:8002",
        "http://localhost:8002",
        "=localhost:8002",
        "a b:1",
    ] {
        let error = text.parse::<PeerSpec>().expect_err(text);
        assert!(error.contains(&format!("{text:?}")), "{error}");
    }
}

#[test]
fn a_restarted_node_uses_the_membership_on_its_disk() {
    let three = members(&[(1, "localhost:8001"), (2, "localhost:8002"), (3, "localhost:8003")]);
    for same in ["", "localhost:8002,localhost:8003", "127.0.0.1:8003,localhost:8002,[::1]:8001"] {
        let restart = check_restart(&own_identity(), &peers(same), &[], &three, Wording::FLAGS);
        assert_eq!(restart, RestartCheck::default(), "{same}");
    }
    for other in ["localhost:8002", "localhost:8002,localhost:8004"] {
        let restart = check_restart(&own_identity(), &peers(other), &[], &three, Wording::FLAGS);
        let warning = restart.warning.expect("the lists differ");
        assert!(warning.contains(other) && warning.contains("node3 (localhost:8003)"), "{warning}");
    }
    assert_eq!(
        check_restart(
            &own_identity(),
            &peers("localhost:9"),
            &[],
            &Membership::default(),
            Wording::FLAGS
        ),
        RestartCheck::default(),
        "any list is accepted if the log has no membership yet"
    );
}

#[test]
fn a_node_with_another_address_is_reported() {
    for members in
        [members(&[(1, "localhost:7001")]), members(&[(1, "a:1"), (2, "localhost:8002")])]
    {
        let restart = check_restart(&own_identity(), &[], &[], &members, Wording::FLAGS);
        assert_eq!(restart.new_address.as_deref(), Some("localhost:8001"));
    }
    // A node that is not in its stored membership gets no warning. It might still be a member,
    // because the entry that removed it might never have been committed.
    let without_this_node = members(&[(2, "localhost:8002"), (3, "localhost:8003")]);
    assert_eq!(
        check_restart(&own_identity(), &[], &[], &without_this_node, Wording::FLAGS),
        RestartCheck::default()
    );
}

/// A node that first ran alone and is then started with `--join` already has data, so it warns that
/// it cannot join another cluster.
#[test]
fn a_node_with_data_says_that_it_cannot_join_another_cluster() {
    let members = members(&[(1, "localhost:8001")]);
    let join_warning = |address| {
        check_restart(&own_identity(), &[], &peers(address), &members, Wording::FLAGS).warning
    };
    assert_eq!(join_warning("localhost:8001"), None);
    assert!(join_warning("localhost:9").unwrap().contains("--join names localhost:9"));
}
