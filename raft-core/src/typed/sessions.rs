//! How a [`Typed`] applies commands and loads snapshots if its state has [sessions](crate::session), or
//! meets those of a program that has.

use bytes::Bytes;

use super::memory::{Memory, Recall, Stamp};
use super::{Typed, TypedState};
use crate::session::Sessions;
use crate::state_machine::Malformed;
use crate::types::LogPosition;

pub(super) const NEEDS_NEW_LEVEL: &str = "this cluster has run without sessions at their level: give `SESSIONS` a \
    new level, as \"Commands that apply once\" in docs/embedding.md shows";
const LACKS_SESSIONS: &str = "this cluster has sessions, but this program has none at its level: keep \
    `SESSIONS` as it was";

impl<T: TypedState> Typed<T> {
    pub(super) fn check_level_of_sessions(&self) {
        let can_rise_to = |level| {
            level <= T::CLUSTER_LEVEL_MAX
                && T::cluster_level_command(T::CLUSTER_LEVEL_MAX).is_some()
        };
        if let Some(level) =
            T::SESSIONS.map(|it| it.level).filter(|it| 0 < *it && !can_rise_to(*it))
        {
            self.record_failure(format!(
                "`SESSIONS` begin at level {level}, which needs `CLUSTER_LEVEL_MAX`, `cluster_level` and \
                 `cluster_level_command`"
            ));
        }
    }

    pub(super) fn load(&mut self, snapshot: &[u8]) -> Result<(), Malformed> {
        let (memory, saved) = Memory::load_from(snapshot)?;
        self.state = T::load(saved)?;
        self.memory = match (self.sessions(), memory) {
            (Some(_), None) => return Err(Malformed::new(NEEDS_NEW_LEVEL)),
            (None, Some(memory)) if memory.time_ms != 0 => {
                return Err(Malformed::new(LACKS_SESSIONS));
            }
            (_, memory) => memory.unwrap_or_default(),
        };
        Ok(())
    }

    /// Whether commands need a [`Stamp`].
    #[doc(hidden)]
    pub fn has_sessions(&self) -> bool {
        self.sessions().is_some()
    }

    /// `None` below their level.
    pub(super) fn sessions(&self) -> Option<Sessions<T::Reply>> {
        T::SESSIONS.filter(|it| it.level <= self.state.cluster_level())
    }

    pub(super) fn has_always_had_sessions() -> bool {
        T::SESSIONS.is_some_and(|it| it.level == 0)
    }

    pub(super) fn apply_stamped(
        &mut self,
        at: LogPosition,
        stamp: Stamp,
        command: &[u8],
    ) -> Result<T::Reply, Malformed> {
        let Some(sessions) = self.sessions() else {
            return match stamp.level {
                // A program that has turned them on by mistake. It cannot load this cluster's snapshots.
                0 => Err(Malformed::new(NEEDS_NEW_LEVEL)),
                level if level <= self.state.cluster_level() => {
                    Err(self.record_failure(format!("entry {at}: {LACKS_SESSIONS}")))
                }
                _ if stamp.id.is_some() => Err(Malformed::new("the level has not risen yet")),
                // The command that raises the level brings the first time.
                _ => self.apply_plain(at, command).inspect(|_| {
                    self.memory.time_ms = self.sessions().map_or(0, |_| stamp.time_ms);
                }),
            };
        };
        self.memory.time_ms = self.memory.time_ms.max(stamp.time_ms);
        let Some(id) = &stamp.id else { return self.apply_plain(at, command) };
        match self.memory.recall(id, &stamp) {
            Recall::Replied(reply) if let Some(reply) = reply.strip_prefix(&self.reply_type) => {
                (sessions.decode)(reply).inspect_err(|why| log::error!("{id} is refused: {why}"))
            }
            Recall::Replied(_) | Recall::TooOld => Err(Malformed::new("the id is too old")),
            Recall::New => {
                let reply = self.apply_plain(at, command)?;
                let encoded =
                    (sessions.encode)(&reply).map(|it| [&self.reply_type, &it[..]].concat());
                self.memory.remember(id.clone(), encoded.ok().map(Bytes::from));
                Ok(reply)
            }
        }
    }
}
