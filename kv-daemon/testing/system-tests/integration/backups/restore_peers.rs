//! `--restore` beside `--peers` makes one cluster.

use std::fs;
use std::path::{Path, PathBuf};

use crate::support::cluster::Cluster;
use crate::support::daemon::{Exit, Setup};
use crate::support::rights::Caller;
use crate::support::wait_until;

/// Two backups of a single node, the second one after `change`.
fn backups(cluster: &Cluster, change: impl FnOnce(&Caller) -> Caller) -> [PathBuf; 2] {
    let mut node =
        Setup::new(cluster.sandbox.root(), "old", cluster.sandbox.reserve_port()).start();
    node.wait_ready();
    node.put("/kv/large", &[7; 100_000]);
    let (caller, paths) =
        (Caller::nobody(node.setup().port), ["1", "2"].map(|it| cluster.sandbox.path(it)));
    fs::write(&paths[0], caller.expect(200, "GET /backup").body).unwrap();
    fs::write(&paths[1], change(&caller).expect(200, "GET /backup").body).unwrap();
    paths
}

fn spawn(cluster: &mut Cluster, node: usize, backup: &Path, flags: &[&str]) {
    let restore = ["--restore", backup.to_str().unwrap()];
    cluster.node_setup_mut(node).flags =
        restore.iter().chain(flags).map(|it| it.to_string()).collect();
    cluster.spawn_node(node);
}

#[test]
fn one_node_restores_once_all_agree_and_a_wiped_one_needs_no_file() {
    let mut cluster = Cluster::prepare(3, &[]);
    let [older, backup] = backups(&cluster, |it| {
        it.expect(201, "PUT /kv/color blue");
        it.at(it.port)
    });
    (0..2).for_each(|node| spawn(&mut cluster, node, &backup, &[]));
    for (file, flags) in [(&older, &[][..]), (&backup, &["--restore-alone"])] {
        cluster.daemon(0).wait_problem("not-serving", "all nodes must be running");
        spawn(&mut cluster, 2, file, flags);
        cluster.daemon(2).wait_problem("not-serving", "would begin with different data");
        cluster.kill(2);
    }
    spawn(&mut cluster, 2, &backup, &[]);
    wait_until("a founder has the backup, and has answered no stale read without it", || {
        let status = cluster.daemon(1).get("/kv/large?stale").ok().map(|it| it.status);
        assert_ne!(status, Some(404));
        status == Some(200)
    });
    cluster.wait_voters(&[0, 1, 2]);
    cluster.settle();
    cluster.put(2, "/kv/shape", b"round");
    for node in 0..3 {
        assert_eq!(cluster.get(node, "/kv/color"), b"blue");
        assert_eq!(cluster.daemon(node).stderr().contains("restored 2 keys"), node == 0);
    }

    cluster.kill(0);
    fs::remove_dir_all(&cluster.node_setup_mut(0).data_dir).unwrap();
    fs::remove_file(&backup).unwrap();
    cluster.start_node(0);
    cluster.settle();
    assert_eq!(cluster.get(0, "/kv/shape"), b"round");
    assert_eq!(cluster.get(0, "/kv/large"), [7; 100_000]);
    cluster.daemon(0).wait_for_log_text("nothing was restored");
}

#[test]
fn a_backup_that_the_founders_cannot_use_is_refused() {
    let mut cluster = Cluster::prepare(2, &[]);
    let [_, with_rights] = backups(&cluster, Caller::enable);
    spawn(&mut cluster, 1, &with_rights, &[]);
    for (file, why) in
        [(cluster.sandbox.path("none"), "No such file"), (with_rights, "needs --peer-cert")]
    {
        let setup = cluster.node_setup_mut(0);
        setup.flags = vec![format!("--restore={}", file.display())];
        let (exit, node) = setup.run_until_exit();
        assert!(exit == Exit::Code(2) && node.stderr().contains(why), "{}", node.stderr());
    }
}
