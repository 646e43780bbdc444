//! Which servers have failed lately, and so which server a request asks next. No IO, no clock.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use kv_api::url::ServerUrl;

/// A client remembers at most this many servers.
pub(super) const SERVERS_MAX: usize = 1 << 16;

/// A server is not probed if it has answered, or was probed, within this time.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);

/// How an attempt has failed, ordered by what another attempt may cost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Failure {
    Refused,
    Silent,
}

#[derive(Debug, Default)]
pub(super) struct Health {
    servers: HashMap<ServerUrl, ServerHealth>,
}

#[derive(Debug, Default)]
pub(super) struct ServerHealth {
    /// The last failure, until the server has served a request again.
    pub failure: Option<(Failure, Instant)>,
    /// When a probe last got no answer.
    pub probe_failed_at: Option<Instant>,
    next_probe_at: Option<Instant>,
}

/// The attempts of one request, in rounds that ask each server once.
#[derive(Debug, Default)]
pub(super) struct Round {
    asked: Vec<ServerUrl>,
    /// How many servers the first attempt passes over.
    skip_count: usize,
}

impl Health {
    pub fn of(&mut self, server: &ServerUrl) -> &mut ServerHealth {
        if SERVERS_MAX <= self.servers.len() {
            self.servers.clear();
        }
        self.servers.entry(server.clone()).or_default()
    }

    fn failure(&self, server: &ServerUrl) -> Option<(Failure, Instant)> {
        self.servers.get(server)?.failure
    }
}

impl ServerHealth {
    /// Any answer shows that the server is not silent, but not that it can serve keys.
    pub fn on_answer(&mut self, now: Instant) {
        self.failure = self.failure.map(|(_, at)| (Failure::Refused, at));
        self.next_probe_at = Some(now + PROBE_INTERVAL);
    }

    pub fn on_failure(&mut self, failure: Failure, now: Instant) {
        self.failure = Some((self.failure.map_or(failure, |(old, _)| old.max(failure)), now));
    }

    /// Whether the caller is the one to probe the server now.
    pub fn claim_probe(&mut self, now: Instant) -> bool {
        let is_due = self.next_probe_at.is_none_or(|at| at <= now);
        if is_due {
            self.next_probe_at = Some(now + PROBE_INTERVAL);
        }
        is_due
    }
}

impl Round {
    pub fn skipping(skip_count: usize) -> Round {
        Round { asked: Vec::new(), skip_count }
    }

    /// The first of `servers` that has not failed, or else the one with the mildest and oldest
    /// failure. `servers` is not empty, and may differ from call to call.
    pub fn next(&mut self, servers: &[ServerUrl], health: &Health) -> ServerUrl {
        loop {
            if self.is_complete(servers) {
                self.asked.clear();
            }
            let unasked = servers.iter().filter(|it| !self.asked.contains(it));
            let server = unasked.min_by_key(|it| health.failure(it)).expect("there is a server");
            self.asked.push(server.clone());
            if self.skip_count == 0 {
                return server.clone();
            }
            self.skip_count -= 1;
        }
    }

    pub fn is_complete(&self, servers: &[ServerUrl]) -> bool {
        servers.iter().all(|it| self.asked.contains(it))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_round_asks_every_server_and_the_silent_ones_last() {
        let (servers, mut health) = ([1, 2, 3, 4].map(ServerUrl::local), Health::default());
        health.of(&servers[0]).on_failure(Failure::Silent, Instant::now());
        health.of(&servers[1]).on_failure(Failure::Refused, Instant::now());
        for (mut round, ports) in
            [(Round::default(), [3, 4, 2, 1, 3]), (Round::skipping(5), [4, 2, 1, 3, 4])]
        {
            assert_eq!(ports.map(|_| round.next(&servers, &health)), ports.map(ServerUrl::local));
        }
    }
}
