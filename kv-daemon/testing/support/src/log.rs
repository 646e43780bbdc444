//! The output of a process. It goes to a file, because a process blocks when a pipe is full.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;

/// What has been appended to a file since this value was made.
#[derive(Clone)]
pub struct Log {
    file: Arc<File>,
    offset: u64,
}

impl Log {
    /// Creates the file, or continues it after a restart.
    pub fn open(path: &Path) -> io::Result<Log> {
        let file = File::options().create(true).read(true).append(true).open(path)?;
        Ok(Log { offset: file.metadata()?.len(), file: file.into() })
    }

    /// A log in a file that has no name.
    pub fn temporary() -> Log {
        Log { file: tempfile::tempfile().expect("a temporary file").into(), offset: 0 }
    }

    /// For the stdout or the stderr of a command.
    pub fn stdio(&self) -> Stdio {
        self.file.try_clone().expect("a free file descriptor").into()
    }

    pub fn text(&self) -> String {
        let (mut bytes, mut block) = (Vec::new(), [0; 1 << 16]);
        // The process shares the position in the file, so reading must not move it.
        while let Ok(count @ 1..) = self.file.read_at(&mut block, self.offset + bytes.len() as u64)
        {
            bytes.extend(&block[..count]);
        }
        String::from_utf8_lossy(&bytes).into_owned()
    }
}

/// The last `line_count` lines of a log, below a heading.
pub fn end_of_log(name: &str, log: &str, line_count: usize) -> String {
    let lines: Vec<&str> = log.lines().collect();
    let last_lines = &lines[lines.len().saturating_sub(line_count)..];
    format!("---- the end of the log of {name} ----\n{}", last_lines.join("\n"))
}

/// Prints the last lines of a log if the test has failed.
pub fn print_end_of_log(name: &str, read_log: impl FnOnce() -> String) {
    if std::thread::panicking() {
        eprintln!("{}", end_of_log(name, &read_log(), 150));
    }
}
