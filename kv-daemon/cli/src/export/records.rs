//! Prints records so that an export which fails or is killed leaves invalid JSON or CSV. A reader of CSV, or
//! a program such as `jq`, would take a valid part for the whole.

use std::io::{self, BufWriter, Write};

use crate::output::Stdout;

/// A write of up to this size to a pipe is never split.
const BUFFER_BYTES: usize = 4096;

pub struct Records<W: Write = Stdout> {
    out: BufWriter<W>,
    /// The closing `}` or `"` of the last record, with its line break.
    held_back: Vec<u8>,
}

impl Records {
    pub fn to_stdout() -> Records {
        Records::new(Stdout { is_unbuffered: true, ..Stdout::default() })
    }

    pub fn is_closed(&self) -> bool {
        self.out.get_ref().is_closed
    }
}

impl<W: Write> Records<W> {
    fn new(out: W) -> Records<W> {
        Records { out: BufWriter::with_capacity(BUFFER_BYTES, out), held_back: Vec::new() }
    }

    /// `line` is one record with its line break. No write ends between the end of the last record and its first bytes.
    pub fn print(&mut self, line: &[u8]) -> io::Result<()> {
        let (open, end) = line.split_at(line.len() - 2);
        let (first, rest) =
            open.split_at(if open.len() < BUFFER_BYTES / 2 { open.len() } else { 1 });
        self.held_back.extend(first);
        self.out.write_all(&self.held_back)?;
        self.out.write_all(rest)?;
        end.clone_into(&mut self.held_back);
        Ok(())
    }

    pub fn finish(&mut self) -> io::Result<()> {
        self.out.write_all(&self.held_back)?;
        self.out.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Writes(Vec<Vec<u8>>);

    impl Write for Writes {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.push(bytes.to_vec());
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn only_the_last_write_ends_a_record() {
        let lines = Vec::from_iter(
            (0..300).map(|it| format!("{{\"key\":\"{}\"}}\n", "x".repeat(it * it % 9000))),
        );
        let mut records = Records::new(Writes(Vec::new()));
        lines.iter().for_each(|it| records.print(it.as_bytes()).unwrap());
        records.finish().unwrap();
        let writes = &records.out.get_ref().0;
        assert_eq!(writes.concat(), lines.concat().as_bytes());
        let ends_record = |it: &Vec<u8>| it.ends_with(b"}") || it.ends_with(b"\n");
        assert_eq!(writes.iter().position(ends_record), Some(writes.len() - 1));
    }
}
