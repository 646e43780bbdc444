//! A small tmpfs in a mount namespace of its own, where the system allows that.

use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// A file system that outlives restarts of its node. It exists as long as `holder` runs.
pub struct SmallDisk {
    holder: Child,
    /// `/proc` gives access to the mounts of another process.
    pub root: PathBuf,
}

impl SmallDisk {
    /// Where the system does not allow the mount, reports a skip and returns `None`.
    pub fn mount(dir: &Path, megabytes: u32) -> Option<SmallDisk> {
        let disk = SmallDisk::try_mount(dir, megabytes);
        if disk.is_none() {
            super::skip("this system allows no mount namespace, so no small disk can be made");
        }
        disk
    }

    fn try_mount(dir: &Path, megabytes: u32) -> Option<SmallDisk> {
        fs::create_dir_all(dir).expect("the mount point can be created");
        let script = format!(
            "mount -t tmpfs -o size={megabytes}m,nr_inodes=2000 none \"$0\" && echo && \
            while read size; do mount -o remount,size=$size none \"$0\"; done"
        );
        let mut unshare = Command::new("unshare");
        unshare.args(["--user", "--map-root-user", "--mount", "sh", "-c", &script]).arg(dir);
        let holder = unshare.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().ok()?;
        let root = format!("/proc/{}/root{}", holder.id(), dir.display()).into();
        let mut disk = SmallDisk { holder, root };
        disk.holder.stdout.take()?.read_exact(&mut [0]).is_ok().then_some(disk)
    }

    pub fn resize(&mut self, megabytes: u32) {
        writeln!(self.holder.stdin.as_ref().unwrap(), "{megabytes}m").unwrap();
    }

    /// A command that sees the disk at its mount point, for a program that resolves `root`.
    pub fn command(&self, program: &str) -> Command {
        let mut command = Command::new("nsenter");
        command.args(["--user", "--mount", "--preserve-credentials", "--target"]);
        command.arg(self.holder.id().to_string()).arg(program);
        command
    }

    /// Takes all free space, as another program would.
    pub fn fill(&self) {
        let mut file =
            File::options().create(true).append(true).open(self.root.join("filler")).unwrap();
        while file.write_all(&[1; 4096]).is_ok() {}
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Closes the input of the shell, which then ends.
        let _ = self.holder.wait();
    }
}
