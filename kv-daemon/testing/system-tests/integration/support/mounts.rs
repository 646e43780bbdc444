//! A shell in a mount namespace of its own, with which a test mounts and unmounts volumes.

use std::fs;
use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use super::skip;

const SFTP_SERVER: &str = "/usr/lib/openssh/sftp-server";

/// The mounts last until this is dropped.
pub struct Mounts {
    shell: Child,
    /// The shell's directory, with its mounts. `/proc` gives access to those of another process.
    pub root: PathBuf,
}

impl Mounts {
    /// Where the system allows no such namespace, reports a skip and returns `None`.
    pub fn new(dir: &Path) -> Option<Mounts> {
        fs::create_dir_all(dir).expect("the directory can be created");
        let mut unshare = Command::new("unshare");
        // The namespace for process ids ends whatever the shell has started.
        unshare.args(["--user", "--map-root-user", "--mount", "--pid", "--fork", "sh"]);
        let shell = unshare.current_dir(dir).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mounts = shell.ok().and_then(|shell| {
            let root = format!("/proc/{}/root{}", shell.id(), dir.display()).into();
            let mut mounts = Mounts { shell, root };
            mounts.succeeds("mkdir probe && mount -t tmpfs none probe").then_some(mounts)
        });
        if mounts.is_none() {
            skip("this system allows no mount namespace, so no volume can be mounted");
        }
        mounts
    }

    pub fn run(&mut self, script: &str) {
        assert!(self.succeeds(script), "{script}");
    }

    /// Shows the new directory `source` at `target`. sshfs talks to its server through pipes.
    pub fn mount_sshfs(&mut self, source: &str, target: &str) -> Option<()> {
        let is_mounted = self.succeeds(&format!(
            "mkdir {source} {target} && printf '#!/bin/sh\\nexec {SFTP_SERVER}\\n' >ssh && \
             chmod +x ssh && sshfs -o ssh_command=\"$PWD/ssh\" \"none:$PWD/{source}\" {target}"
        ));
        if !is_mounted {
            skip("that needs FUSE, and the packages sshfs and openssh-sftp-server");
        }
        is_mounted.then_some(())
    }

    fn succeeds(&mut self, script: &str) -> bool {
        let (input, output) = (self.shell.stdin.as_mut(), self.shell.stdout.as_mut());
        let mut answer = [0];
        writeln!(input.unwrap(), "if ({script}) </dev/null >&2; then printf y; else printf n; fi")
            .and_then(|()| output.unwrap().read_exact(&mut answer))
            .is_ok_and(|()| answer == *b"y")
    }
}

impl Drop for Mounts {
    fn drop(&mut self) {
        // Closes the input of the shell, which then ends.
        let _ = self.shell.wait();
    }
}
