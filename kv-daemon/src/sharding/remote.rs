//! Sends requests to other clusters. Any node of the other cluster can answer. A forwarded request
//! that might have been received is never sent again.
//!
//! The request is `POST /carp/ask`, with a body encoded by `kv_service::codec`. The response
//! contains the encoded result. Both bodies begin with the CRC-32 of the rest, 4 bytes
//! little-endian. The header `KV-Forwarded` counts how many times the request was forwarded, and
//! `KV-Time-Left-Ms` is the time that is left until the request's deadline. The response header
//! `KV-Raft-Cluster` has the id of the Raft cluster that answered. Another cluster may have taken the
//! address, so a request has the id of its store in `KV-Store-Id`. One to a member of the map also names
//! that map in `KV-Shard-Map`, and the member in `Carp-Cluster` and `KV-Member-Id`.

#[cfg(test)]
#[path = "../../tests/wire/clusters.rs"]
mod wire;

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use carp::{ClusterName, Member};
use futures_util::{Stream, StreamExt, stream};
use http_body_util::BodyExt;
use hyper::header::{HeaderName, HeaderValue};
use hyper::http::response::Parts;
use hyper::{HeaderMap, Method, StatusCode};
use kv_api::failure::{Failure, Outcome, Reason};
use kv_api::headers::{CLUSTER, EPOCH, FORWARDED, SERVED_BY, SHARD_MAP, STORE_ID, TIME_LEFT};
use kv_api::json::problem::{ProblemJson, WriteOutcome};
use kv_api::store_id::{Sender, StoreId};
use kv_client::ServerUrl;
use kv_client::internal::pool::{ExchangeError, HttpRequest, HttpResponse, Pool};
use kv_client::tls::ClientTls;
use kv_service::call::ForwardResult;
use kv_service::codec::{EncodedMessage, decode_result, encode_request};
use kv_service::request::{Answer, Request};
use kv_service::rights::Principal;
use kv_service::sharding::ShardRequest;
use kv_service::sharding::steps::ClientAccess;
use kv_service::store::shared::SharedStore;
use kv_service::store::store_id::StoreIdOf;
use tokio::sync::Semaphore;
use tokio::time::timeout_at;

use super::read_details::ReadDetails;
use super::{page_ttls, relayed_body};
use crate::connection::user_header;

/// The HTTP path that receives requests from other clusters.
const ASK_PATH: &str = "/carp/ask";

pub static RAFT_CLUSTER_HEADER: HeaderName = HeaderName::from_static("kv-raft-cluster");

/// The level of the cluster that answers.
pub static LEVEL_HEADER: HeaderName = HeaderName::from_static("kv-cluster-level");

/// Whom the node that answers serves: one of [`ACCESS_NAMES`].
static ACCESS_HEADER: HeaderName = HeaderName::from_static("kv-client-access");
const ACCESS_NAMES: [(ClientAccess, &str); 3] = [
    (ClientAccess::Tokens, "tokens"),
    (ClientAccess::Open, "open"),
    (ClientAccess::OpenByChoice, "open-by-choice"),
];

/// 1 if the node that answers encrypts its data, otherwise 0.
pub static ENCRYPTS_HEADER: HeaderName = HeaderName::from_static("kv-encrypts");

/// Present if the rights of the cluster that answers are on.
pub static RIGHTS_HEADER: HeaderName = HeaderName::from_static("kv-rights");

/// In an answer: the cluster has quotas for prefixes, and no map yet.
pub static QUOTAS_HEADER: HeaderName = HeaderName::from_static("kv-own-quotas");

/// In an answer: the cluster has ever had a key or a slot.
pub static HISTORY_HEADER: HeaderName = HeaderName::from_static("kv-has-history");

/// In a refusal: the cluster is not the member whose name it has.
pub static NOT_MEMBER_HEADER: HeaderName = HeaderName::from_static("kv-not-the-member");

/// In a request: the id of the Raft cluster that the sender's map has for the member, in decimal.
pub static MEMBER_ID_HEADER: HeaderName = HeaderName::from_static("kv-member-id");

/// In a request for a report: the name of the sender, and then its URLs, separated by spaces.
static CALLER_HEADER: HeaderName = HeaderName::from_static("kv-caller");

/// In a report: for how many more milliseconds the node vouches for all clusters.
pub static VOUCHES_HEADER: HeaderName = HeaderName::from_static("kv-vouches");

/// Present in a report if the node does not lead, and so cannot vouch.
pub static FOLLOWS_HEADER: HeaderName = HeaderName::from_static("kv-follows");

/// In a request with `cluster=`: a node has chosen that cluster as the owner, and its client wants the whole range.
pub static FOR_OWNER: HeaderName = HeaderName::from_static("kv-for-owner");

/// The kind of problem with which a cluster refuses a sender of another store.
pub const NOT_IN_MAP: &str = "not-in-map";

/// In the answer to a write: the cluster to which its revision belongs.
pub static WRITTEN_IN: HeaderName = HeaderName::from_static("kv-written-in");

/// The result of a request to another cluster.
#[derive(Debug)]
pub struct RemoteAnswer {
    pub result: ForwardResult,
    /// The epoch (version number) of that cluster's shard map, if the cluster answered and has a
    /// map.
    pub epoch: Option<u64>,
    /// The id of that Raft cluster, if it answered.
    pub raft_cluster: Option<u64>,
    pub level: Option<u64>,
    pub store_id: Option<StoreId>,
    pub access: Option<ClientAccess>,
    pub encrypts: Option<bool>,
    pub has_rights: bool,
    pub has_own_quotas: bool,
    pub has_history: bool,
    pub vouches_for: Duration,
    pub is_from_follower: bool,
    /// Whether a cluster of another store has answered at one of the URLs.
    pub has_met_stranger: bool,
    /// Whether one that is not the member has.
    pub has_met_non_member: bool,
    pub details: ReadDetails,
    /// See [`RemoteClusters::forward_with_ttls`].
    pub ttls: Option<Vec<Option<u64>>>,
    pub written_in: Option<ClusterName>,
}

impl RemoteAnswer {
    fn without_response(result: ForwardResult) -> RemoteAnswer {
        RemoteAnswer {
            result,
            epoch: None,
            raft_cluster: None,
            level: None,
            store_id: None,
            access: None,
            encrypts: None,
            has_rights: false,
            has_own_quotas: false,
            has_history: false,
            vouches_for: Duration::ZERO,
            is_from_follower: false,
            has_met_stranger: false,
            has_met_non_member: false,
            details: ReadDetails::default(),
            ttls: None,
            written_in: None,
        }
    }

    fn of(mut reply: HttpResponse) -> RemoteAnswer {
        let access =
            ACCESS_NAMES.iter().find(|(_, name)| reply.header(&ACCESS_HEADER) == Some(name));
        RemoteAnswer {
            epoch: reply.numeric_header(&EPOCH),
            raft_cluster: reply.numeric_header(&RAFT_CLUSTER_HEADER),
            level: reply.numeric_header(&LEVEL_HEADER),
            store_id: reply.header(&STORE_ID).and_then(StoreId::parse),
            access: access.map(|(access, _)| *access),
            encrypts: reply.numeric_header(&ENCRYPTS_HEADER).map(|it| it != 0),
            has_rights: reply.headers.contains_key(&RIGHTS_HEADER),
            has_own_quotas: reply.headers.contains_key(&QUOTAS_HEADER),
            has_history: reply.headers.contains_key(&HISTORY_HEADER),
            has_met_non_member: reply.headers.contains_key(&NOT_MEMBER_HEADER),
            vouches_for: Duration::from_millis(reply.numeric_header(&VOUCHES_HEADER).unwrap_or(0)),
            is_from_follower: reply.headers.contains_key(&FOLLOWS_HEADER),
            has_met_stranger: reply.status == StatusCode::SERVICE_UNAVAILABLE
                && kv_client::problem_from_response(&reply).kind == NOT_IN_MAP,
            details: ReadDetails::of(&reply),
            ttls: page_ttls::take(&mut reply),
            written_in: reply.header(&WRITTEN_IN).and_then(ClusterName::new),
            result: decode_reply(reply),
        }
    }
}

/// Whether another node of the same cluster may do better.
fn may_be_cut_off(result: &Result<Answer, Failure>) -> bool {
    use Reason::{Deadline, Forming, LeaderLost, NoLeader, Restoring, ShuttingDown, TooStale};
    result.as_ref().is_err_and(|it| {
        matches!(
            it.reason,
            NoLeader | LeaderLost | TooStale { .. } | Deadline | ShuttingDown | Forming | Restoring
        )
    })
}

pub fn add_store_id(headers: &mut HeaderMap, id: Option<StoreId>) {
    let value = id.and_then(|id| HeaderValue::try_from(id.to_string()).ok());
    headers.extend(value.map(|it| (STORE_ID.clone(), it)));
}

pub fn add_access(headers: &mut HeaderMap, access: ClientAccess) {
    let name = ACCESS_NAMES.iter().find(|(it, _)| *it == access);
    headers.extend(name.map(|(_, it)| (ACCESS_HEADER.clone(), HeaderValue::from_static(it))));
}

/// The member that asks for a report, by its own map.
pub fn caller_in(headers: &HeaderMap) -> Option<Member> {
    let mut words = headers.get(&CALLER_HEADER)?.to_str().ok()?.split(' ');
    let caller = Member::new(ClusterName::new(words.next()?)?, words.map(str::to_owned).collect());
    caller.validate().is_ok().then_some(caller)
}

pub struct RemoteClusters {
    pool: Arc<Pool>,
    /// Limits the requests in progress, because each needs a file descriptor.
    permits: Arc<Semaphore>,
    /// For each cluster, the index of the URL to try first. It points to the URL that answered
    /// last, and moves on to the next URL after a failure.
    preferred_url_indexes: Arc<Mutex<BTreeMap<ClusterName, usize>>>,
    /// The store of this node, once that runs.
    store: Arc<OnceLock<SharedStore>>,
}

/// What [`RemoteClusters::relay`] needs to know about a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RelayKind {
    Watch,
    /// A request for a range of keys, or an undo.
    Range,
    Other,
}

impl RemoteClusters {
    /// `tls` holds the certificates for connections between nodes; it is `None` without TLS. All
    /// clusters share one certificate authority.
    pub fn new(tls: Option<Arc<ClientTls>>, requests_max: usize) -> RemoteClusters {
        let permits = Arc::new(Semaphore::new(requests_max));
        RemoteClusters {
            pool: Arc::new(Pool::new(tls, None)),
            permits,
            preferred_url_indexes: Arc::default(),
            store: Arc::default(),
        }
    }

    /// The same connections and limits, for requests that prefer other nodes.
    pub fn with_own_preferences(&self) -> RemoteClusters {
        RemoteClusters {
            pool: Arc::clone(&self.pool),
            permits: Arc::clone(&self.permits),
            preferred_url_indexes: Arc::default(),
            store: Arc::clone(&self.store),
        }
    }

    /// The same connections and limits, for requests that come from no store, and name each of their users.
    pub fn without_store(&self) -> RemoteClusters {
        RemoteClusters { store: Arc::new(SharedStore::new().into()), ..self.with_own_preferences() }
    }

    pub fn set_store(&self, store: SharedStore) {
        let _ = self.store.set(store);
    }

    /// Says which store a request to `cluster` comes from.
    fn add_sender(&self, headers: &mut HeaderMap, cluster: &ClusterName) {
        let Some(store) = self.store.get() else { return };
        let ownership = store.ownership();
        let map =
            ownership.as_ref().map(|it| it.shard_map()).filter(|it| it.member(cluster).is_some());
        let sender =
            Sender { map_name: map.map(|it| it.name()), store_id: StoreId::of(store) }.text();
        for (header, text) in
            [(&SHARD_MAP, &*sender), (&CLUSTER, map.map_or("", |_| cluster.as_str()))]
        {
            if !text.is_empty() {
                headers
                    .insert(header, HeaderValue::from_str(text).expect("names are visible ASCII"));
            }
        }
        let id = map.and_then(|it| it.cluster_id(cluster));
        headers.extend(id.map(|it| (MEMBER_ID_HEADER.clone(), it.into())));
    }

    /// Lets a cluster that has taken the address of a member find the rest of the store.
    fn caller(&self) -> Option<HeaderValue> {
        let own = self.store.get()?.ownership()?;
        let Member { id, urls, .. } = own.shard_map().member(own.cluster())?;
        HeaderValue::try_from(format!("{id} {}", urls.join(" "))).ok()
    }

    /// Forwards a request of `user` to a node of `cluster`. That node is told to answer by `deadline`, and
    /// this function waits for the answer until `give_up_at`. `hops` is the number of times that
    /// the request has been forwarded, including this time.
    pub async fn forward(
        &self,
        cluster: &ClusterName,
        urls: &[String],
        (user, request): (&Principal, &Request),
        deadline: Instant,
        give_up_at: Instant,
        hops: u8,
    ) -> RemoteAnswer {
        self.send(cluster, urls, self.call_for((user, request), deadline, hops), give_up_at).await
    }

    /// Forwards a list, and asks for the times to live of its page.
    pub async fn forward_with_ttls(
        &self,
        member: &Member,
        request: (&Principal, &Request),
        deadline: Instant,
        hops: u8,
    ) -> RemoteAnswer {
        let mut call = self.call_for(request, deadline, hops);
        page_ttls::ask(&mut call.headers);
        self.send(&member.id, &member.urls, call, deadline).await
    }

    fn call_for(
        &self,
        (user, request): (&Principal, &Request),
        deadline: Instant,
        hops: u8,
    ) -> HttpRequest {
        let mut call = HttpRequest::new(Method::POST, ASK_PATH);
        if matches!(request, Request::Shard(it) if matches!(**it, ShardRequest::Report { .. })) {
            call.headers.extend(self.caller().map(|it| (CALLER_HEADER.clone(), it)));
        }
        let request =
            self.store.get().map_or_else(|| request.into(), |it| user.enclose(request, it));
        call.body = add_checksum(&encode_request(request));
        call.headers.insert(&FORWARDED, HeaderValue::from(u16::from(hops)));
        let time_left_ms = deadline.saturating_duration_since(Instant::now()).as_millis();
        let time_left_ms = u64::try_from(time_left_ms).unwrap_or(u64::MAX);
        call.headers.insert(&TIME_LEFT, HeaderValue::from(time_left_ms));
        call
    }

    async fn send(
        &self,
        cluster: &ClusterName,
        urls: &[String],
        mut call: HttpRequest,
        give_up_at: Instant,
    ) -> RemoteAnswer {
        self.add_sender(&mut call.headers, cluster);
        let mut unsent = RemoteAnswer::without_response(ForwardResult::NothingSent);
        for (position, url) in self.urls_in_order(cluster, urls) {
            let answer = match self.exchange(&url, &call, give_up_at).await {
                Ok(reply) => RemoteAnswer::of(reply),
                Err(ExchangeError::NothingSent(why)) => {
                    log::debug!("{cluster} at {url}: {why}");
                    RemoteAnswer::without_response(ForwardResult::NothingSent)
                }
                Err(ExchangeError::MaybeSent(why)) => {
                    log::debug!("{cluster} at {url}: {why}");
                    RemoteAnswer::without_response(ForwardResult::Unanswered)
                }
            };
            unsent.raft_cluster = answer.raft_cluster.or(unsent.raft_cluster);
            unsent.has_met_stranger |= answer.has_met_stranger;
            unsent.has_met_non_member |= answer.has_met_non_member;
            match answer.result {
                // No time is left to try the other URLs, perhaps because this host drops packets.
                // Let the next request start at the next URL, so that it does not get stuck here.
                ForwardResult::NothingSent if give_up_at <= Instant::now() => {
                    self.prefer_url(cluster, position + 1);
                }
                ForwardResult::NothingSent => continue,
                ForwardResult::Answered(Err(Failure {
                    reason: Reason::Removed { .. }, ..
                })) if 1 < urls.len() => {
                    continue;
                }
                ForwardResult::Answered(ref result) => {
                    self.prefer_url(cluster, position + usize::from(may_be_cut_off(result)));
                }
                ForwardResult::Unanswered => self.prefer_url(cluster, position + 1),
            }
            return answer;
        }
        unsent
    }

    /// Sends `call` to the nodes of `cluster`, one after the other, until one answers. The call
    /// must be one that can safely be sent more than once. `None` if no node answers.
    pub async fn send_to_any_node(
        &self,
        cluster: &ClusterName,
        urls: &[String],
        (user, call): (&Principal, &HttpRequest),
        timeout: Duration,
    ) -> Option<HttpResponse> {
        let mut call = call.clone();
        user_header::add(&mut call.headers, user);
        self.add_sender(&mut call.headers, cluster);
        for (position, url) in self.urls_in_order(cluster, urls) {
            if let Ok(reply) = self.exchange(&url, &call, Instant::now() + timeout).await
                && !reply.status.is_server_error()
            {
                self.prefer_url(cluster, position);
                return Some(reply);
            }
        }
        None
    }

    /// Like [`send_to_any_node`](Self::send_to_any_node), for a response of any length. If all nodes
    /// fail, the last error that one has reported is returned, unless another may have made a change.
    pub async fn relay(
        &self,
        member: &Member,
        (user, mut call): (&Principal, HttpRequest),
        kind: RelayKind,
        deadline: Instant,
    ) -> Result<(Parts, impl Stream<Item = io::Result<Bytes>> + use<>), Outcome> {
        let time_left = deadline.saturating_duration_since(Instant::now());
        let permit = Arc::clone(&self.permits).acquire_owned();
        let permit = timeout_at(deadline.into(), permit).await.map_err(|_| Outcome::NotApplied)?;
        let mut outcome = Outcome::NotApplied;
        user_header::add(&mut call.headers, user);
        self.add_sender(&mut call.headers, &member.id);
        let (urls, mut last) = (self.urls_in_order(&member.id, &member.urls), None);
        for (tried_count, (position, url)) in urls.iter().enumerate() {
            // A host that drops packets leaves time for the others.
            let (now, untried_count) = (Instant::now(), (urls.len() - tried_count) as u32);
            let until = now + deadline.saturating_duration_since(now) / untried_count;
            if !call.method.is_safe()
                && let Some(refusal) = last.take()
                && !was_not_applied(refusal, until).await
            {
                outcome = Outcome::Unknown;
            }
            // A second undo, or delete of a range, would also take the writes that have followed the first.
            if outcome == Outcome::Unknown && kind == RelayKind::Range && !call.method.is_safe() {
                self.prefer_url(&member.id, *position);
                break;
            }
            let response = self.pool.open_response_stream(url, &call, until).await;
            let response = match response {
                // Without that header, a proxy has answered.
                Ok(response) if response.headers().contains_key(&SERVED_BY) => response,
                Err(ExchangeError::NothingSent(_)) => continue,
                _ => {
                    outcome = Outcome::Unknown;
                    continue;
                }
            };
            if !last.insert(response).status().is_server_error() {
                self.prefer_url(&member.id, *position);
                break;
            }
        }
        let is_unchanged = call.method.is_safe() || outcome == Outcome::NotApplied;
        let (head, body) =
            last.filter(|it| is_unchanged || it.status().is_success()).ok_or(outcome)?.into_parts();
        // A watch counts as a connection of its client, and must not keep requests waiting.
        let permit = (kind != RelayKind::Watch).then_some(permit);
        // Until the body has arrived whole, the next request goes to another node.
        let (preferred, id) = (Arc::clone(&self.preferred_url_indexes), member.id.clone());
        let position = lock(&preferred).get(&id).copied().filter(|_| head.status.is_success());
        self.prefer_next_node(&id);
        let end = stream::once(async move {
            lock(&preferred).extend(position.map(|it| (id, it)));
            drop(permit);
            Ok(Bytes::new())
        });
        Ok((head, relayed_body::chunks(body, member.id.clone(), time_left).chain(end)))
    }

    /// Leaves the node that has given this result, unless [`forward`](Self::forward) has done so.
    pub fn leave_node(&self, cluster: &ClusterName, result: &Result<Answer, Failure>) {
        if !may_be_cut_off(result) {
            self.prefer_next_node(cluster);
        }
    }

    /// Makes the next request to `cluster` go to another of its nodes.
    pub fn prefer_next_node(&self, cluster: &ClusterName) {
        let mut preferred = lock(&self.preferred_url_indexes);
        *preferred.entry(cluster.clone()).or_default() += 1;
    }

    async fn exchange(
        &self,
        url: &ServerUrl,
        call: &HttpRequest,
        deadline: Instant,
    ) -> Result<HttpResponse, ExchangeError> {
        let Ok(_permit) = timeout_at(deadline.into(), self.permits.acquire()).await else {
            return Err(ExchangeError::NothingSent("too many requests to other clusters".into()));
        };
        self.pool.exchange(url, call, deadline).await
    }

    /// The URLs with their positions, beginning with the preferred one. URLs that are not valid are
    /// left out, since the shard map can contain any text.
    fn urls_in_order(&self, cluster: &ClusterName, urls: &[String]) -> Vec<(usize, ServerUrl)> {
        let preferred = lock(&self.preferred_url_indexes);
        let first = preferred.get(cluster).copied().unwrap_or(0);
        let positions = (0..urls.len()).map(|offset| (first + offset) % urls.len());
        positions.filter_map(|position| Some((position, urls[position].parse().ok()?))).collect()
    }

    /// Makes the URL at `position` the first to try for `cluster` from now on.
    fn prefer_url(&self, cluster: &ClusterName, position: usize) {
        let mut preferred = lock(&self.preferred_url_indexes);
        if preferred.get(cluster) != Some(&position) {
            preferred.insert(cluster.clone(), position);
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The result of the request, from the response to `POST /carp/ask`.
fn decode_reply(reply: HttpResponse) -> ForwardResult {
    if reply.status == StatusCode::OK {
        let result = remove_checksum(reply.body).and_then(|body| decode_result(&body).ok());
        return result.map_or(ForwardResult::Unanswered, ForwardResult::Answered);
    }
    // The meaning of any other status depends on who sent it. A node sets the header
    // `KV-Served-By`, and sends such a status only before it starts to work on the request. The
    // request then counts as not sent. A proxy does not set the header, and might have passed the
    // request on before it failed. The outcome is then unknown.
    match reply.header(&SERVED_BY) {
        Some(_) => ForwardResult::NothingSent,
        None => ForwardResult::Unanswered,
    }
}

/// An encoded request or result as the body of an HTTP message, with its checksum in front.
pub fn add_checksum(encoded: &EncodedMessage) -> Bytes {
    let mut crc = crc32fast::Hasher::new();
    crc.update(&encoded.head);
    crc.update(&encoded.values);
    let mut body = BytesMut::with_capacity(4 + encoded.len());
    body.put_u32_le(crc.finalize());
    body.put_slice(&encoded.head);
    body.put_slice(&encoded.values);
    body.freeze()
}

/// Removes the checksum that [`add_checksum`] has added. Returns `None` if the checksum does not
/// match the body.
pub fn remove_checksum(mut body: Bytes) -> Option<Bytes> {
    if body.len() < 4 {
        return None;
    }
    let stored_checksum = body.get_u32_le();
    (crc32fast::hash(&body) == stored_checksum).then_some(body)
}

async fn was_not_applied(
    refusal: hyper::Response<hyper::body::Incoming>,
    deadline: Instant,
) -> bool {
    let body = http_body_util::Limited::new(refusal.into_body(), 64 << 10).collect();
    let Ok(Ok(body)) = timeout_at(deadline.into(), body).await else { return false };
    ProblemJson::parse(&body.to_bytes()).outcome == Some(WriteOutcome::NotApplied)
}

#[cfg(test)]
mod tests {
    use super::*;
    use kv_api::failure::Outcome;
    use kv_service::codec::decode_request;
    use kv_service::request::Condition;

    fn reply(status: StatusCode, body: Bytes, is_from_node: bool) -> HttpResponse {
        let mut headers = HeaderMap::new();
        if is_from_node {
            headers.insert(&SERVED_BY, HeaderValue::from_static("node1"));
        }
        HttpResponse { status, headers, body }
    }

    #[tokio::test]
    async fn a_request_beyond_the_limit_opens_no_connection() {
        let silent_listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let url: ServerUrl = silent_listener.local_addr().unwrap().to_string().parse().unwrap();
        let (remote, call) = (RemoteClusters::new(None, 1), HttpRequest::get("/"));
        let send_with_timeout_ms =
            |ms| remote.exchange(&url, &call, Instant::now() + Duration::from_millis(ms));
        let second = tokio::select! {
            biased;
            first = send_with_timeout_ms(600_000) => panic!("{first:?}"),
            second = send_with_timeout_ms(100) => second.unwrap_err(),
        };
        assert!(matches!(second, ExchangeError::NothingSent(why) if why.contains("too many")));
    }

    /// Regression: a cluster looked dead as long as its first host did not accept connections.
    #[tokio::test]
    async fn after_a_host_has_timed_out_the_next_one_is_asked_first() {
        // With a limit of 0 concurrent requests, a request times out before anything is sent.
        let (remote, cluster) = (RemoteClusters::new(None, 0), ClusterName::new("b").unwrap());
        let urls = ["http://127.0.0.1:1", "http://127.0.0.1:2"].map(str::to_owned);
        let (request, now) = (Request::Compact { revision: 1 }, Instant::now());
        remote.forward(&cluster, &urls, (&Principal::Trusted, &request), now, now, 1).await;
        assert_eq!(remote.urls_in_order(&cluster, &urls)[0].0, 1);
    }

    #[tokio::test]
    async fn a_node_that_is_cut_off_from_its_cluster_is_left_once() {
        use std::io::{Read, Write};

        for (reason, preferred_position) in [(Reason::NoLeader, 1), (Reason::Quota, 0)] {
            let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
            let urls = vec![format!("http://{}", listener.local_addr().unwrap()); 2];
            let result = Err(Failure::from(reason));
            let body = add_checksum(&kv_service::codec::encode_result(&result));
            let server = std::thread::spawn(move || {
                let (mut socket, _) = listener.accept().unwrap();
                assert!(0 < socket.read(&mut [0; 1024]).unwrap());
                let head = format!(
                    "HTTP/1.1 200 OK\r\nkv-served-by: b1\r\ncontent-length: {}\r\n\r\n",
                    body.len()
                );
                socket.write_all(&[head.as_bytes(), &body].concat()).unwrap();
                socket
            });
            let (remote, cluster) = (RemoteClusters::new(None, 1), ClusterName::new("b").unwrap());
            let (request, deadline) =
                (Request::Compact { revision: 1 }, Instant::now() + Duration::from_secs(600));
            remote
                .forward(&cluster, &urls, (&Principal::Trusted, &request), deadline, deadline, 1)
                .await;
            assert_eq!(remote.urls_in_order(&cluster, &urls)[0].0, preferred_position);
            remote.leave_node(&cluster, &result);
            assert_eq!(remote.urls_in_order(&cluster, &urls)[0].0, 1);
            server.join().unwrap();
        }
    }

    #[tokio::test]
    async fn a_relay_stays_with_a_node_only_if_its_answer_arrives_whole() {
        use futures_util::TryStreamExt;
        use std::io::{Read, Write};

        for (body, preferred_position) in [("whole", 0), ("cut", 1)] {
            let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
            let urls = vec![format!("http://{}", listener.local_addr().unwrap()); 2];
            let server = std::thread::spawn(move || {
                let (mut socket, _) = listener.accept().unwrap();
                assert!(0 < socket.read(&mut [0; 1024]).unwrap());
                let head = "HTTP/1.1 200 OK\r\nkv-served-by: b1\r\ncontent-length: 5\r\n\r\n";
                socket.write_all(format!("{head}{body}").as_bytes()).unwrap();
            });
            let member = Member::new(ClusterName::new("b").unwrap(), urls);
            let (remote, deadline) =
                (RemoteClusters::new(None, 1), Instant::now() + Duration::from_secs(600));
            let (_, chunks) = remote
                .relay(
                    &member,
                    (&Principal::Trusted, HttpRequest::get("/")),
                    RelayKind::Other,
                    deadline,
                )
                .await
                .unwrap();
            assert_eq!(chunks.try_collect::<Vec<_>>().await.is_ok(), body == "whole");
            assert_eq!(remote.urls_in_order(&member.id, &member.urls)[0].0, preferred_position);
            server.join().unwrap();
        }
    }

    #[test]
    fn a_changed_byte_is_detected() {
        let request = Request::Put {
            key: Bytes::from_static(b"k"),
            value: Bytes::from_static(b"value"),
            condition: Condition::default(),
        };
        let body = add_checksum(&encode_request(&request));
        assert_eq!(decode_request(&remove_checksum(body.clone()).unwrap()), Ok(request.into()));
        for offset in 0..body.len() {
            let mut changed = body.to_vec();
            changed[offset] ^= 4;
            assert_eq!(remove_checksum(changed.into()), None, "byte {offset}");
        }
        assert_eq!(remove_checksum(Bytes::from_static(b"abc")), None);
    }

    #[test]
    fn an_http_error_means_nothing_was_sent_only_if_it_is_from_a_node_and_not_a_proxy() {
        let bad_gateway_result =
            |is_from_node| decode_reply(reply(StatusCode::BAD_GATEWAY, Bytes::new(), is_from_node));
        assert_eq!(bad_gateway_result(true), ForwardResult::NothingSent);
        assert_eq!(bad_gateway_result(false), ForwardResult::Unanswered);
        assert_eq!(
            decode_reply(reply(StatusCode::OK, Bytes::new(), true)),
            ForwardResult::Unanswered
        );
        let failure = Failure { reason: Reason::Busy, outcome: Some(Outcome::NotApplied) };
        let result = kv_service::codec::encode_result(&Err(failure.clone()));
        let answer = decode_reply(reply(StatusCode::OK, add_checksum(&result), true));
        assert_eq!(answer, ForwardResult::Answered(Err(failure)));
    }
}
