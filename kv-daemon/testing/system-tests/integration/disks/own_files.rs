//! A node changes only its own files, wherever its paths come to lead.

use std::fs;
use std::path::PathBuf;

use super::value_files::{restart, value};
use crate::support::cluster::Cluster;
use crate::support::daemon::{Exit, Setup};
use crate::support::files::read_all;
use crate::support::http::{Request, send_once};
use crate::support::kv::{kv, kv_output};
use crate::support::mounts::Mounts;
use crate::support::wait_until;

const VALUE_BYTES: usize = 200_000;

/// Nodes whose directories are `n0`, `n1` and so on. Each has the volume `v0`, `v1` ... at `folder`.
fn start_on_volumes(node_count: usize, folder: &str) -> Option<(Cluster, Mounts)> {
    let mut cluster = Cluster::prepare(node_count, &["--scrub-interval=1s"]);
    let mut mounts = Mounts::new(&cluster.sandbox.path("mounts"))?;
    for i in 0..node_count {
        mounts.run(&format!("mkdir -p n{i}/{folder} v{i} && mount -t tmpfs none v{i}"));
        mounts.run(&format!("mount --bind v{i} n{i}/{folder}"));
        cluster.node_setup_mut(i).data_dir = mounts.root.join(format!("n{i}"));
    }
    cluster.start_all();
    write_and_snapshot(&cluster, 0..6, node_count);
    Some((cluster, mounts))
}

fn start_plain(flags: &[&str]) -> (Cluster, PathBuf) {
    let mut cluster = super::value_files::start(1, flags);
    write_and_snapshot(&cluster, 0..6, 1);
    let dir = cluster.node_setup_mut(0).data_dir.clone();
    (cluster, dir)
}

/// Afterwards the values are only in packs.
fn write_and_snapshot(cluster: &Cluster, keys: std::ops::Range<u64>, node_count: usize) {
    for key in keys {
        cluster.put(0, &format!("/kv/{key}"), &value(key, VALUE_BYTES));
        for i in 0..node_count {
            cluster.wait_caught_up(i);
            cluster.take_snapshot(i);
        }
    }
}

fn assert_has(cluster: &Cluster, i: usize, keys: std::ops::Range<u64>) {
    for key in keys {
        assert!(cluster.get(i, &format!("/kv/{key}")) == value(key, VALUE_BYTES), "key {key}");
    }
}

fn assert_refuses(setup: &Setup, code: i32, words: &str) {
    let (exit, daemon) = setup.run_until_exit();
    assert!(
        exit == Exit::Code(code) && daemon.stderr().contains(words),
        "{exit:?}: {}",
        daemon.stderr()
    );
}

fn assert_stops(cluster: &mut Cluster, i: usize, words: &str) {
    assert_eq!(cluster.daemon(i).wait(), Exit::Code(15));
    let log = cluster.daemon(i).stderr();
    assert!(log.contains(words), "{log}");
    cluster.kill(i);
}

/// Makes the node write files, if it still runs.
fn try_to_write(port: u16) {
    let _ = send_once(port, &Request::put("/kv/late", &value(99, VALUE_BYTES)));
    let _ = send_once(port, &Request::post("/cluster/snapshot", b""));
}

/// Nodes once numbered their packs from 1 again, and renamed them over those of the late volume.
#[test]
fn nodes_whose_volumes_are_late_write_nothing_and_lose_nothing() {
    for (node_count, folder) in [(3, "values"), (1, "snap"), (1, "wal")] {
        let Some((mut cluster, mut mounts)) = start_on_volumes(node_count, folder) else { return };
        cluster.kill_all();
        for i in 0..node_count {
            mounts.run(&format!("umount n{i}/{folder}"));
            let setup = cluster.node_setup_mut(i).clone();
            assert_refuses(&setup, 15, &format!("{folder}: it is not this node's volume"));
            let check = kv_output(setup.command().arg("--check").output().unwrap());
            assert_eq!(check.code, Some(15));
            mounts.run(&format!(
                "test -z \"$(ls n{i}/{folder})\" && mount --bind v{i} n{i}/{folder}"
            ));
        }
        cluster.start_all();
        (0..node_count).for_each(|i| assert_has(&cluster, i, 0..6));
    }
}

#[test]
fn a_node_stops_if_its_volume_is_taken_away_or_covered() {
    let Some((mut cluster, mut mounts)) = start_on_volumes(1, "values") else { return };
    for (change, undo) in [
        ("umount -l n0/values", "mount --bind v0 n0/values"),
        ("mount -t tmpfs none n0/values", "umount n0/values"),
    ] {
        mounts.run(change);
        try_to_write(cluster.ports()[0]);
        assert_stops(&mut cluster, 0, "unmounted or exchanged");
        mounts.run(&format!("test -z \"$(ls n0/values)\" && {undo}"));
        restart(&mut cluster, 0);
        assert_has(&cluster, 0, 0..6);
    }
}

#[test]
fn an_outdated_copy_of_a_volume_is_refused() {
    for is_copied_while_running in [false, true] {
        let Some((mut cluster, mut mounts)) = start_on_volumes(1, "wal") else { return };
        mounts.run("mkdir old && mount -t tmpfs none old");
        if is_copied_while_running {
            cluster.pause(0);
            mounts.run("cp -a v0/. old");
            cluster.resume(0);
            cluster.put(0, "/kv/new", b"1");
            cluster.stop(0);
        } else {
            cluster.stop(0);
            mounts.run("cp -a v0/. old");
            restart(&mut cluster, 0);
            cluster.put(0, "/kv/new", b"1");
            cluster.kill(0);
        }
        mounts.run("mount --bind old n0/wal");
        let (dir, before) =
            (mounts.root.join("n0").display().to_string(), read_all(&mounts.root.join("old")));
        for command in [["debug", "keys", &dir], ["recover", &dir, "--yes"]] {
            let output = kv(&command);
            assert!(
                output.code == Some(1) && output.stderr.contains("outdated copy"),
                "{:?}: {}",
                output.code,
                output.stderr
            );
        }
        assert_refuses(cluster.node_setup_mut(0), 15, "wal: it is an outdated copy");
        assert!(read_all(&mounts.root.join("old")) == before, "the copy was changed");

        // A second copy over the first one brings it up to date, and leaves two stamps.
        mounts.run("cp -a v0/. old");
        restart(&mut cluster, 0);
        assert_eq!(cluster.get(0, "/kv/new"), b"1");
        cluster.stop(0);

        mounts.run("test $(ls old | grep -c STAMP) = 1 && umount n0/wal");
        assert_refuses(cluster.node_setup_mut(0), 15, "wal: it is an outdated copy");
        mounts.run("touch n0/wal/OWNER");
        restart(&mut cluster, 0);
        wait_until("it is accepted", || !mounts.root.join("v0/OWNER").exists());
        cluster.kill(0);
        restart(&mut cluster, 0);
        assert_has(&cluster, 0, 0..6);
    }
}

#[test]
fn a_copy_of_a_directory_leaves_the_linked_folder_of_the_original_alone() {
    let (mut cluster, dir) = start_plain(&[]);
    let (values, copy) = (cluster.sandbox.path("values"), cluster.sandbox.path("copy"));
    cluster.stop(0);
    fs::rename(dir.join("values"), &values).unwrap();
    std::os::unix::fs::symlink(&values, dir.join("values")).unwrap();
    restart(&mut cluster, 0);
    wait_until("the link is recorded", || {
        fs::read_to_string(dir.join("VOLUMES")).is_ok_and(|it| it.contains("values volume"))
    });
    cluster.stop(0);
    assert!(
        std::process::Command::new("cp").arg("-a").args([&dir, &copy]).status().unwrap().success()
    );
    restart(&mut cluster, 0);
    write_and_snapshot(&cluster, 6..9, 1);
    cluster.kill(0);

    let (setup, before) =
        (Setup { data_dir: copy, ..cluster.node_setup_mut(0).clone() }, read_all(&values));
    assert_eq!(kv_output(setup.command().arg("--check").output().unwrap()).code, Some(15));
    assert_refuses(&setup, 15, "values: it is an outdated copy");
    assert!(read_all(&values) == before, "the original's packs were changed");
    restart(&mut cluster, 0);
    assert_has(&cluster, 0, 0..9);
}

/// Release 0.3.0 made no marks, so its late volume cannot be told from deleted files at the start.
#[test]
fn an_older_directory_is_marked_only_when_it_is_whole() {
    let Some((mut cluster, mut mounts)) = start_on_volumes(1, "values") else { return };
    cluster.stop(0);
    mounts.run("rm -f v0/OWNER-* v0/STAMP-* n0/STAMP-* n0/VOLUMES && umount n0/values");
    let before = read_all(&mounts.root.join("v0"));
    restart(&mut cluster, 0);
    write_and_snapshot(&cluster, 6..8, 1);
    mounts.run("test ! -e n0/VOLUMES && cp -r n0/values hidden && mount --bind v0 n0/values");
    try_to_write(cluster.ports()[0]);
    assert_stops(&mut cluster, 0, "a volume was mounted there");
    assert!(read_all(&mounts.root.join("v0")) == before, "the volume was changed");

    // The new packs have other numbers than the old ones.
    mounts.run("cp -n hidden/* v0");
    restart(&mut cluster, 0);
    assert_has(&cluster, 0, 0..8);
    wait_until("the volume is marked", || mounts.root.join("n0/VOLUMES").exists());
}

#[test]
fn a_volume_serves_one_node_only() {
    let Some((mut cluster, mut mounts)) = start_on_volumes(1, "values") else { return };
    mounts.run("mkdir -p new/values && mount --bind v0 new/values");
    let new = Setup {
        data_dir: mounts.root.join("new"),
        ..Setup::new(&mounts.root, "other", cluster.sandbox.reserve_port())
    };
    let before = read_all(&mounts.root.join("v0"));
    assert_refuses(&new, 12, "OWNER-values-node1-");
    assert_refuses(&Setup { name: "node1".to_owned(), ..new.clone() }, 11, "OWNER-values-node1-");

    // The other node has started before the volume was there.
    mounts.run("umount new/values");
    let mut other = new.start();
    other.wait_ready();
    other.terminate();
    cluster.kill(0);
    mounts.run("mount --bind v0 new/values");
    assert_refuses(&new, 12, "OWNER-values-node1-");
    assert!(read_all(&mounts.root.join("v0")) == before, "the volume was changed");
}

#[test]
fn a_recovered_directory_takes_the_place_of_one_with_a_volume() {
    let Some((mut cluster, mut mounts)) = start_on_volumes(1, "values") else { return };
    cluster.kill(0);
    let dir = mounts.root.join("n0").display().to_string();
    assert_eq!(kv(&["recover", &dir, "--yes"]).code, Some(0));
    mounts.run("umount n0/values && mv n0 old && mv n0.recovered n0");
    mounts.run("mv v0/* old/values && mv n0/values/* v0 && mount --bind v0 n0/values");
    restart(&mut cluster, 0);
    assert_has(&cluster, 0, 0..6);
}

/// Each of the two once "healed" away the files of the other, and both said that they were well.
#[test]
fn a_node_whose_directory_another_process_has_taken_stops_and_changes_nothing() {
    for (is_copy, keeps_running) in [(false, true), (false, false), (true, true), (true, false)] {
        let (mut cluster, dir) = start_plain(&["--scrub-interval=1s"]);
        let (port, copy) = (cluster.sandbox.reserve_port(), cluster.sandbox.path("copy"));
        cluster.pause(0);
        crate::support::files::copy_dir(&dir, &copy);
        fs::remove_dir_all(&dir).unwrap();
        is_copy.then(|| fs::rename(&copy, &dir).unwrap());
        let setup = Setup { port, ..cluster.node_setup_mut(0).clone() };
        let mut second = setup.start();
        second.wait_ready();
        second.put("/kv/second", b"2");
        if !keeps_running {
            second.terminate();
        }
        let before = read_all(&dir);

        cluster.resume(0);
        try_to_write(cluster.ports()[0]);
        assert_stops(&mut cluster, 0, "changes nothing there");
        assert!(keeps_running || read_all(&dir) == before, "the other node's files were changed");
        second.kill();
        let mut second = setup.start();
        second.wait_ready();
        assert_eq!(second.read_value("/kv/second").unwrap(), b"2");
    }
}

/// sshfs shows each name of a file as an inode of its own, with one link. The node once refused such a
/// link, and shortened it before it removed it, which cut the log.
#[test]
fn a_file_system_that_hides_links_keeps_the_log_whole() {
    let mut cluster = Cluster::prepare(1, &[]);
    let Some(mut mounts) = Mounts::new(&cluster.sandbox.path("mounts")) else { return };
    let Some(()) = mounts.mount_sshfs("real", "n0") else { return };
    cluster.node_setup_mut(0).data_dir = mounts.root.join("n0/node");
    restart(&mut cluster, 0);
    let put = |key| cluster.put(0, &format!("/kv/{key}"), &value(key, 500_000));
    (0..30).for_each(put);
    // These names keep showing the segments, whatever the node removes.
    mounts.run("mkdir kept && ln real/node/wal/*.log kept");
    let lengths =
        || Vec::from_iter(read_all(&mounts.root.join("kept")).into_values().map(|it| it.len()));
    let before = lengths();
    cluster.take_snapshot(0);
    assert_eq!(lengths(), before, "a segment was shortened");
    cluster.daemon(0).wait_for_log_text("values are copied from now on");
    assert_eq!(cluster.daemon(0).stderr().matches("values are copied from now on").count(), 1);
    cluster.kill(0);
    restart(&mut cluster, 0);
    (0..30).for_each(|key| assert!(cluster.get(0, &format!("/kv/{key}")) == value(key, 500_000)));
}
