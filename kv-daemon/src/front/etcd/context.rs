//! Each handler of a call to etcd's API gets a [`Context`]. The context holds the caller, the node,
//! and a `ConnectionAllowance`: the connection's limits on memory and slow work.

use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use kv_api::failure::Failure;
use kv_api::headers::{FORWARDED, IDEMPOTENCY_KEY};
use kv_api::json::top::ClientLoad;
use kv_api::key_range::KeyRange;
use kv_api::keys::ReadLevel;
use kv_api::text::tokens::LOGIN_PREFIX;
use kv_api::transaction::routing_key;
use kv_proto::ResponseHeader;
use kv_proto::encoding::Encoding;
use kv_proto::status::{Code, Status};
use kv_service::call::readiness::Purpose;
use kv_service::reference::Records;
use kv_service::request::{Answer, Request};
use kv_service::rights::{Principal, Proof};
use kv_service::sharding::scatter::several_clusters;
use kv_service::store::Store;
use warp::http::header::AUTHORIZATION;
use warp::http::{HeaderMap, HeaderName, HeaderValue};

use super::errors::{
    several_clusters_error, status_from_denial, status_from_failure, status_from_reason,
};
use super::methods::Method;
use super::{leases, retries};
use crate::connection::allowance::{ConnectionAllowance, Reservation};
use crate::connection::tls::Caller;
use crate::front::large_values::{Form, LargeValues};
use crate::front::shared::Shared;
use crate::lifecycle::Stage;
use crate::node::access::client::Client;
use crate::node::access::{Denied, Exemption, Modes, Outsider, Role, Sender};
use crate::node::admin::{Admin, Arrival};
use crate::node::{KvNode, RequestOrigin, RunningRaft};
use crate::telemetry::load::Source;

/// How long a request may take, as in etcd. A client that wants a shorter timeout has to cancel the
/// call itself.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(7);

/// A call with the `hasleader` header ends after this time without a leader, as in etcd.
const NO_LEADER_TIMEOUT: Duration = Duration::from_secs(3);

static TOKEN_HEADER: HeaderName = HeaderName::from_static("token");
static HAS_LEADER_HEADER: HeaderName = HeaderName::from_static("hasleader");
static HAS_LEADER_JSON_HEADER: HeaderName = HeaderName::from_static("grpc-metadata-hasleader");
static SCATTER_HEADER: HeaderName = HeaderName::from_static("scatter");
static SCATTER_JSON_HEADER: HeaderName = HeaderName::from_static("grpc-metadata-scatter");
static LEASE_KEY_HEADER: HeaderName = HeaderName::from_static("lease-key");
static LEASE_KEY_JSON_HEADER: HeaderName = HeaderName::from_static("grpc-metadata-lease-key");

/// What all calls of one connection share.
pub struct Connection {
    pub shared: Arc<Shared>,
    caller: Caller,
    /// For each user, those of [`Context::allowance`] and [`Context::upload_allowance`].
    allowances: Mutex<Vec<[Arc<ConnectionAllowance>; 2]>>,
    /// Separate limits for the methods that need no token, and for clients that were not let in.
    login_allowance: Arc<ConnectionAllowance>,
}

impl Connection {
    pub fn new(shared: Arc<Shared>, caller: Caller) -> Connection {
        let budget = &shared.unauthenticated_budget;
        let login_allowance = ConnectionAllowance::new(budget, budget, &Principal::Anonymous);
        Connection { shared, caller, allowances: Mutex::default(), login_allowance }
    }

    fn allowances_of(&self, user: &Principal) -> [Arc<ConnectionAllowance>; 2] {
        let user = if user.name().is_some() { user } else { &Principal::Anonymous };
        let mut all = self.allowances.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(known) = all.iter().find(|[it, _]| it.is_of(user)) {
            return known.clone();
        }
        all.retain(|pair| pair.iter().any(|it| 1 < Arc::strong_count(it)));
        let Shared { call_budget, response_budget, body_budget, .. } = &*self.shared;
        let new = [response_budget, body_budget]
            .map(|it| ConnectionAllowance::new(call_budget, it, user));
        all.push(new.clone());
        new
    }
}

#[derive(Clone)]
pub struct Context {
    pub shared: Arc<Shared>,
    pub method: &'static Method,
    pub encoding: Encoding,
    pub allowance: Arc<ConnectionAllowance>,
    /// Separate limits for requests that are being received, so that half-sent requests cannot use
    /// up the memory for the responses to other clients.
    pub upload_allowance: Arc<ConnectionAllowance>,
    /// The token, as the client has sent it.
    authorization: Option<HeaderValue>,
    pub client: Client,
    /// `None` if a node has made the call.
    address: Option<IpAddr>,
    /// Set for a stream of watches without a valid login, which only hears this for each watch.
    pub refusal: Option<Box<Status>>,
    /// Whether the client wants the call to end if this node has no leader.
    needs_leader: bool,
    /// Whether a follower has passed the call on.
    is_forwarded: bool,
    /// Whether a range may cover all clusters.
    pub may_scatter: bool,
    /// The key in whose cluster a lease is, or is to be granted.
    pub lease_key: Option<Bytes>,
}

impl Context {
    /// Begins a call. Fails if the client is not allowed to use `method`.
    pub async fn begin(
        connection: &Connection,
        method: &'static Method,
        encoding: Encoding,
        headers: &HeaderMap,
    ) -> Result<Arc<Context>, Status> {
        let shared = Arc::clone(&connection.shared);
        let authorization = headers.get(&TOKEN_HEADER).or(headers.get(AUTHORIZATION)).cloned();
        let metadata = |grpc_name: &HeaderName, json_name: &HeaderName| {
            headers.get(if encoding == Encoding::Grpc { grpc_name } else { json_name })
        };
        let has_metadata =
            |grpc_name, json_name| metadata(grpc_name, json_name).is_some_and(|it| it == "true");
        let lease_key = metadata(&LEASE_KEY_HEADER, &LEASE_KEY_JSON_HEADER);
        let sender = Sender {
            caller: Some(&connection.caller),
            authorization: authorization.as_ref(),
            headers,
        };
        shared.node.wait_for_start().await;
        let (client, admitted) = admit(&shared.node, sender, method).await;
        let [allowance, upload_allowance] = match admitted.is_ok() && method.required_role.is_some()
        {
            true => connection.allowances_of(client.principal()),
            false => [(); 2].map(|()| Arc::clone(&connection.login_allowance)),
        };
        let mut context = Context {
            address: shared.node.client_address(sender),
            shared,
            method,
            encoding,
            allowance,
            upload_allowance,
            authorization,
            client,
            refusal: None,
            needs_leader: has_metadata(&HAS_LEADER_HEADER, &HAS_LEADER_JSON_HEADER),
            may_scatter: has_metadata(&SCATTER_HEADER, &SCATTER_JSON_HEADER),
            lease_key: lease_key.map(|it| Bytes::copy_from_slice(it.as_bytes())),
            is_forwarded: encoding == Encoding::Json && headers.contains_key(&FORWARDED),
        };
        if let Err(status) = admitted {
            if !retries::asks_for_login(&status) || !context.is_refused_by_watch() {
                context.record_end(status.code);
                return Err(context.refuse(status));
            }
            context.refusal = Some(Box::new(status));
        }
        if headers.contains_key(&IDEMPOTENCY_KEY) && method.may_write() {
            context.record_end(Code::InvalidArgument);
            return Err(Status::invalid(
                "etcd's API does not support Idempotency-Key: use /kv, /txn or /leases, or a \
                 transaction that compares revisions",
            ));
        }
        Ok(Arc::new(context))
    }

    /// In JSON, a client that has never logged in gets the status 401 instead.
    fn is_refused_by_watch(&self) -> bool {
        let token = self.authorization.as_ref().and_then(|it| it.to_str().ok());
        self.method.json_path == "watch"
            && (self.encoding == Encoding::Grpc
                || token.is_some_and(|it| it.contains(LOGIN_PREFIX)))
    }

    /// Whether the client may have a password. A token that has ended stays so.
    pub fn may_log_in_again(&self) -> bool {
        match self.client.principal() {
            Principal::User(claim) => matches!(claim.proof, Proof::Login(_)),
            principal => *principal == Principal::Anonymous,
        }
    }

    /// Waits until the node tells its clients to leave, and returns the error for a call that would never end.
    pub async fn drained(&self) -> Status {
        self.shared.node.lifecycle.reached(Stage::Draining).await;
        Status::STOPPED
    }

    pub fn check_role(&self, role: Role) -> Result<(), Status> {
        self.shared.node.check_role(&self.client, role).map_err(status_from_denial)
    }

    /// For a request of this client.
    pub fn origin(&self) -> RequestOrigin {
        RequestOrigin::of(self.client.clone())
    }

    pub fn source(&self) -> Option<Source<'_>> {
        Some(Source::new(self.client.principal(), self.address?))
    }

    /// Counts a call that does not get to its handler, and returns the error for the client.
    pub fn refuse(&self, status: Status) -> Status {
        if let Some(source) = self.source() {
            self.shared.node.load.count(&source, ClientLoad::of_request(true), Instant::now());
        }
        retries::for_client(self, status)
    }

    /// Records the end of the call in the metrics. If the method needs the admin role, also writes
    /// a line to the audit log.
    pub fn record_end(&self, code: Code) {
        let Method { name, required_role, .. } = self.method;
        self.shared.etcd_call_metrics.record_finished(
            name,
            self.method.has_several_responses(),
            code,
        );
        if *required_role == Some(Role::Admin) {
            let revision = self.shared.node.revision();
            self.client.write_audit_log(format_args!("{name}: {code:?}, revision {revision}"));
        }
    }

    /// Checks that the call can continue. Fails if the client's token was revoked, the node is
    /// stopping, or the call needs a leader and there is none.
    pub fn check_token_and_availability(&self) -> Result<(), Status> {
        self.method.required_role.map_or(Ok(()), |role| self.check_role(role))?;
        if self.shared.node.is_stopping() {
            return Err(Status::STOPPED);
        }
        if self.lacks_required_leader() {
            return Err(Status::NO_LEADER);
        }
        Ok(())
    }

    pub fn lacks_required_leader(&self) -> bool {
        self.needs_leader && self.is_leaderless_too_long()
    }

    /// Whether this node has had no leader, or none of its entries, for `NO_LEADER_TIMEOUT`, which is
    /// longer than an election takes.
    fn is_leaderless_too_long(&self) -> bool {
        // A client would give up its watches for good, although the node is only starting.
        let Some(raft) = self.shared.node.raft() else { return !self.method.keeps_stream_alive() };
        let (status, now) = (raft.status(), raft.now());
        status.leader().is_none()
            && NO_LEADER_TIMEOUT
                < now.since(raft.last_leader_contact(&status).unwrap_or_default().min(now))
            || raft.lag().is_stalled_for(NO_LEADER_TIMEOUT, now)
    }

    /// The parts of the node that exist once the Raft node has started. Fails if the node is not
    /// serving.
    pub fn require_serving(&self) -> Result<&RunningRaft, Status> {
        self.shared.node.require_serving().map_err(status_from_reason)
    }

    /// The call, to pass it on to the leader.
    pub fn arrival(&self, deadline: Instant) -> Arrival<'_> {
        let (token, is_forwarded) = (self.authorization.as_ref(), self.is_forwarded);
        Arrival { node: &self.shared.node, client: &self.client, deadline, token, is_forwarded }
    }

    /// Begins an administrative call.
    pub fn admin(&self) -> Result<Admin<'_>, Status> {
        Admin::new(self.arrival(Instant::now() + REQUEST_TIMEOUT)).map_err(status_from_failure)
    }

    /// The same call, for another client.
    pub fn with_client(&self, client: Client) -> Arc<Context> {
        Arc::new(Context { client, ..self.clone() })
    }

    /// Serves a request, if the client is allowed to send it. The answer may have references.
    pub async fn serve_request(&self, request: Request) -> Result<Answer, Status> {
        let is_transaction = matches!(request, Request::Transaction { .. });
        let origin = RequestOrigin { takes_references: true, ..self.origin() };
        let answer =
            self.shared.node.serve_request(request, Instant::now() + REQUEST_TIMEOUT, origin);
        let mut failure = match answer.await {
            Ok(answer) => return Ok(answer),
            Err(failure) => failure,
        };
        if is_transaction {
            failure = Box::pin(leases::explain_if_elsewhere(self, failure)).await?;
        }
        Err(status_from_failure(failure))
    }

    /// Prepares a result of this node's store for the response; see [`LargeValues::take`].
    pub fn load<T: Records + Send + 'static>(
        &self,
        result: T,
    ) -> impl Future<Output = Result<(T, LargeValues), Failure>> {
        let form = if self.encoding == Encoding::Grpc { Form::Raw } else { Form::Base64 };
        LargeValues::take(&self.shared.node, result, form)
    }

    /// Waits until this node's store is as fresh as `level` requires.
    pub async fn barrier(&self, level: ReadLevel) -> Result<(), Status> {
        self.shared
            .node
            .barrier(level, Instant::now() + REQUEST_TIMEOUT)
            .await
            .map_err(status_from_reason)
    }

    /// The whole store, if the client is an administrator. With several clusters, `advice` ends the refusal.
    pub async fn whole_store(&self, level: ReadLevel, advice: &str) -> Result<Store, Status> {
        let store =
            self.shared.node.whole_store(&self.client, level, Instant::now() + REQUEST_TIMEOUT);
        let store = store.await.map_err(status_from_reason)?;
        match store.ownership().is_some_and(|it| it.has_other_clusters()) {
            true => Err(status_from_reason(several_clusters(advice))),
            false => Ok(store),
        }
    }

    /// Refuses the client before work that would be refused at its end.
    pub async fn require_range(&self, range: &KeyRange, modes: Modes) -> Result<(), Status> {
        self.shared.node.require_range(&self.client, range, modes).await.map_err(status_from_reason)
    }

    /// Call this before deciding whether to scatter. The node may still wait for its shard map.
    pub async fn await_map(&self) -> Result<(), Status> {
        match self.shared.node.check_readiness(Purpose::Keys) {
            Ok(()) => Ok(()),
            Err(_) => Box::pin(self.barrier(ReadLevel::Linearizable)).await,
        }
    }

    /// Fails if the range might contain keys of several clusters.
    pub fn check_one_cluster(&self, range: &KeyRange) -> Result<(), Status> {
        if !self.spans_clusters(range) {
            return Ok(());
        }
        let ownership = self.shared.node.raft().and_then(|it| it.ownership());
        let clusters = ownership.iter().flat_map(|it| it.shard_map().members());
        Err(several_clusters_error(clusters.map(|it| &it.id)))
    }

    pub fn spans_clusters(&self, range: &KeyRange) -> bool {
        routing_key(range).is_none() && self.shared.node.ownership_if_sharded().is_some()
    }

    /// Reserves memory within the limits of this connection.
    pub fn reserve(&self, bytes: usize) -> Result<Reservation, Status> {
        self.allowance.reserve(bytes).ok_or(Status::TOO_MANY_REQUESTS)
    }

    /// Carries out slow work on a thread that serves no connections. First takes a permit from
    /// `slow_call_permits`, which limits how much slow work one connection can run at a time.
    pub async fn run_in_background<F>(&self, work: F) -> F::Output
    where
        F: Future<Output: Send> + Send + 'static,
    {
        let _permit = self.allowance.slow_call_permits.acquire().await;
        self.shared.run_in_background(work).await
    }

    pub async fn run_in_background_if<F>(&self, is_slow: bool, work: F) -> F::Output
    where
        F: Future<Output: Send> + Send + 'static,
    {
        if is_slow { Box::pin(self.run_in_background(work)).await } else { work.await }
    }

    /// The header of a response, with the current revision of this node.
    pub fn response_header(&self) -> Option<ResponseHeader> {
        self.response_header_at(self.shared.node.revision())
    }

    pub fn response_header_at(&self, revision: u64) -> Option<ResponseHeader> {
        let node = &self.shared.node;
        Some(ResponseHeader {
            cluster_id: node.cluster().map_or(0, |id| id.0),
            member_id: node.me.node_id.0,
            revision: revision as i64,
            raft_term: node.raft().map_or(0, |it| it.status().core.term.0),
        })
    }
}

/// A client that is refused is returned too, for the audit log.
async fn admit(node: &KvNode, sender: Sender<'_>, method: &Method) -> (Client, Result<(), Status>) {
    let turn_away = |why: Outsider| {
        (sender.stranger(), Err(Status::new(Code::PermissionDenied, why.to_string())))
    };
    let Some(role) = method.required_role else {
        // A client that hears only that rights are off goes on without a token, is refused, and logs in again.
        if method.json_path == "auth/authenticate"
            && !node.may_have_rights_on()
            && let Err(Denied::TurnedAway(why)) =
                Box::pin(node.admit(sender, Role::Read, Exemption::None)).await
        {
            return turn_away(why);
        }
        return node.admit_stranger(sender).map_or_else(turn_away, |client| (client, Ok(())));
    };
    if let Some(client) = node.admit_at_once(sender, role) {
        return (client, Ok(()));
    }
    match Box::pin(node.admit(sender, role, Exemption::None)).await {
        Ok(client) => (client, Ok(())),
        Err(Denied::Refused(client, refusal)) => (client, Err(status_from_denial(refusal))),
        Err(Denied::TurnedAway(why)) => turn_away(why),
        Err(Denied::Unready(why)) => {
            (sender.stranger(), Err(Status::new(Code::Unavailable, why.to_string())))
        }
    }
}
