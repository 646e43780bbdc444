//! Sends the requests of each shape, and checks their answers.

use std::cell::Cell;

use bytes::Bytes;
use futures_util::future::try_join_all;
use kv_client::grpc::{Channel, StreamingCall};
use kv_client::{HttpRequest, KeyRange};
use kv_proto::compare::{CompareTarget, TargetUnion};
use kv_proto::range_request::SortOrder;
use kv_proto::request_op::Request;
use kv_proto::watch_request::RequestUnion;
use kv_proto::{
    Compare, HeaderResponse, LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest,
    LeaseKeepAliveResponse, LockRequest, LockResponse, PutRequest, PutResponse, RangeRequest,
    RangeResponse, RequestOp, TxnRequest, TxnResponse, UnlockRequest, WatchCreateRequest,
    WatchRequest, WatchResponse,
};
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};

use crate::cluster::{Cluster, System};
use crate::load::{self, Answers, CONNECTIONS_MAX, REQUEST_TIMEOUT, call, key};
use crate::report::Failures;
use crate::threads::Shares;
use crate::{Result, Run};

const CLIENTS: usize = 64;
const PAGE_KEYS: u64 = 500;

/// Written at revision 2, before all others.
const FIRST_KEY: Bytes = Bytes::from_static(b"first");
const LAST_KEY: Bytes = Bytes::from_static(b"last");

/// The error is counted as a failed request.
type Outcome<T = ()> = std::result::Result<T, String>;

#[derive(Clone, Copy)]
pub enum Shape {
    Count,
    FirstKey,
    LastKey,
    OldGet,
    OldWatch,
    Page,
    /// etcd gets a `Page` instead.
    HttpPage,
    Pages {
        puts_per_page: u64,
    },
    Range,
    StaleGet,
    Update,
    WatchedPut,
    Lock,
    Renew,
}

/// A cluster whose keys are all still in its history.
pub struct FilledStore {
    cluster: Cluster,
    /// The node that `channels` lead to, which was the leader at the start.
    node: usize,
    channels: Vec<Channel>,
    http: kv_client::Client,
    key_count: u64,
    value_bytes: usize,
    last_number: Cell<u64>,
}

pub fn watched_key_count(run: &Run) -> u64 {
    10 * run.sizes.watchers as u64
}

impl FilledStore {
    pub async fn new(
        run: &Run,
        system: System,
        key_count: u64,
        value_bytes: usize,
        failures: &mut Failures,
    ) -> Result<FilledStore> {
        let cluster = Cluster::start(run, system).await?;
        let node = cluster.leader().await?;
        let channels = cluster.nodes[node].channels(CONNECTIONS_MAX).await?;
        let http = cluster.nodes[node].client();
        let store = FilledStore {
            cluster,
            node,
            channels,
            http,
            key_count,
            value_bytes,
            last_number: 0.into(),
        };
        load::write_keys(&store.cluster, [FIRST_KEY].into_iter(), failures).await?;
        // A prime step visits each key once, in no order.
        let puts = (0..key_count).map(|it| store.put_request(key(it * 10_000_019 % key_count)));
        load::write_all(&store.cluster, puts, failures).await?;
        load::write_keys(&store.cluster, [LAST_KEY].into_iter(), failures).await?;
        // Both systems go on writing their files for a moment.
        sleep(2 * run.sizes.span).await;
        Ok(store)
    }

    /// Returns the answers of a closed loop, the processor time of the nodes during it, and the
    /// shares of the threads of the node that was asked.
    pub async fn measure(&self, run: &Run, shape: Shape) -> Result<(Answers, f64, Shares)> {
        let (client_count, mut watch) = match shape {
            Shape::Pages { .. } => (1, None),
            Shape::Count | Shape::FirstKey | Shape::LastKey => (4, None),
            Shape::OldGet | Shape::OldWatch => (4, None),
            Shape::Page | Shape::HttpPage => (8, None),
            Shape::Range => (16, None),
            Shape::StaleGet | Shape::Lock | Shape::Renew => (CLIENTS, None),
            Shape::Update => {
                let RangeRequest { key, range_end, .. } = self.all_keys();
                let all =
                    WatchCreateRequest { key, range_end, prev_kv: true, ..Default::default() };
                (CLIENTS, Some(watch(&self.channels[0], [all]).await?))
            }
            Shape::WatchedPut => {
                let one = |it| WatchCreateRequest { key: watched_key(it), ..Default::default() };
                (
                    CLIENTS,
                    Some(watch(&self.channels[0], (0..watched_key_count(run)).map(one)).await?),
                )
            }
        };
        let channels = self.channels.iter().cycle().take(client_count);
        let clients = try_join_all(channels.zip(0..).map(|it| Client::new(it, shape))).await?;
        let cpu_seconds = || self.cluster.cpu_seconds().unwrap_or(f64::NAN);
        let thread_times = || self.cluster.nodes[self.node].thread_times();
        let (cpu_before, times_before) = (cpu_seconds(), thread_times());
        let sending = load::closed_loop(clients.iter(), run.sizes.span, async |client| {
            self.send(run, shape, client).await
        });
        let receiving = async {
            let Some(watch) = &mut watch else { return std::future::pending().await };
            while let Ok(Some(WatchResponse { canceled: false, .. })) = watch.receive().await {}
        };
        tokio::select! {
            answers = sending => {
                let shares = Shares::between(times_before, thread_times());
                Ok((answers, cpu_seconds() - cpu_before, shares))
            }
            () = receiving => Err(format!("{}: a watch has ended", self.cluster.system.name()).into()),
        }
    }

    async fn send(&self, run: &Run, shape: Shape, client: &Client<'_>) -> Outcome {
        let (channel, number, count) = (client.channel, self.next_number(), self.key_count as i64);
        let read = async |request: RangeRequest, count: i64, item_count: usize| {
            let found = call::<RangeResponse>(channel, "KV/Range", &request).await?;
            expect((found.count, found.kvs.len()) == (count, item_count))
        };
        let one = RangeRequest { limit: 1, ..self.all_keys() };
        match shape {
            Shape::Count => {
                read(RangeRequest { count_only: true, ..self.all_keys() }, count, 0).await
            }
            Shape::FirstKey => read(one, count, 1).await,
            Shape::LastKey => {
                read(RangeRequest { sort_order: SortOrder::Descend as i32, ..one }, count, 1).await
            }
            Shape::OldGet => {
                read(RangeRequest { key: FIRST_KEY, revision: 2, ..Default::default() }, 1, 1).await
            }
            Shape::OldWatch => {
                let old =
                    WatchCreateRequest { key: LAST_KEY, start_revision: 2, ..Default::default() };
                let mut watch = watch(channel, [old]).await?;
                expect(receive::<WatchResponse>(&mut watch).await?.events.len() == 1)
            }
            Shape::Page | Shape::HttpPage => {
                let length = PAGE_KEYS.min(self.key_count);
                let first = number * 7919 % (self.key_count - length + 1);
                if let (Shape::HttpPage, System::RaftKv) = (shape, self.cluster.system) {
                    return self.http_page(first, length).await;
                }
                let page = RangeRequest { key: key(first), limit: length as i64, ..one };
                read(page, count - first as i64, length as usize).await
            }
            Shape::Pages { puts_per_page } => self.list_in_pages(channel, puts_per_page).await,
            Shape::Range => {
                let first = number * 7919 % (self.key_count - 50);
                let (key, range_end) = (key(first), key(first + 50));
                read(RangeRequest { key, range_end, ..Default::default() }, 50, 50).await
            }
            Shape::StaleGet => {
                let key = load::scattered_key(number, self.key_count);
                read(RangeRequest { key, serializable: true, ..Default::default() }, 1, 1).await
            }
            Shape::Update => {
                // No two clients have the same key.
                let row = number * 7919 % (self.key_count / CLIENTS as u64);
                self.update(channel, key(row * CLIENTS as u64 + client.number)).await
            }
            Shape::WatchedPut => {
                load::put(channel, watched_key(number * 7919 % watched_key_count(run))).await
            }
            Shape::Lock => {
                let request = LockRequest { name: "job".into(), lease: client.lease };
                let LockResponse { key, .. } =
                    call(channel, "v3lockpb.Lock/Lock", &request).await?;
                call::<HeaderResponse>(channel, "v3lockpb.Lock/Unlock", &UnlockRequest { key })
                    .await
                    .map(drop)
            }
            Shape::Renew => {
                let mut renewals = client.renewals.as_ref().ok_or("no stream")?.lock().await;
                renewals.send(&LeaseKeepAliveRequest { id: client.lease });
                expect(0 < receive::<LeaseKeepAliveResponse>(&mut renewals).await?.ttl)
            }
        }
    }

    /// Parsing the JSON would keep the one thread of the clients busier than the node.
    async fn http_page(&self, first: u64, length: u64) -> Outcome {
        let path = format!("/kv?start={}&limit={length}", key(first).escape_ascii());
        let url = &self.cluster.nodes[self.node].url;
        let response = self.http.request_to_server(url, HttpRequest::get(path)).await;
        let response = response.map_err(|it| it.to_string())?;
        if !response.status.is_success() {
            return Err(format!("status {}", response.status));
        }
        expect(length as usize * self.value_bytes < response.body.len())
    }

    async fn list_in_pages(&self, channel: &Channel, puts_per_page: u64) -> Outcome {
        let put = self.put_request("other".into());
        let header = call::<PutResponse>(channel, "KV/Put", &put).await?.header;
        let revision = header.unwrap_or_default().revision - 1;
        let (mut request, mut count) =
            (RangeRequest { limit: PAGE_KEYS as i64, revision, ..self.all_keys() }, 0);
        loop {
            let keys = (0..puts_per_page).map(|_| key(self.next_number() * 7919 % self.key_count));
            let success = Vec::from_iter(keys.map(|key| self.put_operation(key)));
            if !success.is_empty() {
                let puts = TxnRequest { success, ..Default::default() };
                call::<TxnResponse>(channel, "KV/Txn", &puts).await?;
            }
            let page = call::<RangeResponse>(channel, "KV/Range", &request).await?;
            count += page.kvs.len() as u64;
            match page.kvs.last().filter(|_| page.more) {
                Some(last) => request.key = KeyRange::of_key(&last.key).end,
                None => return expect(count == self.key_count),
            }
        }
    }

    /// As Kubernetes does it.
    async fn update(&self, channel: &Channel, key: Bytes) -> Outcome {
        let get = RangeRequest { key: key.clone(), ..Default::default() };
        let found = call::<RangeResponse>(channel, "KV/Range", &get).await?;
        let revision = found.kvs.first().map_or(0, |it| it.mod_revision);
        let is_unchanged = Compare {
            key: key.clone(),
            target: CompareTarget::Mod as i32,
            target_union: Some(TargetUnion::ModRevision(revision)),
            ..Default::default()
        };
        let request = TxnRequest {
            compare: vec![is_unchanged],
            success: vec![self.put_operation(key)],
            failure: vec![RequestOp { request: Some(Request::RequestRange(get)) }],
        };
        expect(call::<TxnResponse>(channel, "KV/Txn", &request).await?.succeeded)
    }

    fn all_keys(&self) -> RangeRequest {
        RangeRequest { key: key(0), range_end: key(self.key_count), ..Default::default() }
    }

    fn put_request(&self, key: Bytes) -> PutRequest {
        let value = load::distinct_value(self.next_number(), self.value_bytes);
        PutRequest { key, value, ..Default::default() }
    }

    fn put_operation(&self, key: Bytes) -> RequestOp {
        RequestOp { request: Some(Request::RequestPut(self.put_request(key))) }
    }

    fn next_number(&self) -> u64 {
        self.last_number.replace(self.last_number.get() + 1)
    }
}

struct Client<'a> {
    channel: &'a Channel,
    number: u64,
    /// 0 if the shape needs none.
    lease: i64,
    renewals: Option<Mutex<StreamingCall>>,
}

impl<'a> Client<'a> {
    async fn new((channel, number): (&'a Channel, u64), shape: Shape) -> Result<Client<'a>> {
        let mut client = Client { channel, number, lease: 0, renewals: None };
        if let Shape::Lock | Shape::Renew = shape {
            let request = LeaseGrantRequest { ttl: 600, id: 0 };
            client.lease =
                call::<LeaseGrantResponse>(channel, "Lease/LeaseGrant", &request).await?.id;
        }
        if let Shape::Renew = shape {
            client.renewals = Some(Mutex::new(channel.open("Lease/LeaseKeepAlive").await?));
        }
        Ok(client)
    }
}

fn watched_key(number: u64) -> Bytes {
    format!("watched/{number:05}").into()
}

/// Opens the watches on one stream.
async fn watch(
    channel: &Channel,
    requests: impl IntoIterator<Item = WatchCreateRequest>,
) -> Outcome<StreamingCall> {
    let mut stream = channel.open("Watch/Watch").await.map_err(|it| it.message.into_owned())?;
    for request in requests {
        stream.send(&WatchRequest { request_union: Some(RequestUnion::CreateRequest(request)) });
        let response = receive::<WatchResponse>(&mut stream).await?;
        expect(response.created && !response.canceled)?;
    }
    Ok(stream)
}

async fn receive<R: kv_proto::encoding::Message>(stream: &mut StreamingCall) -> Outcome<R> {
    let message =
        timeout(REQUEST_TIMEOUT, stream.receive()).await.map_err(|_| "no answer in time")?;
    Ok(message.map_err(|it| it.message.into_owned())?.ok_or("the stream has ended")?)
}

fn expect(is_right: bool) -> Outcome {
    if is_right { Ok(()) } else { Err("the answer is missing or wrong".to_owned()) }
}
