//! A write whose value is passed on while it arrives. Its parts travel to the leader as ordinary
//! requests. Sending a part twice does no harm, so the driver may repeat one after any failure.

use std::hash::Hasher;
use std::time::Duration;

use bytes::Bytes;
use carp::SlotState;
use kv_api::failure::{Failure, Outcome, Reason};
use kv_api::transaction::{Command, Operation};
use twox_hash::XxHash64;

use crate::call::answer_of;
use crate::quota::Meter;
use crate::reader::{put_varint, varint_length};
use crate::request::{Answer, Request};
use crate::store::answers::{ValuesInAnswer, encode_with_idempotency_key};
use crate::store::command::{CommandEncoding, CommandRules, Reply};
use crate::store::files::{CommandValues, FileCommand, Finish, Layout, OrdersValues};
use crate::store::shared::SharedStore;

const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// The state of such a write at the node that the client has reached.
#[derive(Debug)]
pub struct StreamedPut {
    /// The write, with an empty value.
    request: Request,
    command: Bytes,
    layout: Layout,
    upload: u64,
    chunk_count: u64,
    /// The fingerprint so far, and the bytes of the command after the value. A retry must be
    /// recognized whether it is streamed or not.
    fingerprint: Option<(XxHash64, Bytes)>,
}

impl StreamedPut {
    /// `request` is a valid put, or a transaction with one put, whose value is empty. `upload` must be
    /// random. `None` if the write cannot be streamed: with an idempotency key, the value's `length`
    /// must be known. If a compare fails, the answer lacks the values that are in files.
    pub fn begin(
        request: Request,
        length: Option<u64>,
        layout: Layout,
        upload: u64,
    ) -> Option<StreamedPut> {
        request.validate().ok()?;
        let mut transaction = match &request {
            Request::Transaction { command, .. } => Command::clone(command),
            request => Command::from_request(request)?,
        };
        let command = transaction.encode();
        transaction.validate(command.len()).ok()?;
        if transaction.orders_values()
            || !matches!(&transaction.values_mut()[..], [it] if it.is_empty())
        {
            return None;
        }
        let fingerprint = match request.idempotency_key() {
            Some(_) => Some(begin_fingerprint(&command, length?)?),
            None => None,
        };
        Some(StreamedPut { request, command, layout, upload, chunk_count: 0, fingerprint })
    }

    /// The request for the next part of the value. All parts but the last consist of whole chunks.
    pub fn stage(&mut self, part: &Bytes) -> Request {
        if let Some((hasher, _)) = &mut self.fingerprint {
            hasher.write(part);
        }
        let (first, chunks) = (self.chunk_count, Vec::from_iter(self.layout.chunks(part)));
        self.chunk_count += chunks.len() as u64;
        FileCommand::Stage { upload: self.upload, first, chunks }.into_request()
    }

    /// The request that writes the value, once all parts are staged.
    pub fn finish(&self) -> Request {
        let fingerprint = self.fingerprint.clone().map_or(0, |(mut hasher, rest)| {
            hasher.write(&rest);
            hasher.finish()
        });
        let values = match self.request {
            Request::Put { .. } => ValuesInAnswer::Omit,
            _ => ValuesInAnswer::Keep,
        };
        let key = self.request.idempotency_key();
        let with_key = key.map(|key| encode_with_idempotency_key(key, &self.command, values));
        let finish = Finish {
            upload: self.upload,
            fingerprint,
            chunk_counts: vec![self.chunk_count],
            ranking: Bytes::new(),
            command: with_key.unwrap_or_else(|| self.command.clone()),
        };
        FileCommand::Finish(finish).into_request().with_idempotency_key(key.cloned())
    }

    /// The answer for the client, from the answer to [`finish`](StreamedPut::finish).
    pub fn answer(&self, answer: Answer) -> Result<Answer, Failure> {
        let Answer::Transaction(result) = answer else { return Ok(answer) };
        answer_of(&self.request, Reply::Transaction(result)).map_err(StreamedPut::failure_of_part)
    }

    /// The failure for the client, if a part has failed with whatever outcome.
    pub fn failure_of_part(reason: Reason) -> Failure {
        Failure { reason, outcome: Some(Outcome::NotApplied) }
    }

    /// The request that drops the parts after a failure.
    pub fn abandon(&self) -> Request {
        FileCommand::Abandon(self.upload).into_request()
    }
}

/// Whether a value of up to `length` bytes can be streamed. The whole value is needed for another
/// cluster, and to tell whether it fits into a nearly full store.
pub fn can_stream(key: &[u8], length: u64, store: &SharedStore, quota: &Meter) -> bool {
    store.layout().is_some()
        && store.ownership().is_none_or(|it| it.state_of_key(key) == SlotState::Serving)
        && quota.has_room_for_value(length as usize, store)
        && store.with_store(|it| quota.has_unclaimed_room_for(key, length as usize, it))
}

/// The pause after which a part that has failed is sent again, or else the failure for the client.
pub fn pause_before_resending(reason: Reason, time_left: Duration) -> Result<Duration, Failure> {
    match reason {
        Reason::LeaderLost | Reason::Busy if RETRY_PAUSE < time_left => Ok(RETRY_PAUSE),
        reason => Err(StreamedPut::failure_of_part(reason)),
    }
}

/// Hashes the command up to its value, as if that had this length. Also returns the rest.
fn begin_fingerprint(command: &Bytes, length: u64) -> Option<(XxHash64, Bytes)> {
    // A put is encoded as the length of the value, that of the key, the key, and the value. A
    // decoded key is a slice of the command.
    let key = Command::decode(command).ok()?.then.into_iter().find_map(|it| match it {
        Operation::Put { key, .. } | Operation::PutKeepingExpiry { key, value: Some(_) } => {
            Some(key)
        }
        _ => None,
    })?;
    let key_start = key.as_ptr().addr() - command.as_ptr().addr();
    let (length_end, value_start) =
        (key_start - varint_length(key.len() as u64), key_start + key.len());
    let mut head = command[..length_end - 1].to_vec();
    put_varint(&mut head, length);
    head.extend_from_slice(&command[length_end..value_start]);
    let mut hasher = XxHash64::with_seed(0);
    hasher.write(&head);
    Some((hasher, command.slice(value_start..)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The value was once hashed in the place of an earlier operation that has none.
    #[test]
    fn the_fingerprint_is_that_of_the_whole_command() {
        let encode = |value: &'static str| {
            let keep = Operation::PutKeepingExpiry { key: "a".into(), value: None };
            let then = vec![keep, Operation::Put { key: "b".into(), value: value.into() }];
            Command { then, ..Command::default() }.encode()
        };
        let (mut hasher, rest) = begin_fingerprint(&encode(""), 5).unwrap();
        hasher.write(b"value");
        hasher.write(&rest);
        assert_eq!(hasher.finish(), XxHash64::oneshot(0, &encode("value")));
    }
}
