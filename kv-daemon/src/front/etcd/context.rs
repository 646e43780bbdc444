//! The context that the handler of a call gets: the caller, the node, and the connection's
//! `Allowance` (its limits on memory and slow work).

use std::sync::Arc;
use std::time::{Duration, Instant};

use warp::http::header::AUTHORIZATION;
use warp::http::{HeaderMap, HeaderName, HeaderValue};

use super::errors::{from_failure, from_reason, several_clusters};
use super::methods::Method;
use crate::connection::allowance::{Allowance, Reservation};
use crate::connection::tls::Caller;
use crate::front::access::{Access, Role, audit};
use crate::front::shared::Shared;
use crate::node::{RequestOrigin, Serving};
use kv_proto::ResponseHeader;
use kv_proto::encoding::Encoding;
use kv_proto::status::{Code, Status};
use kv_service::key_range::KeyRange;
use kv_service::request::{Answer, ReadLevel, Request};
use kv_service::store::Store;
use kv_service::store::command::routing_key;

/// How long a request may take, as in etcd. A client with a shorter timeout cancels its call.
pub const TIMEOUT: Duration = Duration::from_secs(7);

/// A call with the `hasleader` header ends after this time without a leader, as in etcd.
const NO_LEADER_TIMEOUT: Duration = Duration::from_secs(3);

static TOKEN: HeaderName = HeaderName::from_static("token");
static HAS_LEADER: HeaderName = HeaderName::from_static("hasleader");
static HAS_LEADER_JSON: HeaderName = HeaderName::from_static("grpc-metadata-hasleader");

/// What all calls of one connection share.
pub struct Connection {
    shared: Arc<Shared>,
    caller: Caller,
    allowance: Arc<Allowance>,
    /// Separate limits for requests that are being received, so that half-sent requests cannot use
    /// up the memory for the responses to other clients.
    upload_allowance: Arc<Allowance>,
    /// Separate limits for `Authenticate`, the only method that needs no token.
    login_allowance: Arc<Allowance>,
}

impl Connection {
    pub fn new(shared: Arc<Shared>, caller: Caller) -> Connection {
        let allowance = Allowance::new(&shared.call_budget, &shared.response_budget);
        let login_allowance = Allowance::new(&shared.login_budget, &shared.login_budget);
        let upload_allowance = Allowance::new(&shared.call_budget, &shared.body_budget);
        Connection { shared, caller, allowance, upload_allowance, login_allowance }
    }

    /// An empty memory reservation, which a call grows as its request bytes arrive.
    pub fn request_memory(&self, method: &Method) -> Reservation {
        match method.role {
            Some(_) => self.upload_allowance.empty_reservation(),
            None => self.login_allowance.empty_reservation(),
        }
    }
}

pub struct Context {
    pub shared: Arc<Shared>,
    pub method: &'static Method,
    pub encoding: Encoding,
    pub allowance: Arc<Allowance>,
    /// The token, as the client has sent it.
    pub authorization: Option<HeaderValue>,
    /// The client's permissions; `None` if the client is not restricted.
    access: Option<Arc<Access>>,
    caller: Caller,
    /// Whether the client wants the call to end if this node has no leader.
    needs_leader: bool,
}

impl Context {
    /// Begins a call, if the client may use this method.
    pub fn begin(
        connection: &Connection,
        method: &'static Method,
        encoding: Encoding,
        headers: &HeaderMap,
    ) -> Result<Arc<Context>, Status> {
        let (shared, caller) = (Arc::clone(&connection.shared), connection.caller);
        let allowance = Arc::clone(match method.role {
            Some(_) => &connection.allowance,
            None => &connection.login_allowance,
        });
        let authorization = headers.get(&TOKEN).or(headers.get(AUTHORIZATION)).cloned();
        let name = if encoding == Encoding::Grpc { &HAS_LEADER } else { &HAS_LEADER_JSON };
        let needs_leader = headers.get(name).is_some_and(|it| it == "true");
        let mut context = Context {
            shared,
            method,
            encoding,
            allowance,
            authorization,
            access: None,
            caller,
            needs_leader,
        };
        context.authorize().inspect_err(|status| context.record_end(status.code))?;
        Ok(Arc::new(context))
    }

    fn authorize(&mut self) -> Result<(), Status> {
        let tokens = self.shared.tokens.as_ref().filter(|_| !self.caller.is_node);
        let Some((tokens, role)) = tokens.zip(self.method.role) else { return Ok(()) };
        let access = tokens.get().authenticate(self.authorization.as_ref())?;
        Ok(self.access.insert(access).check_role(role)?)
    }

    /// Records the end of the call in the metrics, and in the audit log if the method needs the
    /// admin role.
    pub fn record_end(&self, code: Code) {
        let Method { name, role, .. } = self.method;
        self.shared.etcd_calls.record(name, code);
        if *role == Some(Role::Admin) {
            audit(self.caller, self.access.as_deref(), format_args!("{name}: {code:?}"));
        }
    }

    /// Checks that the call can continue. Fails if the client's token was revoked, the node is
    /// stopping, or the call needs a leader and there is none.
    pub fn check_can_continue(&self) -> Result<(), Status> {
        self.shared.check_token(self.access.as_deref())?;
        if self.shared.node.is_stopping() {
            return Err(Status::STOPPED);
        }
        if self.needs_leader && self.is_leaderless_too_long() {
            return Err(Status::NO_LEADER);
        }
        Ok(())
    }

    /// Whether this node has had no leader for `NO_LEADER_TIMEOUT`, which is longer than an
    /// election takes.
    fn is_leaderless_too_long(&self) -> bool {
        let Some(serving) = self.shared.node.serving() else { return true };
        let (status, now) = (serving.handle.status(), serving.handle.now());
        status.leader().is_none()
            && NO_LEADER_TIMEOUT
                < now.since(serving.refresh_last_contact(&status).unwrap_or_default().min(now))
    }

    /// The parts of the node that exist once the Raft node has started. Fails if the node is not
    /// serving.
    pub fn serving(&self) -> Result<&Serving, Status> {
        self.shared.node.require_serving().map_err(from_reason)
    }

    /// Serves a request, if the client is allowed to send it.
    pub async fn serve_request(&self, request: Request) -> Result<Answer, Status> {
        if let Some(access) = &self.access {
            access.check(&request)?;
        }
        let answer = self.shared.node.serve_request(
            request,
            Instant::now() + TIMEOUT,
            RequestOrigin::default(),
        );
        answer.await.map_err(from_failure)
    }

    /// Returns a view (a read-only clone) of the store, as fresh as `level` requires. The calling
    /// handler must check which keys the client is allowed to see.
    pub async fn view(&self, level: ReadLevel) -> Result<Store, Status> {
        self.shared.view(Instant::now() + TIMEOUT, level).await.map_err(from_failure)
    }

    /// Fails if the client is not allowed to use `range`, or if the range might contain keys of
    /// several clusters.
    pub fn check_range_access(&self, range: &KeyRange) -> Result<(), Status> {
        if let Some(access) = &self.access {
            access.check_range(range)?;
        }
        let ownership = self.shared.node.serving().and_then(|it| it.store.ownership());
        let clusters = ownership.as_ref().map_or(&[][..], |it| it.shard_map().members());
        if ownership.as_ref().is_some_and(|it| it.has_other_clusters())
            && routing_key(range).is_none()
        {
            return Err(several_clusters(clusters.iter().map(|it| &it.id)));
        }
        Ok(())
    }

    /// Reserves memory within the limits of this connection.
    pub fn reserve(&self, bytes: usize) -> Result<Reservation, Status> {
        self.allowance.reserve(bytes).ok_or_else(|| self.no_memory())
    }

    /// The error for a failed memory reservation. Streams get `Unavailable`, because clients reopen
    /// a stream only after that code.
    pub fn no_memory(&self) -> Status {
        let code = if self.method.is_stream { Code::Unavailable } else { Code::ResourceExhausted };
        Status { code, ..Status::TOO_MANY_REQUESTS }
    }

    /// Carries out slow work on a thread that serves no connections. First waits for one of this
    /// connection's `slow_calls` permits.
    pub async fn in_background<F>(&self, work: F) -> F::Output
    where
        F: Future<Output: Send> + Send + 'static,
    {
        let _permit = self.allowance.slow_calls.acquire().await;
        self.shared.in_background(work).await
    }

    pub async fn in_background_if<F>(&self, is_slow: bool, work: F) -> F::Output
    where
        F: Future<Output: Send> + Send + 'static,
    {
        if is_slow { Box::pin(self.in_background(work)).await } else { work.await }
    }

    /// The header of a response, with the current revision of this node.
    pub fn header(&self) -> Option<ResponseHeader> {
        self.header_at(self.shared.node.revision())
    }

    pub fn header_at(&self, revision: u64) -> Option<ResponseHeader> {
        let node = &self.shared.node;
        Some(ResponseHeader {
            cluster_id: node.cluster().map_or(0, |id| id.0),
            member_id: node.me.node_id.0,
            revision: revision as i64,
            raft_term: node.serving().map_or(0, |it| it.handle.status().core.term.0),
        })
    }
}
