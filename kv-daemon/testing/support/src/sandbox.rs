//! A directory and TCP ports for one test, which no other test uses at the same time.

use std::path::{Path, PathBuf};

use tempfile::TempDir;

use super::ports::Ports;
use super::process::raise_open_file_limit;

/// A directory and reserved ports. Both are released on drop.
pub struct Sandbox {
    dir: TempDir,
    pub ports: Ports,
}

impl Sandbox {
    /// Creates an empty directory. It is not deleted if the environment variable `KEEP` is set.
    #[expect(clippy::new_without_default, reason = "a default value should create no directory")]
    pub fn new() -> Sandbox {
        raise_open_file_limit().expect("the hard limit is allowed");
        let mut dir = tempfile::Builder::new().prefix("kv-daemon-").tempdir().expect("a directory");
        if std::env::var_os("KEEP").is_some() {
            dir.disable_cleanup(true);
            println!("keeping {}", dir.path().display());
        }
        Sandbox { dir, ports: Ports::default() }
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub fn root(&self) -> &Path {
        self.dir.path()
    }

    /// Reserves a free port on the loopback interface until this sandbox is dropped.
    pub fn reserve_port(&self) -> u16 {
        self.reserve_ports(1)
    }

    /// Reserves `count` consecutive ports and returns the first.
    pub fn reserve_ports(&self, count: u16) -> u16 {
        self.ports.reserve(count).expect("a test needs free ports")
    }
}
