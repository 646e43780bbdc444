//! Makes the input of `kv import` readable more than once, since all of it is checked before the first write.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Cursor, Read, Seek, Write};
use std::path::Path;

use bytes::Bytes;

/// A longer pipe is kept in a temporary file.
const MEMORY_BYTES_MAX: u64 = 16 << 20;

pub enum Source {
    Directory,
    File(File),
    Memory(Bytes),
}

impl Source {
    /// Reads a pipe to its end.
    pub fn open(path: &str) -> io::Result<Source> {
        match path {
            "-" => Source::keep(io::stdin().lock()),
            _ if Path::new(path).is_dir() => Ok(Source::Directory),
            _ if Path::new(path).is_file() => File::open(path).map(Source::File),
            _ => Source::keep(File::open(path)?),
        }
    }

    /// A reader from the start, which takes the place of any earlier one. `None` for a directory.
    pub fn reader(&self) -> io::Result<Option<Box<dyn BufRead>>> {
        Ok(match self {
            Source::Directory => None,
            Source::File(file) => {
                let mut file = file.try_clone()?;
                file.rewind()?;
                Some(Box::new(BufReader::new(file)))
            }
            Source::Memory(bytes) => Some(Box::new(Cursor::new(bytes.clone()))),
        })
    }

    fn keep(mut pipe: impl Read) -> io::Result<Source> {
        let mut head = Vec::new();
        if (pipe.by_ref().take(MEMORY_BYTES_MAX).read_to_end(&mut head)? as u64) < MEMORY_BYTES_MAX
        {
            return Ok(Source::Memory(head.into()));
        }
        let saved = tempfile::tempfile().and_then(|mut file| {
            file.write_all(&head)?;
            io::copy(&mut pipe, &mut file)?;
            Ok(Source::File(file))
        });
        saved.map_err(|error| {
            io::Error::other(format!(
                "the input cannot be kept in {} for its check: {error}; import a file, or name \
                 another directory in TMPDIR",
                std::env::temp_dir().display()
            ))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pipe_of_any_size_can_be_read_twice() {
        for size in [0, 5, MEMORY_BYTES_MAX + 5] {
            let source = Source::keep(io::repeat(1).take(size)).unwrap();
            for _ in 0..2 {
                let mut reader = source.reader().unwrap().unwrap();
                assert_eq!(io::copy(&mut reader, &mut io::sink()).unwrap(), size);
            }
        }
    }
}
