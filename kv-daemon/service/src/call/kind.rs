//! What kind of request a call has, and whether it is well formed. A [`Request::Transaction`] may also carry a
//! part of an upload, or a command about rights.

use super::Call;
use super::readiness::Purpose;
use crate::request::{Reason, Request, VALUE_BYTES_MAX};
use crate::rights::RightsCommand;
use crate::store::command::Command;
use crate::store::files::Layout;
use crate::upload::{self, Proposal};

impl Call {
    /// Refuses an invalid or oversized request before anything is sent. The leader would refuse it
    /// too.
    pub(super) fn validate(&mut self) -> Result<(), Reason> {
        self.request.validate().map_err(Reason::invalid)?;
        let bytes_max = self.limits.value_bytes_max.min(VALUE_BYTES_MAX);
        let largest_value_bytes = match &self.request {
            Request::Put { value, .. } => value.len(),
            Request::Transaction { command, .. } if self.request.is_part_of_upload() => {
                return upload::validate(command);
            }
            Request::Transaction { command, .. } if RightsCommand::is_kind_of(command) => {
                let decoded = RightsCommand::decode(command).and_then(Result::ok);
                return match decoded.is_some_and(|it| it.into_request() == self.request) {
                    true => Ok(()),
                    false => Err(Reason::invalid("the request about rights is malformed")),
                };
            }
            Request::Transaction { command, only_reads, .. } => {
                let decoded =
                    Command::decode(command).map_err(|why| Reason::Invalid { why: why.0 })?;
                decoded.validate(command.len())?;
                if decoded.only_reads() != *only_reads {
                    return Err(Reason::invalid(
                        "the request's read-only flag does not match its operations",
                    ));
                }
                self.orders_values = decoded.orders_values();
                decoded.largest_value_bytes()
            }
            _ => 0,
        };
        match bytes_max < largest_value_bytes as u64 {
            true => Err(Reason::TooLarge { bytes_max }),
            false => Ok(()),
        }
    }
}

pub(super) fn purpose_of(request: &Request) -> Purpose {
    match request {
        Request::SetMap { .. } | Request::Shard(_) => Purpose::Cluster,
        Request::Transaction { command, .. } if RightsCommand::is_spreading(command) => {
            Purpose::Cluster
        }
        _ => Purpose::Keys,
    }
}

/// Whether a command goes through an [`Upload`](crate::upload::turns::Upload). `call` is `None` for
/// the command of a task.
pub fn needs_upload(command: &[u8], call: Option<&Call>, layout: Layout) -> bool {
    Proposal::is_large(command, layout)
        || call.is_some_and(|call| call.reads_files() || call.request.is_part_of_upload())
}
