//! How a node finds its cluster, stays in touch with it, and changes its members.
//!
//! Nothing here uses a socket, a clock or a file.
//! [`Node::open_member`](crate::node::Node::open_member), kv-daemon and the simulator carry out what
//! this module decides. A program sees the result as a [`Standing`].
//!
//! | file | decides |
//! |---|---|
//! | `driver.rs` | which of the next four parts gets an input |
//! | `search.rs` | whether a node without data forms a cluster or joins one |
//! | `addresses.rs` | where the members are, and whom to call |
//! | `fence.rs` | whether a node has formed its cluster by mistake, and must not serve |
//! | `rivals.rs` | whether listed peers are another cluster, and which of them may serve |
//! | `change.rs` | on the leader: whether a member is added, changed or removed |

mod addresses;
mod change;
mod driver;
mod fence;
mod io;
mod rivals;
mod search;
mod standing;

pub use rivals::Rivalry;
pub use standing::Standing;
#[doc(hidden)]
pub use {
    change::{Change, ChangeError, ChangeInput, ChangeRequest, ChangeStep},
    driver::Driver,
    io::{Action, Call, Contact, Input, RaftView, Settings},
    rivals::{Restraint, Stake},
};
