//! Brings large values into the log without holding up small writes. One entry of 16 MiB would occupy
//! the log for 100 ms, so its values go ahead in chunks, and small writes pass between them. The
//! command follows without these values: its conditions, revision and events happen there, once.
//! Every failure before it leaves the write not applied.
//!
//! - [`Proposal`]: how the leader splits any command.
//! - [`Pace`]: how many chunks go into one entry.
//! - `turns`: whose chunks go next.
//! - [`StreamedPut`]: how any node passes a value on while it still arrives.

mod pace;
mod proposal;
pub mod streamed;
pub mod turns;

pub use self::pace::{CHUNKS_PER_ENTRY_MAX, ENTRIES_IN_FLIGHT, Pace};
pub use self::proposal::Proposal;
pub use self::streamed::StreamedPut;
use kv_api::failure::Reason;

use crate::request::Encoded;
use crate::store::command::CommandRules;
use crate::store::files::FileCommand;

/// Checks a command that another node has sent for its [`StreamedPut`].
pub(crate) fn validate(part: &Encoded<FileCommand>) -> Result<(), Reason> {
    if let FileCommand::Stage { .. } | FileCommand::Abandon(_) = **part {
        return Ok(());
    }
    let command =
        part.transaction().ok_or_else(|| Reason::invalid("the request is no part of an upload"))?;
    command.validate(part.bytes().len())
}
