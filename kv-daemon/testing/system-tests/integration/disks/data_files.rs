//! The files of a node as an operator sees them: their permissions.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use crate::support::cluster::Cluster;
use crate::support::dev::DevDir;
use crate::support::kv::{kv, new_token};

fn paths_in(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path())
}

fn mode_of(path: &Path) -> u32 {
    path.metadata().unwrap().mode() & 0o777
}

fn assert_private(path: &Path) {
    assert_eq!(mode_of(path), if path.is_dir() { 0o700 } else { 0o600 }, "{path:?}");
    if path.is_dir() {
        paths_in(path).for_each(|path| assert_private(&path));
    }
}

#[test]
fn new_data_is_for_the_owner_only_and_existing_directories_stay_as_they_are() {
    let mut cluster = Cluster::start(1, &[]);
    let dir = cluster.node_setup_mut(0).data_dir.clone();
    cluster.put(0, "/kv/a", b"1");
    cluster.take_snapshot(0);
    cluster.stop(0);
    assert_private(&dir);
    assert_eq!(kv(&["recover", dir.to_str().unwrap(), "--yes"]).code, Some(0));
    assert_private(&dir);

    fs::set_permissions(&dir, Permissions::from_mode(0o755)).unwrap();
    cluster.start_node(0);
    cluster.wait_leader();
    assert_eq!((cluster.get(0, "/kv/a"), mode_of(&dir)), (b"1".to_vec(), 0o755));

    let certs = cluster.sandbox.root().join("certs");
    kv(&["dev", "certs", certs.to_str().unwrap()]);
    new_token(certs.join("tokens").to_str().unwrap(), "ada", &["--role", "admin"]);
    let modes = ["", "ca-key.pem", "tokens"].map(|name| mode_of(&certs.join(name)));
    assert_eq!(modes, [0o700, 0o600, 0o600]);
}

#[test]
fn the_files_of_kv_dev_are_for_the_owner_only() {
    let dev = DevDir::new();
    dev.up(2, 1);
    dev.run_dev(&["down"]);
    assert_private(&dev.sandbox.path("kv-dev"));
}
