//! Tests how a node that restarts with existing data compares `--peers`, `--join` and its own
//! address with the membership on its disk.

use raft_core::internal::bootstrap::{
    Identity, OptionNames, PeerSpec, RestartCheck, check_restart,
};
use raft_core::membership::{Member, Membership};
use raft_core::types::NodeId;

fn parse_peers(list: &str) -> Vec<PeerSpec> {
    list.split(',').filter(|one| !one.is_empty()).map(|one| one.parse().expect(one)).collect()
}

fn own_identity() -> Identity {
    Identity { node_id: NodeId(1), name: "node1".into(), address: "localhost:8001".into() }
}

fn voters_at(list: &[(u64, &str)]) -> Membership {
    Membership::of_voters(list.iter().map(|(id, address)| {
        (NodeId(*id), Member { name: format!("node{id}"), address: (*address).to_owned() })
    }))
}

#[test]
fn a_peer_is_parsed_as_host_and_port_with_an_optional_name() {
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
    let three_voters =
        voters_at(&[(1, "localhost:8001"), (2, "localhost:8002"), (3, "localhost:8003")]);
    for matching_peers in
        ["", "localhost:8002,localhost:8003", "127.0.0.1:8003,localhost:8002,[::1]:8001"]
    {
        let check = check_restart(
            &own_identity(),
            &parse_peers(matching_peers),
            &[],
            &three_voters,
            OptionNames::FLAGS,
        );
        assert_eq!(check, RestartCheck::default(), "{matching_peers}");
    }
    for different_peers in ["localhost:8002", "localhost:8002,localhost:8004"] {
        let check = check_restart(
            &own_identity(),
            &parse_peers(different_peers),
            &[],
            &three_voters,
            OptionNames::FLAGS,
        );
        let warning = check.warning.expect("the lists differ");
        assert!(
            warning.contains(different_peers) && warning.contains("node3 (localhost:8003)"),
            "{warning}"
        );
    }
    assert_eq!(
        check_restart(
            &own_identity(),
            &parse_peers("localhost:9"),
            &[],
            &Membership::default(),
            OptionNames::FLAGS
        ),
        RestartCheck::default(),
        "any list is accepted if the log has no membership yet"
    );
}

#[test]
fn a_changed_own_address_is_reported() {
    for members in
        [voters_at(&[(1, "localhost:7001")]), voters_at(&[(1, "a:1"), (2, "localhost:8002")])]
    {
        let check = check_restart(&own_identity(), &[], &[], &members, OptionNames::FLAGS);
        assert_eq!(check.new_address.as_deref(), Some("localhost:8001"));
    }
    // The membership on disk does not list this node, but that causes no warning. The entry that
    // removed the node might never be committed, so the node might still be a member.
    let without_this_node = voters_at(&[(2, "localhost:8002"), (3, "localhost:8003")]);
    assert_eq!(
        check_restart(&own_identity(), &[], &[], &without_this_node, OptionNames::FLAGS),
        RestartCheck::default()
    );
}

/// A node that first ran alone and is then started with `--join` already has data, so it warns that
/// it cannot join another cluster.
#[test]
fn a_node_with_data_says_that_it_cannot_join_another_cluster() {
    let members = voters_at(&[(1, "localhost:8001")]);
    let join_warning = |address| {
        check_restart(&own_identity(), &[], &parse_peers(address), &members, OptionNames::FLAGS)
            .warning
    };
    assert_eq!(join_warning("localhost:8001"), None);
    assert!(join_warning("localhost:9").unwrap().contains("--join names localhost:9"));
}
