//! Makes the input of `kv import` readable more than once, since all of it is checked before the first write.

use std::cell::RefCell;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;

use crate::value_limit::{Input, ValueLimit};

/// A longer pipe is kept in a temporary file.
const MEMORY_BYTES_MAX: u64 = 16 << 20;

pub struct Source {
    content: Content,
    /// For each record, or each file of a directory.
    pub limit: ValueLimit,
}

enum Content {
    Directory,
    /// The rest of a pipe is added to the file only as it is read, so a bad one does not fill the disk.
    File {
        file: File,
        rest: RefCell<Option<Box<dyn Read>>>,
    },
    Memory(Vec<u8>),
}

impl Source {
    pub fn open(path: &str, limit_of: impl FnOnce(Input) -> ValueLimit) -> io::Result<Source> {
        let content = match path {
            "-" => keep(io::stdin().lock())?,
            _ if Path::new(path).is_dir() => Content::Directory,
            _ if Path::new(path).is_file() => {
                Content::File { file: File::open(path)?, rest: RefCell::default() }
            }
            _ => keep(File::open(path)?)?,
        };
        let input = if let Content::Directory = content { Input::Value } else { Input::Record };
        Ok(Source { content, limit: limit_of(input) })
    }

    pub fn is_directory(&self) -> bool {
        matches!(self.content, Content::Directory)
    }

    /// A further reader from the start.
    pub fn reader(&self) -> Box<dyn BufRead + '_> {
        match &self.content {
            Content::Directory => Box::new(io::empty()),
            Content::File { file, rest } => {
                Box::new(BufReader::new(Reader { file, rest, offset: 0 }))
            }
            Content::Memory(bytes) => Box::new(&bytes[..]),
        }
    }
}

fn keep(mut pipe: impl Read + 'static) -> io::Result<Content> {
    let mut head = Vec::new();
    if (pipe.by_ref().take(MEMORY_BYTES_MAX).read_to_end(&mut head)? as u64) < MEMORY_BYTES_MAX {
        return Ok(Content::Memory(head));
    }
    let mut file = tempfile::tempfile().map_err(not_kept)?;
    file.write_all(&head).map_err(not_kept)?;
    Ok(Content::File { file, rest: RefCell::new(Some(Box::new(pipe))) })
}

struct Reader<'a> {
    file: &'a File,
    rest: &'a RefCell<Option<Box<dyn Read>>>,
    offset: u64,
}

impl Read for Reader<'_> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let (mut length, mut rest) =
            (self.file.read_at(bytes, self.offset)?, self.rest.borrow_mut());
        if let Some(pipe) = rest.as_mut().filter(|_| length == 0 && !bytes.is_empty()) {
            length = pipe.read(bytes)?;
            self.file.write_all_at(&bytes[..length], self.offset).map_err(not_kept)?;
            // A terminal or a named pipe may deliver more after its end, which would not be checked.
            rest.take_if(|_| length == 0);
        }
        self.offset += length as u64;
        Ok(length)
    }
}

fn not_kept(error: io::Error) -> io::Error {
    io::Error::other(format!(
        "the input cannot be kept in {} for its check: {error}; import a file, or name another \
         directory in TMPDIR",
        std::env::temp_dir().display()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of_pipe(size: u64) -> Source {
        let content = keep(io::repeat(1).take(size)).unwrap();
        Source { content, limit: ValueLimit::fixed(Input::Record, 1) }
    }

    #[test]
    fn a_pipe_of_any_size_can_be_read_twice() {
        for size in [0, 5, MEMORY_BYTES_MAX + 5] {
            let source = of_pipe(size);
            for mut reader in [source.reader(), source.reader()] {
                assert_eq!(io::copy(&mut reader, &mut io::sink()).unwrap(), size);
            }
        }
    }

    #[test]
    fn a_long_pipe_is_kept_only_as_far_as_it_is_read() {
        let source = of_pipe(2 * MEMORY_BYTES_MAX);
        let Content::File { file, .. } = &source.content else { panic!("it is in memory") };
        assert_eq!(file.metadata().unwrap().len(), MEMORY_BYTES_MAX);
    }
}
