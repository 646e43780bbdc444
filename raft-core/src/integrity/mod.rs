//! What storage, the replica and peers tell each other about the state of their disks.
//!
//! | fault | found by | healed by |
//! |---|---|---|
//! | damage in a running node | `storage/scrub.rs` | `replica/healing.rs` |
//! | a deleted file | `storage/presence.rs` | `replica/healing.rs` |
//! | damage at a start | `storage/recovery.rs` | `repair/` |
//! | an old copy of the disk | `replica/old_copy/` | a new node |

mod acknowledged;
mod evidence;
mod findings;

pub use acknowledged::{Acknowledged, Notice};
pub(crate) use evidence::{SoleVoter, Verdict, lost_entries, voter_list, voter_sets};
pub use findings::{DamageReport, Findings};
pub(crate) use findings::{FileId, LogEnd};
