//! The file of [`Handle::back_up`]: [`MAGIC`], and then records. Each has the CRC-32 of all bytes
//! before it, and is checked before the state sees it.
//!
//! ```text
//! kind: u8 | length: u32 | bytes | CRC-32: u32        HEADER, each VALUE, each PIECE, END
//! ```

use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter, ErrorKind, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{self, Path};
use std::time::Instant;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::handle::Handle;
use super::lock;
use crate::state_machine::{
    RestoreStep, SnapshotSource, StateMachine, next_valid_piece, snapshot_or_error,
};
use crate::typed::{StoredTypes, from_bincode, to_bincode};
use crate::types::{ClusterId, Index};
use crate::values::ValueStore;

const MAGIC: &[u8; 16] = b"raft-core saved1";
const HEADER: u8 = 1;
const VALUE: u8 = 2;
const PIECE: u8 = 3;
const END: u8 = 4;

#[derive(Serialize, Deserialize)]
struct Header {
    cluster: ClusterId,
    /// An index that was committed when the backup was taken.
    committed: Index,
    level: u32,
    types: Option<StoredTypes>,
}

/// A file, and the checksum of what has passed.
struct Records<F>(F, crc32fast::Hasher);

impl<S: StateMachine> Handle<S> {
    /// Saves the state to `file`, with a checksum and its types, for
    /// [`Node::restore_backup`](super::Node::restore_backup). It works on any member, and the backup has
    /// every command that was acknowledged before. In async code, call it through [`unblock`](super::unblock).
    ///
    /// After an error or a crash, `file` is as it was. It replaces only an earlier backup of the same
    /// cluster, so that a cluster which has lost data cannot overwrite the last good one.
    ///
    /// The file is not encrypted, so a node on an encrypted disk refuses. See
    /// [`back_up_plain`](Handle::back_up_plain).
    pub fn back_up(&self, file: impl AsRef<Path>) -> io::Result<()> {
        if self.shared.is_encrypted {
            let why = format!(
                "cannot back up to {}: this node's disk is encrypted, but the file would not be. To \
                 write it all the same, call `back_up_plain`",
                file.as_ref().display()
            );
            return Err(io::Error::new(ErrorKind::Unsupported, why));
        }
        self.back_up_plain(file)
    }

    /// Like [`back_up`](Handle::back_up), and also on an encrypted disk. Whoever can read `file` can
    /// read the state, without the disk's secret.
    pub fn back_up_plain(&self, file: impl AsRef<Path>) -> io::Result<()> {
        // A link stays, and its target is replaced.
        let file = &fs::canonicalize(&file).or_else(|_| path::absolute(&file))?;
        let (cluster, _one_at_a_time) = (self.shared.cluster, lock(&self.shared.backup));
        let explain = |error: io::Error| {
            io::Error::new(error.kind(), format!("cannot back up to {}: {error}", file.display()))
        };
        let previous = index_of_previous(file, cluster).map_err(explain)?;
        let view = self.read(move |state| {
            let facts = (state.cluster_level(), state.stored_types());
            (facts, snapshot_or_error(state), state.value_store().cloned())
        });
        let refused = |why| explain(io::Error::other(why));
        let ((level, types), source, values) = view.wait().map_err(refused)?;
        let deadline = Instant::now().checked_add(self.shared.request_timeout);
        let committed = self.read_barrier(deadline).wait().map_err(refused)?;
        if committed < previous {
            return Err(explain(in_the_way("a later backup, so this cluster has lost commands")));
        }
        let header = Header { cluster, committed, level, types };
        let temporary = file.with_added_extension(format!("{:x}.tmp", self.id().0));
        // A crash may have left it.
        let _ = fs::remove_file(&temporary);
        let saved = write(&temporary, &header, source, values)
            .and_then(|()| fs::rename(&temporary, file))
            .and_then(|()| File::open(file.parent().unwrap_or(file))?.sync_all());
        saved.inspect_err(|_| drop(fs::remove_file(&temporary))).map_err(explain)
    }
}

/// Fails unless `file` is missing, empty, or a backup of this cluster.
fn index_of_previous(file: &Path, cluster: ClusterId) -> io::Result<Index> {
    let is_empty = || fs::metadata(file).is_ok_and(|it| it.is_file() && it.len() == 0);
    match open(file) {
        Ok((header, _)) if header.cluster == cluster => Ok(header.committed),
        Ok(_) => Err(in_the_way("the backup of another cluster")),
        Err(error) if error.kind() == ErrorKind::NotFound || is_empty() => Ok(Index::ZERO),
        Err(error) if error.kind() == ErrorKind::InvalidData => {
            Err(in_the_way("no backup, or a damaged one"))
        }
        Err(error) => Err(error),
    }
}

fn in_the_way(what: &str) -> io::Error {
    io::Error::new(ErrorKind::AlreadyExists, format!("it is {what}; move it away first"))
}

fn write(
    path: &Path,
    header: &Header,
    mut source: Box<dyn SnapshotSource>,
    values: Option<ValueStore>,
) -> io::Result<()> {
    let mut file =
        BufWriter::new(File::options().write(true).create_new(true).mode(0o600).open(path)?);
    file.write_all(MAGIC)?;
    let mut records = Records(file, crc32fast::Hasher::new());
    records.write(HEADER, &to_bincode(header).map_err(io::Error::other)?)?;
    if let Some(values) = values {
        let mut ids = source.value_ids();
        ids.sort_unstable();
        ids.dedup();
        for id in ids {
            records.write(VALUE, &values.read_once(id).map_err(io::Error::other)?)?;
        }
    }
    while let Some(piece) = next_valid_piece(&mut *source).map_err(io::Error::other)? {
        records.write(PIECE, &piece)?;
    }
    records.write(END, &[])?;
    records.0.into_inner()?.sync_all()
}

/// Fills an empty `state` from a backup.
pub(super) fn load(file: &Path, state: &mut impl StateMachine) -> io::Result<()> {
    let (Header { level, types, .. }, mut records) = open(file)?;
    if state.cluster_level_max() < level {
        return Err(invalid(format!("it has level {level}: restore it with a newer program")));
    }
    match (state.stored_types(), types) {
        (Some(own), Some(saved)) => drop(own.succeed(&saved.of_states()).map_err(invalid)?),
        (None, None) => {}
        _ => return Err(invalid("only one of it and this program has a `TypedState`")),
    }
    let mut values = Vec::new();
    state.restore(RestoreStep::Begin).map_err(invalid)?;
    loop {
        match records.read()? {
            (VALUE, value) => values.push(value),
            (PIECE, piece) => state.restore(RestoreStep::Piece(piece)).map_err(invalid)?,
            (END, _) if records.take(1).is_err() => break,
            (END, _) => return Err(invalid("it is damaged, with bytes after its end")),
            _ => return Err(invalid("it has a record that only a newer program reads")),
        }
    }
    state.restore(RestoreStep::End).map_err(invalid)?;
    state.value_store().inspect(|store| drop(store.add(values)));
    Ok(())
}

fn open(file: &Path) -> io::Result<(Header, Records<BufReader<File>>)> {
    let mut records = Records(BufReader::new(File::open(file)?), crc32fast::Hasher::new());
    let mut magic = Vec::new();
    records.0.by_ref().take(MAGIC.len() as u64).read_to_end(&mut magic)?;
    if magic != MAGIC {
        return Err(invalid(
            "it is damaged, or was not written by `back_up`. For bytes from `save`, call `load` and \
             `Node::restore`",
        ));
    }
    Ok((from_bincode(&records.read()?.1).map_err(invalid)?, records))
}

impl<F: Write> Records<F> {
    fn write(&mut self, kind: u8, bytes: &[u8]) -> io::Result<()> {
        let length = u32::try_from(bytes.len()).map_err(io::Error::other)?;
        for part in [&[kind][..], &length.to_le_bytes(), bytes] {
            self.1.update(part);
            self.0.write_all(part)?;
        }
        self.0.write_all(&self.1.clone().finalize().to_le_bytes())
    }
}

impl<F: Read> Records<F> {
    fn read(&mut self) -> io::Result<(u8, Bytes)> {
        let head = self.take(5)?;
        let bytes = self.take(u32::from_le_bytes([head[1], head[2], head[3], head[4]]))?;
        self.1.update(&head);
        self.1.update(&bytes);
        match self.take(4)? == self.1.clone().finalize().to_le_bytes() {
            true => Ok((head[0], bytes.into())),
            false => Err(invalid("it is damaged: use another backup")),
        }
    }

    /// A damaged length must not be allocated.
    fn take(&mut self, length: u32) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        match self.0.by_ref().take(length.into()).read_to_end(&mut bytes)? == length as usize {
            true => Ok(bytes),
            false => Err(invalid("it is cut short or damaged: use another backup")),
        }
    }
}

fn invalid(why: impl ToString) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, why.to_string())
}
