//! The client library in other people's programs: its waits are cancelled again and again, and many of its
//! requests meet a silent server at once.

use std::net::TcpListener;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use kv_client::{Client, Error, ListPage, ServerUrl, Settings, Update, WatchOptions};
use serde_json::{Value, json};
use tokio::runtime::{Builder, Runtime};
use tokio::time::{sleep, timeout};

use crate::support::TIMEOUT;
use crate::support::fake_server::{FakeServer, Reaction, answer, closed_address, lasting_refusal};
use crate::support::http::Connection;

/// On a busy machine, any request with this timeout may fail.
const SHORT: Duration = Duration::from_millis(500);

fn client_of(port: u16, timeout: Duration) -> Client {
    let settings = Settings::new(vec![ServerUrl::local(port)]);
    Client::new(Settings { timeout, use_shard_map: false, ..settings })
}

fn new_runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

async fn first_some<T>(mut call: impl AsyncFnMut() -> Option<T>) -> T {
    let calls = async {
        loop {
            match call().await {
                Some(result) => return result,
                None => sleep(Duration::from_millis(20)).await,
            }
        }
    };
    timeout(TIMEOUT, calls).await.expect("the calls make no progress")
}

/// Cancels each call that is not ready at once.
async fn cancelling<T>(mut call: impl AsyncFnMut() -> T) -> T {
    first_some(async || call().now_or_never()).await
}

fn item(key: usize) -> Value {
    json!({"key": key.to_string(), "value": "", "revision": 8, "create_revision": 8, "version": 1})
}

#[tokio::test]
async fn a_cancelled_follower_reports_its_keys_an_outage_and_the_end_of_it() {
    static READS: AtomicBool = AtomicBool::new(false);
    static WATCHES: AtomicBool = AtomicBool::new(false);
    let server = FakeServer::start(|request, _| match request.path() {
        "/history" | "/kv" if READS.load(SeqCst) => {
            let page = json!({"items": [item(0)], "count": 1, "revision": 7});
            Reaction::Answer(200, vec!["kv-revision: 7".into()], page.to_string())
        }
        "/watch" if WATCHES.load(SeqCst) => match request.header("last-event-id") {
            "8.0" | "8" => answer(200, "id: 8\nevent: progress\n\n"),
            _ => answer(200, format!("id: 8.0\nevent: put\ndata: {}\n\n", item(1))),
        },
        _ => lasting_refusal(503, "no-leader"),
    });
    let mut follower = client_of(server.address.port(), SHORT).follow(b"");
    let mut next = async || cancelling(async || follower.next().await).await;
    next().await.unwrap_err();
    READS.store(true, SeqCst);
    let keys = first_some(async || next().await.ok()).await;
    assert!(matches!(&keys, Update::Reset(items) if items.len() == 1));

    READS.store(false, SeqCst);
    assert!(matches!(next().await, Err(Error::Unavailable(_))));
    // While one of several clusters is down, no list succeeds, but the others send their changes.
    WATCHES.store(true, SeqCst);
    assert!(matches!(first_some(async || next().await.ok()).await, Update::Put(_)));
    READS.store(true, SeqCst);
    assert_eq!(first_some(async || next().await.ok()).await, keys);
}

#[test]
fn a_cancelled_listing_skips_no_key_even_with_another_limit_or_runtime() {
    let server = FakeServer::start(|request, _| {
        let number = |name| {
            let value = request.target.split(['?', '&']).find_map(|it| it.strip_prefix(name));
            value.map_or(0, |it| it.parse::<usize>().unwrap())
        };
        let keys = number("cursor=")..number("cursor=") + number("limit=");
        let (next, items) = (keys.end.to_string(), Vec::from_iter(keys.map(item)));
        answer(200, json!({"items": items, "next": next, "count": 0, "revision": 8}).to_string())
    });
    let mut listing = client_of(server.address.port(), TIMEOUT).list(Default::default());
    let keys = |page: ListPage| Vec::from_iter(page.items.into_iter().map(|it| it.key));
    let (runtime, idle) = (new_runtime(), new_runtime());
    for (first_runtime, first_limit, expected) in
        [(&runtime, 2, ["0", "1"]), (&runtime, 5, ["2", "3"]), (&idle, 2, ["4", "5"])]
    {
        let first = first_runtime.block_on(async { listing.next_page(first_limit).now_or_never() });
        assert_eq!(first, None);
        let page = runtime.block_on(cancelling(async || listing.next_page(2).await));
        assert_eq!(keys(page.unwrap()), expected);
    }
}

/// The port of a server that announces a long body, and begins to send it only if a `Range` is requested.
fn start_stalling_server() -> u16 {
    const HEAD: &str = "HTTP/1.1 200 OK\r\ncontent-length: 1000000\r\netag: \"7\"\r\n\
                        kv-create-revision: 7\r\nkv-version: 1\r\n\r\n";
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    std::thread::spawn(move || {
        let mut open = Vec::new();
        for mut client in listener.incoming().flatten().map(Connection::from) {
            let Ok((_, headers)) = client.read_head() else { continue };
            let body = if headers.contains_key("range") { "v" } else { "" };
            let _ = client.send(format!("{HEAD}{body}").as_bytes());
            open.push(client);
        }
    });
    port
}

#[tokio::test]
async fn a_cancelled_download_resumes_after_a_stall_and_gives_up_in_the_end() {
    let client = client_of(start_stalling_server(), SHORT);
    let mut value =
        first_some(async || client.get_stream(b"k", Default::default()).await.ok()?).await;
    let mut next = async || cancelling(async || value.next_chunk().await).await;
    assert_eq!(first_some(async || next().await.ok()).await.unwrap(), "v");
    next().await.unwrap_err();
}

#[tokio::test]
async fn a_cancelled_backup_reports_a_stall() {
    let client = client_of(start_stalling_server(), SHORT);
    let mut backup = first_some(async || client.backup().await.ok()).await;
    let error = cancelling(async || backup.next_chunk().await).await.unwrap_err();
    assert!(error.to_string().contains("has sent nothing"), "{error}");
}

#[test]
fn a_cancelled_watcher_reports_that_its_runtime_is_idle() {
    fn with_auto_traits<T: Send + Sync + Unpin + UnwindSafe + RefUnwindSafe>(it: T) -> T {
        it
    }
    let (client, idle) = (client_of(closed_address().port(), TIMEOUT), new_runtime());
    let options = WatchOptions { from: "1.0".parse().ok(), ..Default::default() };
    let mut watcher = with_auto_traits(idle.block_on(client.watch(options)));
    let end = new_runtime().block_on(cancelling(async || watcher.next().await));
    assert!(matches!(end, Some(Err(Error::Unavailable(why))) if why.contains("runtime")));
}

/// The first connections never get an answer, as when a load balancer has led them to a node that hangs.
#[tokio::test]
async fn many_renewals_open_few_connections_to_a_silent_server_and_all_succeed_afterwards() {
    for use_shard_map in [false, true] {
        let is_silent = Arc::new(AtomicBool::new(true));
        let flag = Arc::clone(&is_silent);
        let server = FakeServer::start(move |request, _| match request.path() {
            _ if flag.load(SeqCst) => Reaction::Silence,
            "/carp" => answer(404, ""),
            _ => answer(200, r#"{"id":7,"ttl_ms":15000,"keys":[],"key_count":0}"#),
        });
        let settings = client_of(server.address.port(), 2 * TIMEOUT).settings().clone();
        let client = Client::new(Settings { use_shard_map, ..settings });
        let mut renewals = join_all((0..80).map(|_| client.renew_lease(b"", 7)));
        timeout(SHORT, &mut renewals).await.unwrap_err();
        let count = server.requests().len();
        assert!(count < 80, "{count} connections");
        is_silent.store(false, SeqCst);
        assert!(timeout(TIMEOUT, renewals).await.unwrap().iter().all(Result::is_ok));
    }
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn few_connection_attempts_are_doubled_if_a_host_drops_them_all() {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let never_accepting = socket.listen(1).unwrap();
    let port = never_accepting.local_addr().unwrap().port();
    let (client, server) = (client_of(port, TIMEOUT), ServerUrl::local(port));
    let mut attempts = join_all((0..40).map(|_| client.connect(&server)));
    let _ = timeout(Duration::from_millis(300), &mut attempts).await;
    let table = std::fs::read_to_string("/proc/net/tcp").unwrap();
    let syn_sent = format!(" 0100007F:{port:04X} 02 ");
    let sources = table.lines().filter_map(|it| it.split_once(&syn_sent)?.0.rsplit(' ').next());
    let count = std::collections::BTreeSet::from_iter(sources).len();
    assert!(count <= 40 + 16, "{count} sockets");
}
