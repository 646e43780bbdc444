//! The body of `/top`.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// This many rows fit into an answer between nodes, also with the longest names.
const ROWS_MAX: usize = 200;

/// The heaviest clients of the last minute.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct TopReport {
    /// At most 200, the heaviest first.
    pub clients: Vec<TopClient>,
    /// The sum of all that is not listed.
    pub others: ClientLoad,
    /// A sentence for each node or cluster whose clients are left out.
    pub missing: Vec<String>,
}

/// A client, with its load on all nodes.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct TopClient {
    /// `user`, `token` for a name in `--auth-file`, or `address` for a client without a name.
    pub kind: String,
    /// The name, or the IP address.
    pub name: String,
    /// What it has asked for.
    pub load: ClientLoad,
}

/// What a client has asked for.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ClientLoad {
    /// Its requests, also the refused ones.
    pub requests: u64,
    /// The size of the bodies that it has sent.
    pub bytes_in: u64,
    /// The size of the bodies that were sent to it.
    pub bytes_out: u64,
    /// Its watches, other streams and waiting requests that are open now.
    pub streams: u64,
    /// The requests that have failed at a limit, for lack of a right, or on an unavailable node.
    pub refusals: u64,
}

impl ClientLoad {
    /// One request, without its bytes.
    pub fn of_request(is_refused: bool) -> ClientLoad {
        ClientLoad { requests: 1, refusals: is_refused.into(), ..ClientLoad::default() }
    }

    /// Adds each number.
    #[inline]
    pub fn include(&mut self, other: ClientLoad) {
        self.requests = self.requests.saturating_add(other.requests);
        self.bytes_in = self.bytes_in.saturating_add(other.bytes_in);
        self.bytes_out = self.bytes_out.saturating_add(other.bytes_out);
        self.streams = self.streams.saturating_add(other.streams);
        self.refusals = self.refusals.saturating_add(other.refusals);
    }

    /// 4 KiB weigh as much as a request, and an open stream as much as one request per second.
    pub fn weight(&self) -> u64 {
        let of_bytes = self.bytes_in.saturating_add(self.bytes_out) / 4096;
        self.requests.saturating_add(of_bytes).saturating_add(self.streams.saturating_mul(60))
    }
}

impl TopReport {
    /// Adds reports up, so that each client has one row.
    pub fn sum(parts: impl IntoIterator<Item = TopReport>) -> TopReport {
        let (mut sum, mut loads) = (TopReport::default(), BTreeMap::<_, ClientLoad>::new());
        for part in parts {
            for TopClient { kind, name, load } in part.clients {
                loads.entry((kind, name)).or_default().include(load);
            }
            sum.others.include(part.others);
            sum.missing.extend(part.missing);
        }
        let rows = loads.into_iter().map(|((kind, name), load)| TopClient { kind, name, load });
        sum.clients.extend(rows);
        sum.clients.sort_by_key(|it| Reverse(it.load.weight()));
        sum.truncate(ROWS_MAX);
        sum
    }

    /// Moves all but the first clients into `others`.
    pub fn truncate(&mut self, count: usize) {
        let rest = self.clients.drain(count.min(self.clients.len())..);
        rest.for_each(|it| self.others.include(it.load));
    }
}
