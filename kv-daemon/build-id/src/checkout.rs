//! Asks git about the sources. Never writes to the repository.

use std::path::Path;
use std::process::Command;

/// How many digits of a commit's hash are shown.
pub const DIGITS: usize = 12;

/// The state of a working tree.
pub struct Checkout {
    /// The commit, followed by `-modified` if a tracked file differs from it.
    pub id: String,
    /// Files of which at least one changes or disappears when another commit is checked out.
    pub head_files: Vec<String>,
}

impl Checkout {
    /// `None` if git is missing, or does not track the package. Sources that were unpacked inside
    /// another repository must not report that repository's commit.
    pub fn of_package(dir: &Path) -> Option<Checkout> {
        git(dir, &["ls-files", "--error-unmatch", "Cargo.toml"])?;
        let mut id = git(dir, &["rev-parse", "HEAD"])?.get(..DIGITS)?.to_owned();
        if !git(dir, &["status", "--porcelain", "--untracked-files=no"])?.is_empty() {
            id += "-modified";
        }
        // A branch has no file of its own while it is packed, or in a repository with a reftable.
        let branch = git(dir, &["rev-parse", "--symbolic-full-name", "HEAD"])?;
        let names = ["HEAD", &branch, "logs/HEAD", "reftable/tables.list"];
        let paths = names.iter().filter_map(|name| git(dir, &["rev-parse", "--git-path", name]));
        let files = paths.map(|path| dir.join(path)).filter(|file| file.is_file());
        let head_files = files.filter_map(|file| file.to_str().map(str::to_owned)).collect();
        Some(Checkout { id, head_files })
    }
}

/// The output of a git command that succeeds.
fn git(dir: &Path, arguments: &[&str]) -> Option<String> {
    let mut command = Command::new("git");
    command.arg("--no-optional-locks").args(arguments).current_dir(dir);
    // A build that a git hook starts inherits these, and they are meant for another directory.
    command.env_remove("GIT_DIR").env_remove("GIT_WORK_TREE").env_remove("GIT_INDEX_FILE");
    let output = command.output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8_lossy(&output.stdout).trim_end().to_owned())
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::PathBuf;

    use super::*;

    /// For the tests of a macro, cargo would compile the crate `tempfile` a second time.
    struct TempDir(PathBuf);

    impl Drop for TempDir {
        fn drop(&mut self) {
            let _ = fs::remove_dir_all(&self.0);
        }
    }

    /// A repository with a package in `package/`. `None` if git is not installed.
    fn repository(name: &str) -> Option<TempDir> {
        let name = format!("kv-build-id-{}-{name}", std::process::id());
        let root = TempDir(std::env::temp_dir().join(name));
        fs::create_dir(&root.0).unwrap();
        if git(&root.0, &["init"]).is_none() {
            crate::skip::skip("git init fails");
            return None;
        }
        add_package(&root.0.join("package"));
        git(&root.0, &["add", "."]).unwrap();
        commit(&root.0);
        Some(root)
    }

    fn add_package(dir: &Path) {
        fs::create_dir(dir).unwrap();
        fs::write(dir.join("Cargo.toml"), "").unwrap();
    }

    fn commit(dir: &Path) {
        let settings = "-c user.name=test -c user.email=test@localhost -c commit.gpgsign=false";
        let line = format!("{settings} commit --all --allow-empty --no-verify --message change");
        git(dir, &line.split(' ').collect::<Vec<_>>()).unwrap();
    }

    #[test]
    fn the_id_is_the_commit_and_says_whether_a_tracked_file_differs() {
        let Some(root) = repository("modified") else { return };
        let package = root.0.join("package");
        let id = || Checkout::of_package(&package).unwrap().id;
        let first = git(&package, &["log", "--format=%h", "--abbrev=12"]).unwrap();
        fs::write(package.join("untracked"), "").unwrap();
        assert_eq!(id(), first);
        fs::write(package.join("Cargo.toml"), "changed").unwrap();
        assert_eq!(id(), format!("{first}-modified"));
        commit(&package);
        assert!(id() != first && id().len() == DIGITS, "{}", id());
    }

    #[test]
    fn a_package_that_git_does_not_track_has_no_id() {
        let Some(root) = repository("untracked") else { return };
        let unpacked = root.0.join("unpacked");
        add_package(&unpacked);
        assert!(Checkout::of_package(&unpacked).is_none());
        fs::remove_dir_all(root.0.join(".git")).unwrap();
        assert!(Checkout::of_package(&root.0.join("package")).is_none());
    }

    #[test]
    fn every_commit_changes_one_of_the_head_files() {
        let Some(root) = repository("head") else { return };
        for (preparation, package) in [
            ("status", "package"),
            ("pack-refs --all", "package"),
            ("checkout --detach", "package"),
            ("worktree add second", "second/package"),
        ] {
            git(&root.0, &preparation.split(' ').collect::<Vec<_>>()).unwrap();
            let package = root.0.join(package);
            let files = Checkout::of_package(&package).unwrap().head_files;
            let contents = || files.iter().map(|file| fs::read(file).ok()).collect::<Vec<_>>();
            let before = contents();
            commit(&package);
            assert_ne!(contents(), before, "after git {preparation}");
        }
    }
}
