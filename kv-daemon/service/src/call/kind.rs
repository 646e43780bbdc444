//! What kind of request a call has, and whether it is well formed.

use kv_api::failure::Reason;
use kv_api::keys::VALUE_BYTES_MAX;

use super::Call;
use super::readiness::Purpose;
use crate::request::Request;
use crate::store::command::CommandRules;
use crate::store::files::{Layout, OrdersValues};
use crate::upload::{self, Proposal};

impl Call {
    /// Refuses an invalid or oversized request before anything is sent. The leader would refuse it
    /// too.
    pub(super) fn validate(&mut self) -> Result<(), Reason> {
        self.request.validate().map_err(Reason::invalid)?;
        let bytes_max = self.limits.value_bytes_max.min(VALUE_BYTES_MAX);
        let largest_value_bytes = match &self.request {
            Request::Put { value, .. } => value.len(),
            Request::Upload { part, .. } => return upload::validate(part),
            Request::Transaction { command, .. } => {
                command.validate(command.bytes().len())?;
                self.orders_values = command.orders_values();
                command.largest_value_bytes()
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
        Request::Rights(_) if request.is_between_nodes() => Purpose::Cluster,
        _ => Purpose::Keys,
    }
}

/// Whether a command goes through an [`Upload`](crate::upload::turns::Upload). `call` is `None` for
/// the command of a task.
pub fn needs_upload(command: &[u8], call: Option<&Call>, layout: Layout) -> bool {
    Proposal::is_large(command, layout)
        || call.is_some_and(|call| call.reads_files() || call.request.is_part_of_upload())
}
