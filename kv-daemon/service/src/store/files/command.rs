//! The commands for values in files, from level 3 on.
//!
//! A command is the byte 14, a byte for the action, and its fields. Numbers are LEB128. Lists and
//! byte strings begin with their length.
//!
//! | action | fields |
//! |---|---|
//! | 1 start | threshold, size of a chunk |
//! | 2 convert | |
//! | 3 stage | upload, number of the first chunk, list of chunks |
//! | 4 abandon | upload |
//! | 5 finish | upload, fingerprint, list of chunk counts, ranking, command |

use bytes::Bytes;
use kv_api::transaction::Command;
use raft_core::state_machine::Malformed;
use raft_core::values::{VALUE_BYTES_MAX, ValueStore};

use super::{CommandValues, Layout};
use crate::reader::{Reader, put_varint};
use crate::request::{Encoded, Request};
use crate::store::LogCommand;
use crate::store::entry::Entry;
use crate::store::moves::{MoveCommand, with_values_taken};

pub(in crate::store) const FILES_TAG: u8 = 14;

/// A command for values in files. Except for `Finish`, its reply is an empty transaction, which has
/// succeeded if the command took effect.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum FileCommand {
    /// Keep values in files from now on. No effect during a move, whose digest would change.
    Start(Layout),
    /// Convert some of the values that were written before the start.
    Convert,
    /// Keep chunks until their upload ends.
    Stage {
        /// A random number.
        upload: u64,
        /// The number of the first of these chunks in the upload.
        first: u64,
        /// The chunks.
        chunks: Vec<Bytes>,
    },
    /// Drop the chunks of this upload.
    Abandon(u64),
    /// Apply a command, with the values of an upload.
    Finish(Finish),
}

/// A command, and what the leader has prepared for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finish {
    /// The upload, which ends.
    pub upload: u64,
    /// The fingerprint of the command with all its values, if it has an idempotency key.
    pub fingerprint: u64,
    /// For each value of the command in turn, how many of the upload's chunks replace it.
    pub chunk_counts: Vec<u64>,
    /// The order of the values that the command compares; see the module `ranking`.
    pub ranking: Bytes,
    /// A transaction, or a piece of a move.
    pub command: Bytes,
}

impl Layout {
    /// Lets `values` take a lost chunk from the commands in the log.
    pub fn explain_log_to(self, values: &ValueStore) {
        values.set_values_of_command(move |command| self.chunks_in(command));
    }

    /// The chunks that a command of any kind may have put into files.
    fn chunks_in(self, command: &Bytes) -> Vec<Bytes> {
        let mut chunks = Vec::new();
        let add = |value: &mut Bytes| {
            chunks.extend(self.chunks(value).filter(|_| self.is_filed(value.len())));
        };
        let Ok(entry) = Entry::decode(command) else { return Vec::new() };
        match entry {
            Entry::File(FileCommand::Stage { chunks, .. }) => return chunks,
            Entry::File(FileCommand::Finish(finish)) => return self.chunks_in(&finish.command),
            Entry::Guarded(_, command) => return self.chunks_in(&command),
            Entry::Command(LogCommand::Move(command)) => {
                if let MoveCommand::ImportPiece(_, piece) = *command {
                    with_values_taken(&piece, add);
                }
            }
            Entry::Command(mut it) => {
                it.transaction_mut().into_iter().flat_map(Command::values_mut).for_each(add)
            }
            Entry::File(FileCommand::Start(_) | FileCommand::Convert | FileCommand::Abandon(_))
            | Entry::Legacy
            | Entry::Raise { .. }
            | Entry::Control(_)
            | Entry::Reservation(_)
            | Entry::Compare(_)
            | Entry::Rights(_) => {}
        }
        chunks
    }
}

impl FileCommand {
    /// Whether an encoded command is of this kind.
    pub fn is_kind_of(command: &[u8]) -> bool {
        command.first() == Some(&FILES_TAG)
    }

    /// The transaction that the command finishes.
    pub(crate) fn transaction(&self) -> Option<Command> {
        let FileCommand::Finish(finish) = self else { return None };
        LogCommand::decode(&finish.command).ok()?.transaction_mut().map(std::mem::take)
    }

    /// Encodes the command for the log.
    pub fn encode(&self) -> Bytes {
        let (action, numbers, strings): (u8, Vec<u64>, &[Bytes]) = match self {
            FileCommand::Start(it) => {
                (1, vec![it.threshold_bytes as u64, it.chunk_bytes as u64], &[])
            }
            FileCommand::Convert => (2, Vec::new(), &[]),
            FileCommand::Stage { upload, first, chunks } => {
                (3, vec![*upload, *first, chunks.len() as u64], chunks)
            }
            FileCommand::Abandon(upload) => (4, vec![*upload], &[]),
            FileCommand::Finish(it) => {
                let head = [it.upload, it.fingerprint, it.chunk_counts.len() as u64];
                let numbers = [&head[..], &it.chunk_counts].concat();
                (5, numbers, &[it.ranking.clone(), it.command.clone()])
            }
        };
        let mut out = vec![FILES_TAG, action];
        numbers.into_iter().for_each(|number| put_varint(&mut out, number));
        out.reserve_exact(strings.iter().map(|string| 5 + string.len()).sum());
        for string in strings {
            put_varint(&mut out, string.len() as u64);
            out.extend_from_slice(string);
        }
        out.into()
    }

    /// The request that brings this part of an upload to the leader.
    pub fn into_request(self) -> Request {
        let bytes = self.encode();
        let part =
            Encoded::new(FileCommand::decode(&bytes).and_then(Result::ok).unwrap_or(self), bytes);
        Request::Upload { part, idempotency_key: None }
    }

    /// Decodes a command; `None` if it is of another kind.
    pub fn decode(bytes: &Bytes) -> Option<Result<FileCommand, Malformed>> {
        FileCommand::is_kind_of(bytes).then(|| {
            let mut reader = Reader::new("command for values in files", bytes);
            reader.u8("kind")?;
            let command = FileCommand::read(&mut reader)?;
            reader.finish().map(|()| command)
        })
    }

    fn read(reader: &mut Reader<'_>) -> Result<FileCommand, Malformed> {
        Ok(match reader.u8("action")? {
            1 => {
                let (threshold_bytes, chunk_bytes) = (read_size(reader)?, read_size(reader)?);
                let layout = Layout { threshold_bytes, chunk_bytes };
                if !layout.is_valid() {
                    return Err(reader.malformed(format_args!("{layout:?} is invalid")));
                }
                FileCommand::Start(layout)
            }
            2 => FileCommand::Convert,
            3 => {
                let (upload, first) = (reader.varint("upload")?, reader.varint("first chunk")?);
                let chunks = read_list(reader, read_string)?;
                let is_valid = |chunk: &Bytes| (1..=VALUE_BYTES_MAX).contains(&chunk.len());
                if u64::from(u32::MAX) < first || !chunks.iter().all(is_valid) {
                    return Err(reader.malformed("a chunk has an invalid number or size"));
                }
                FileCommand::Stage { upload, first, chunks }
            }
            4 => FileCommand::Abandon(reader.varint("upload")?),
            5 => {
                let finish = Finish {
                    upload: reader.varint("upload")?,
                    fingerprint: reader.varint("fingerprint")?,
                    chunk_counts: read_list(reader, |it| it.varint("number of chunks"))?,
                    ranking: read_string(reader)?,
                    command: read_string(reader)?,
                };
                LogCommand::decode(&finish.command)?;
                FileCommand::Finish(finish)
            }
            action => return Err(reader.malformed(format_args!("action {action} is unknown"))),
        })
    }
}

fn read_size(reader: &mut Reader<'_>) -> Result<usize, Malformed> {
    Ok(usize::try_from(reader.varint("size")?).unwrap_or(usize::MAX))
}

fn read_string(reader: &mut Reader<'_>) -> Result<Bytes, Malformed> {
    let length = read_size(reader)?;
    reader.bytes(length, "bytes")
}

fn read_list<T>(
    reader: &mut Reader<'_>,
    read_item: fn(&mut Reader<'_>) -> Result<T, Malformed>,
) -> Result<Vec<T>, Malformed> {
    (0..reader.varint("length of a list")?).map(|_| read_item(reader)).collect()
}
