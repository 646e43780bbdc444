//! Finds out whether a client is an [`Outsider`], by its socket and by the names of this node. What that means for
//! a client with a role is decided in `Entrance`.

use std::sync::Arc;
use std::time::{Duration, Instant};

use carp::ShardMap;
use hyper::header::{HOST, HeaderValue};
use kv_api::text::tokens::mask_tokens;
use kv_client::ServerUrl;
use kv_service::sharding::map_sync::MapFile;

use super::{Outsider, Sender};
use crate::config::Config;
use crate::connection::origin::Host;
use crate::connection::tls::ConnectionSecurity;
use crate::node::{KvNode, RunningRaft};

/// How much of a host a refusal repeats.
const SHOWN_CHARS_MAX: usize = 100;

/// The log names at most one outsider in this time.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The names in the settings of a node.
pub struct OwnNames {
    /// Each with or without a port.
    in_flags: Vec<String>,
    /// It has those in the certificate, which can change.
    security: Arc<ConnectionSecurity>,
}

impl OwnNames {
    /// `None` for a node that has no outsiders.
    pub(crate) fn new(
        config: &Config,
        map_file: Option<&MapFile>,
        security: &Arc<ConnectionSecurity>,
    ) -> Option<OwnNames> {
        let map = map_file.and_then(|it| ShardMap::create_from_json(&it.text).ok());
        let in_flags = [config.flags.host.clone()]
            .into_iter()
            .chain(config.flags.advertise.clone())
            .chain(config.peers.iter().chain(&config.join).map(|it| it.address.clone()))
            .chain(map.iter().flat_map(addresses_in))
            .collect();
        let names = OwnNames { in_flags, security: Arc::clone(security) };
        config.security.relies_on_rights().then_some(names)
    }
}

impl KvNode {
    pub(in crate::node) fn outsider(&self, sender: Sender<'_>) -> Option<Outsider> {
        // Without a `Caller`, the flags trust everybody who can connect.
        let is_remote =
            self.own_names.is_some() && sender.caller.is_some_and(|it| !it.is_on_own_machine);
        self.other_host(sender).or(is_remote.then_some(Outsider::OtherMachine))
    }

    /// For a route that asks for no role. While rights may be on, it shows nothing, or it needs a node's certificate.
    pub fn check_host(&self, sender: Sender<'_>) -> Result<(), Outsider> {
        self.other_host(sender).filter(|_| !self.may_have_rights_on()).map_or(Ok(()), Err)
    }

    /// Some clients retry for ever, and never show why they are refused.
    pub(in crate::node) fn log_outsider(&self, sender: Sender<'_>, why: &Outsider) {
        let mut surroundings = self.surroundings();
        if surroundings.outsider_logged_at.is_none_or(|it| LOG_INTERVAL < it.elapsed()) {
            surroundings.outsider_logged_at = Some(Instant::now());
            let address = sender.caller.map(|it| format!(" at {}", it.address.ip()));
            log::warn!("turned a client{} away. {why}", address.unwrap_or_default());
        }
    }

    fn other_host(&self, Sender { caller, headers, .. }: Sender<'_>) -> Option<Outsider> {
        let (own, is_grpc) = (self.own_names.as_ref()?, caller.is_some_and(|it| it.speaks_grpc));
        // No browser has a node's certificate, or speaks HTTP/2 without TLS.
        if caller.is_some_and(|it| it.has_node_certificate)
            || is_grpc && !self.tls.is_used_by_clients
        {
            return None;
        }
        let is_other = |it: &&HeaderValue| match it.to_str().map_or(Host::Malformed, Host::parse) {
            Host::Harmless => false,
            Host::Public(name) => !self.has_name(own, name),
            // Some clients of gRPC send the list of their endpoints.
            Host::Malformed => !is_grpc,
        };
        let host = String::from_utf8_lossy(headers.get_all(HOST).iter().find(is_other)?.as_bytes());
        Some(Outsider::OtherHost(mask_tokens(&host).chars().take(SHOWN_CHARS_MAX).collect()))
    }

    fn has_name(&self, own: &OwnNames, name: &str) -> bool {
        let is_it = |address: &str| Host::parse(address).is(name);
        let is_in_store = |raft: &RunningRaft| {
            raft.status().core.membership.members().any(|(_, it)| is_it(&it.address))
                || raft
                    .ownership()
                    .is_some_and(|it| addresses_in(it.shard_map()).any(|it| is_it(&it)))
        };
        own.in_flags.iter().any(|it| is_it(it))
            || own.security.is_certified_for(name)
            || self.raft().is_some_and(is_in_store)
    }
}

fn addresses_in(map: &ShardMap) -> impl Iterator<Item = String> {
    let urls = map.members().iter().flat_map(|it| &it.urls);
    urls.filter_map(|url| Some(url.parse::<ServerUrl>().ok()?.authority().to_owned()))
}
