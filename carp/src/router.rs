//! The client's copy of the shard map, corrected by redirects.
//!
//! A client sends each request to the owner that its copy names, together with the epoch (version)
//! of the copy. A cluster that does not own the key's slot (hash bucket) answers with a redirect
//! ([`Moved`]). The router then changes that one slot, but only if the redirect's slot epoch is
//! higher than the router's. The slot epoch is the number of owners that the slot has had. So two
//! clusters with outdated maps that point at each other cannot send a client in circles. Safety
//! does not depend on the router: each cluster checks that it owns the requested key, so an
//! outdated copy only costs a redirect.
//!
//! The router uses no clock and no socket. The caller fetches the map; [`Router::needs_refresh`]
//! returns whether a server's answer has shown that a newer map exists.

use serde::{Deserialize, Serialize};

use crate::json::ShardMapError;
use crate::shard_map::{ClusterName, Epoch, MEMBERS_MAX, ShardMap, URLS_MAX, is_valid_url};
use crate::slots::Slot;

/// The maximum length of a redirect as JSON, in bytes.
pub const REDIRECT_BYTES_MAX: usize = 8 << 10;

/// A redirect: a cluster that does not own a slot names the owner.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Moved {
    /// The slot of the request.
    pub slot: Slot,
    /// The owner of the slot.
    pub owner: ClusterName,
    /// How many owners the slot has had, this one included.
    pub slot_epoch: u32,
    /// The epoch of the shard map of the cluster that sent the redirect.
    pub epoch: Epoch,
    /// The URLs of the owner's nodes.
    pub urls: Vec<String>,
}

impl Moved {
    /// Reads a redirect. `None` if the text is invalid or longer than [`REDIRECT_BYTES_MAX`].
    ///
    /// ```
    /// let text = br#"{"slot":7,"owner":"two","slot_epoch":2,"epoch":5,"urls":["http://two:1"]}"#;
    /// assert_eq!(carp::Moved::from_json(text).unwrap().owner.as_str(), "two");
    /// ```
    pub fn from_json(text: &[u8]) -> Option<Moved> {
        #[derive(Deserialize)]
        struct RawRedirect {
            slot: Slot,
            owner: String,
            slot_epoch: u32,
            epoch: Epoch,
            urls: Vec<String>,
        }
        if REDIRECT_BYTES_MAX < text.len() {
            return None;
        }
        let RawRedirect { slot, owner, slot_epoch, epoch, urls } =
            serde_json::from_slice(text).ok()?;
        let urls_are_valid = urls.len() <= URLS_MAX && urls.iter().all(|url| is_valid_url(url));
        let owner = ClusterName::new(owner).filter(|_| urls_are_valid)?;
        Some(Moved { slot, owner, slot_epoch, epoch, urls })
    }

    /// Returns the redirect as one line of JSON.
    pub fn to_json(&self) -> String {
        serde_json::to_string(self).expect("strings and numbers always serialize")
    }
}

/// Where to send a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestRoute<'a> {
    /// The key's slot.
    pub slot: Slot,
    /// The cluster that owns the slot, as far as the client knows.
    pub owner: &'a ClusterName,
    /// The URLs of the owner's nodes.
    pub urls: &'a [String],
    /// How many owners the slot has had, this one included.
    pub slot_epoch: u32,
    /// The epoch of the client's copy, which is sent with the request.
    pub epoch: Epoch,
}

/// A copy of the shard map, with the changes learned from redirects since it was fetched.
#[derive(Clone, Debug)]
pub struct Router {
    map: ShardMap,
    /// The owners that `slot_owners` refers to: first the members of the map in their order, then
    /// clusters that are known only from redirects.
    owners: Vec<Owner>,
    /// The owner of each slot, as an index into `owners`.
    slot_owners: Vec<u16>,
    slot_epochs: Vec<u32>,
    /// The largest map epoch that a server has reported since the last fetch of the map.
    newest_server_epoch: Epoch,
}

#[derive(Clone, Debug)]
struct Owner {
    id: ClusterName,
    urls: Vec<String>,
}

impl Router {
    /// A router that starts with this copy of the shard map.
    pub fn new(map: ShardMap) -> Router {
        let owners = map
            .members
            .iter()
            .map(|member| Owner { id: member.id.clone(), urls: member.urls.clone() });
        Router {
            owners: owners.collect(),
            slot_owners: map.slot_owners.clone(),
            slot_epochs: map.slot_epochs.clone(),
            newest_server_epoch: map.epoch,
            map,
        }
    }

    /// Where to send a request for this key.
    #[inline]
    pub fn route(&self, key: &[u8]) -> RequestRoute<'_> {
        let slot = self.map.slot(key);
        let slot_index = usize::from(slot.0);
        let owner = &self.owners[usize::from(self.slot_owners[slot_index])];
        RequestRoute {
            slot,
            owner: &owner.id,
            urls: &owner.urls,
            slot_epoch: self.slot_epochs[slot_index],
            epoch: self.map.epoch,
        }
    }

    /// Corrects the owner of one slot. Returns true if the slot has a new owner now; the caller
    /// should then send the request there. Returns false if the redirect is not newer than the
    /// copy, names an unknown slot, or would add too many owners; the caller should then fetch the
    /// map before trying again.
    pub fn on_redirect(&mut self, moved: &Moved) -> bool {
        self.note_server_epoch(moved.epoch);
        let slot_index = usize::from(moved.slot.0);
        if self
            .slot_epochs
            .get(slot_index)
            .is_none_or(|known_epoch| moved.slot_epoch <= *known_epoch)
        {
            return false;
        }
        let Some(owner_index) = self.find_or_add_owner(&moved.owner, &moved.urls) else {
            return false;
        };
        self.slot_owners[slot_index] = owner_index;
        self.slot_epochs[slot_index] = moved.slot_epoch;
        true
    }

    /// Records the map epoch from a server's answer.
    pub fn note_server_epoch(&mut self, epoch: Epoch) {
        self.newest_server_epoch = self.newest_server_epoch.max(epoch);
    }

    /// Whether a server has reported a newer epoch than the copy has. The caller must also
    /// refresh the copy once it is [`Router::ttl_s`] seconds old.
    pub fn needs_refresh(&self) -> bool {
        self.map.epoch < self.newest_server_epoch
    }

    /// How long to use the copy before asking for a newer one, in seconds.
    pub fn ttl_s(&self) -> u32 {
        self.map.ttl_s
    }

    /// The value of `If-None-Match` for a request for a newer copy: the epoch in quotes.
    pub fn etag(&self) -> String {
        format!("\"{}\"", self.map.epoch)
    }

    /// Replaces the copy with a freshly fetched map, but keeps redirects that are newer than that
    /// map. Returns false if the fetched map equals the copy. An error leaves the copy as it is.
    ///
    /// Every call resets [`Router::needs_refresh`] to false. Otherwise, if a server wrongly
    /// reported an epoch that no map has, the client would keep fetching the map forever.
    pub fn update(&mut self, fetched_map: ShardMap) -> Result<bool, ShardMapError> {
        self.newest_server_epoch = self.map.epoch;
        if !self.map.replace(fetched_map)? {
            return Ok(false);
        }
        let old_router = std::mem::replace(self, Router::new(self.map.clone()));
        for slot in self.map.slot_bits.all_slots() {
            let slot_index = usize::from(slot.0);
            if old_router.slot_epochs[slot_index] <= self.slot_epochs[slot_index] {
                continue;
            }
            let redirect_owner =
                &old_router.owners[usize::from(old_router.slot_owners[slot_index])];
            if let Some(owner_index) =
                self.find_or_add_owner(&redirect_owner.id, &redirect_owner.urls)
            {
                self.slot_owners[slot_index] = owner_index;
                self.slot_epochs[slot_index] = old_router.slot_epochs[slot_index];
            }
        }
        Ok(true)
    }

    /// Records that the answer to a request for a newer copy was "304 Not Modified".
    pub fn on_not_modified(&mut self) {
        self.newest_server_epoch = self.map.epoch;
    }

    /// The copy as it was fetched.
    pub fn shard_map(&self) -> &ShardMap {
        &self.map
    }

    /// Returns the index of cluster `id` in `owners`, adding the cluster if it is new. Members of
    /// the map keep the URLs listed in the map, if it lists any; other owners get the URLs of the
    /// latest redirect. `None` if there are too many owners: the caller must then fetch a newer
    /// map.
    fn find_or_add_owner(&mut self, id: &ClusterName, urls: &[String]) -> Option<u16> {
        let existing_index = self.owners.iter().position(|owner| owner.id == *id);
        let index = match existing_index {
            Some(index) => index,
            None if self.owners.len() < 2 * MEMBERS_MAX => {
                self.owners.push(Owner { id: id.clone(), urls: Vec::new() });
                self.owners.len() - 1
            }
            None => return None,
        };
        let is_only_from_redirect = self.map.members.len() <= index;
        if is_only_from_redirect || self.owners[index].urls.is_empty() {
            self.owners[index].urls = urls.to_vec();
        }
        // The cast is safe: `2 * MEMBERS_MAX` is only 2048.
        Some(index as u16)
    }
}
