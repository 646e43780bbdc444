//! After an ordinary mistake, a check says what is wrong, and its advice works.

use std::fs;

use crate::support::certificates::peer_flags;
use crate::support::cluster::Cluster;
use crate::support::daemon::Setup;
use crate::support::kv::{KvOutput, kv, kv_at, kv_ok, kv_output};
use crate::support::paths::kv_program;
use crate::support::rights::Caller;
use crate::support::small_disk::SmallDisk;
use crate::support::wait_until;

fn kv_at_all(cluster: &Cluster, line: &str) -> KvOutput {
    let servers =
        Vec::from_iter(cluster.ports().iter().map(|it| format!("127.0.0.1:{it}"))).join(",");
    kv(&Vec::from_iter(["-s", &servers].into_iter().chain(line.split(' '))))
}

#[test]
fn a_stranger_at_a_listed_address_is_named_and_fails_no_health_check() {
    let mut cluster = Cluster::prepare(2, &[]);
    let mut nodes =
        [0, 1].map(|it| Setup { peers: Vec::new(), ..cluster.node_setup_mut(it).clone() }.start());
    nodes.iter_mut().for_each(|it| it.wait_ready());
    nodes[0].kill();
    cluster.start_node(0);
    cluster.daemon(0).wait_problem("other-cluster", "take it off the list");
    assert_eq!(kv_at(cluster.ports()[0], "health").code, Some(0));
}

#[test]
fn the_doctor_says_whether_this_start_has_restored() {
    let mut cluster = Cluster::start(3, &[]);
    let backup = cluster.sandbox.path("backup");
    kv_ok(cluster.ports()[0], &format!("backup {}", backup.display()), "");
    for (is_emptied, remark) in [(true, "has restored the backup"), (false, "--restore is ignored")]
    {
        cluster.kill_all();
        for node in 0..3 {
            let setup = cluster.node_setup_mut(node);
            setup.flags = vec![format!("--restore={}", backup.display())];
            if is_emptied {
                fs::remove_dir_all(&setup.data_dir).unwrap();
            }
        }
        cluster.start_all();
        cluster.settle();
        let doctor = kv_at_all(&cluster, "doctor --format json").json();
        assert_eq!(doctor["problems"].to_string().matches(remark).count(), 3, "{doctor}");
        assert!(!doctor["findings"].to_string().contains("--restore"), "{doctor}");
    }
}

#[test]
fn the_probe_passes_at_a_node_that_restarts_with_rights_on_while_the_others_are_down() {
    let dir = tempfile::tempdir().unwrap();
    let flags = peer_flags(dir.path());
    let mut cluster = Cluster::start(3, &Vec::from_iter(flags.iter().map(String::as_str)));
    let port = cluster.ports()[0];
    wait_until("the level has risen", || kv_at(port, "upgrade finish").code == Some(0));
    Caller::nobody(port).enable();
    let record = cluster.node_setup_mut(0).data_dir.join("RIGHTS-ON");
    wait_until("the node knows that they are on", || record.exists());
    (1..3).for_each(|node| cluster.kill(node));
    cluster.stop(0);
    cluster.spawn_node(0);
    cluster.daemon(0).wait_alive();
    wait_until("the probe passes", || {
        kv(&["probe", "--metrics-port", &port.to_string()]).code == Some(0)
    });
    let readiness = Caller::nobody(port).send("GET /readyz", &[]);
    assert!(readiness.text().contains("the current rights"), "{}", readiness.text());
}

#[test]
fn a_full_backup_disk_names_the_files_from_before_a_restore() {
    let mut cluster = Cluster::start(1, &[]);
    let (port, dir) = (cluster.ports()[0], cluster.sandbox.path("disk"));
    let Some(disk) = SmallDisk::mount(&dir, 1) else { return };
    let round = || {
        let mut command = disk.command(kv_program());
        kv_output(
            command
                .args(["-p", &port.to_string(), "backup", "--keep=1"])
                .arg(&dir)
                .output()
                .unwrap(),
        )
    };
    assert_eq!(round().code, Some(0));
    let old = fs::read_dir(&disk.root).unwrap().next().unwrap().unwrap().path();
    cluster.kill(0);
    let setup = cluster.node_setup_mut(0);
    fs::remove_dir_all(&setup.data_dir).unwrap();
    setup.flags = vec![format!("--restore={}", old.display())];
    cluster.start_node(0);
    assert_eq!(round().code, Some(0));
    disk.fill();
    let failed = round();
    assert!(
        failed.code == Some(1)
            && failed.stderr.contains(old.file_name().unwrap().to_str().unwrap()),
        "{failed:?}"
    );
    fs::remove_file(old).unwrap();
    assert_eq!(round().code, Some(0));
}
