//! Commands that apply once (thesis, section 6.3), and a clock for `apply`. A
//! [`TypedState`](crate::TypedState) turns both on with [`SESSIONS`](crate::TypedState::SESSIONS).
//!
//! ```
//! use raft_core::prelude::*;
//! use std::time::SystemTime;
//!
//! #[derive(Default, serde::Serialize, serde::Deserialize)]
//! struct Visits(Vec<SystemTime>);
//!
//! impl TypedState for Visits {
//!     type Command = ();
//!     type Reply = usize;
//!     const SESSIONS: Option<Sessions<usize>> = Some(Sessions::from_level(0));
//!
//!     fn apply_with(&mut self, (): (), context: ApplyContext) -> usize {
//!         self.0.push(context.time());
//!         self.0.len()
//!     }
//! }
//!
//! # let dir = tempfile::tempdir()?;
//! let node = Node::open(dir.path(), Typed::new(Visits::default()))?;
//! let id = CommandId::random();
//! assert_eq!(node.submit_once(&id, ()).wait()?, 1);
//! assert_eq!(node.submit_once(&id, ()).wait()?, 1);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

use std::fmt;
use std::hash::{BuildHasher, RandomState};
use std::str::FromStr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::codec::user_value;
use crate::state_machine::Malformed;
use crate::typed::digest_of_type;
use crate::types::LogPosition;

const NAME_BYTES_MAX: usize = 128;

/// The value of [`TypedState::SESSIONS`](crate::TypedState::SESSIONS), for replies of the type `R`.
pub struct Sessions<R> {
    /// The level from which they are on.
    pub level: u32,
    pub(crate) digest_of_type: fn() -> u32,
    pub(crate) encode: fn(&R) -> Result<Vec<u8>, Malformed>,
    pub(crate) decode: fn(&[u8]) -> Result<R, Malformed>,
}

impl<R: Serialize + DeserializeOwned> Sessions<R> {
    /// Turns sessions on from this [level](crate::level). A new program takes 0. One that has clusters
    /// already takes a new level, because its earlier versions cannot read what sessions store.
    pub const fn from_level(level: u32) -> Sessions<R> {
        Sessions {
            level,
            digest_of_type: digest_of_type::<R>,
            encode: user_value::encode,
            decode: user_value::decode,
        }
    }
}

/// Names one command and all its repeats: its time of issue, and a name that is unique at that time.
///
/// As text it is `MILLISECONDS-NAME`, counted from 1970, such as `1799400000000-order-17`. So the
/// clients of a service can make ids too.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct CommandId {
    pub(crate) issued_ms: u64,
    pub(crate) name: String,
}

impl CommandId {
    /// A new id, issued now.
    pub fn random() -> CommandId {
        let [high, low] = [0, 1].map(|it| RandomState::new().hash_one(it));
        CommandId { issued_ms: clock_ms(), name: format!("{high:016x}{low:016x}") }
    }
}

impl FromStr for CommandId {
    type Err = Malformed;

    fn from_str(text: &str) -> Result<CommandId, Malformed> {
        let parts = text.split_once('-').filter(|it| (1..=NAME_BYTES_MAX).contains(&it.1.len()));
        let id = parts.and_then(|(ms, name)| {
            Some(CommandId { issued_ms: ms.parse().ok()?, name: name.to_owned() })
        });
        id.ok_or_else(|| {
            Malformed(format!(
                "an id is its time of issue in milliseconds since 1970, a hyphen, and a name of 1 to \
                 {NAME_BYTES_MAX} bytes, such as 1799400000000-order-17"
            ))
        })
    }
}

impl fmt::Display for CommandId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.issued_ms, self.name)
    }
}

/// What [`apply_with`](crate::TypedState::apply_with) learns about its command. It is the same on all
/// members, and in every replay.
#[derive(Clone, Copy, Debug)]
pub struct ApplyContext {
    pub(crate) position: LogPosition,
    pub(crate) time_ms: Option<u64>,
}

impl ApplyContext {
    /// A context for a test that calls `apply_with` itself.
    pub fn new(position: LogPosition, time: SystemTime) -> ApplyContext {
        ApplyContext { position, time_ms: Some(millis_of(time)) }
    }

    /// The command's position in the log.
    pub fn position(self) -> LogPosition {
        self.position
    }

    /// The latest time that a member's clock has shown when it submitted this command or an earlier
    /// one, in whole milliseconds. It never goes back, and stands still between commands. Below
    /// the level of the sessions, and so for the command that raises it, the time is [`UNIX_EPOCH`].
    ///
    /// # Panics
    /// If the state has no [`SESSIONS`](crate::TypedState::SESSIONS).
    pub fn time(self) -> SystemTime {
        let ms = self.time_ms.expect("commands have a time only if the state has `SESSIONS`");
        UNIX_EPOCH + Duration::from_millis(ms)
    }
}

/// This machine's clock, in milliseconds since 1970.
pub(crate) fn clock_ms() -> u64 {
    millis_of(SystemTime::now())
}

fn millis_of(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}
