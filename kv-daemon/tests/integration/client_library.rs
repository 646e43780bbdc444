//! The client library against fake servers with scripted answers: when a request is retried, when
//! it must not be retried, and how the client uses the shard map. The shard map assigns slots
//! (groups of keys) to clusters. Servers return it at `/carp`, and its epoch is its version number.

use std::net::TcpListener;
use std::time::{Duration, Instant};

use carp::{Change, ClusterName, Epoch, Member, Moved, ShardMap, Slot, SlotBits};
use kv_api::headers::STORE_ID;
use kv_api::key_range::KeyRange;
use kv_client::internal::pool::HttpRequest;
use kv_client::{Client, Error, Precondition, Settings, WatchOptions};
use serde_json::json;

use crate::support::fake_server::{
    FakeServer, Reaction, answer, closed_address, error_answer, get_succeeded, lasting_refusal,
    put_succeeded,
};
use crate::support::http::Connection;
use crate::support::{TIMEOUT, wait_until};

/// A client for these servers.
fn client(servers: &[String]) -> Client {
    let servers = servers.iter().map(|url| url.parse().expect("a URL")).collect();
    let mut settings = Settings::new(servers);
    settings.timeout = TIMEOUT;
    Client::new(settings)
}

/// Like [`client`], but does not use a shard map.
fn client_without_map(servers: &[String]) -> Client {
    let mut settings = client(servers).settings().clone();
    settings.use_shard_map = false;
    Client::new(settings)
}

#[tokio::test]
async fn a_write_that_was_not_applied_is_sent_again() {
    let server = FakeServer::start(|_, earlier_requests| match earlier_requests {
        0 => error_answer(503, "no-leader", Some("not_applied")),
        1 => error_answer(429, "busy", Some("not_applied")),
        _ => put_succeeded(),
    });
    let put =
        client_without_map(&[server.url()]).put(b"k", "v", Precondition::Always).await.unwrap();
    assert_eq!((put.revision, put.created), (7, true));
    assert_eq!(server.requests_to("/kv/k").len(), 3);
}

#[tokio::test]
async fn a_write_with_unknown_outcome_is_never_sent_twice() {
    let closing_server = FakeServer::start(|_, _| Reaction::Close);
    let other = FakeServer::start(|_, _| put_succeeded());
    let client = client_without_map(&[closing_server.url(), other.url()]);
    let error = client.put(b"k", "v", Precondition::Always).await.unwrap_err();
    assert!(matches!(error, Error::OutcomeUnknown(_)), "{error:?}");
    assert_eq!(
        (closing_server.requests_to("/kv/k").len(), other.requests_to("/kv/k").len()),
        (1, 0)
    );

    let unknown_outcome_server =
        FakeServer::start(|_, _| error_answer(503, "leader-lost", Some("unknown")));
    let error = client_without_map(&[unknown_outcome_server.url()])
        .delete(b"k", Precondition::Always)
        .await
        .unwrap_err();
    assert!(matches!(error, Error::OutcomeUnknown(_)), "{error:?}");
    assert_eq!(unknown_outcome_server.requests_to("/kv/k").len(), 1);
}

/// With `idempotent_writes`, all attempts carry the same `Idempotency-Key`. The servers use it to
/// recognize a repeated write, so they apply the write only once.
#[tokio::test]
async fn a_write_with_an_idempotency_key_is_repeated() {
    let closing_server = FakeServer::start(|_, _| Reaction::Close);
    let other = FakeServer::start(|_, earlier_requests| match earlier_requests {
        0 => error_answer(503, "leader-lost", Some("unknown")),
        _ => put_succeeded(),
    });
    let mut settings = client_without_map(&[closing_server.url(), other.url()]).settings().clone();
    settings.idempotent_writes = true;
    let client = Client::new(settings.clone());
    client.put(b"k", "v", Precondition::Always).await.unwrap();
    let attempts = [closing_server.requests_to("/kv/k"), other.requests_to("/kv/k")].concat();
    let idempotency_key = attempts[0].header("idempotency-key");
    // A server that takes long to close the connection is asked last in the second round.
    assert!(matches!((attempts.len(), idempotency_key.len()), (3 | 4, 32)), "{attempts:?}");
    assert!(
        attempts.iter().all(|it| it.header("idempotency-key") == idempotency_key),
        "{attempts:?}"
    );
    client.put(b"k", "v", Precondition::Always).await.unwrap();
    assert_ne!(
        other.requests_to("/kv/k").last().unwrap().header("idempotency-key"),
        idempotency_key
    );

    // The first attempt may have been applied. A later `not_applied` refers only to its own
    // attempt, so the outcome stays unknown.
    let refusing_server = FakeServer::start(|_, earlier_requests| match earlier_requests {
        0 => Reaction::Close,
        _ => lasting_refusal(429, "busy"),
    });
    settings.servers = vec![refusing_server.url().parse().unwrap()];
    let error = Client::new(settings).put(b"k", "v", Precondition::Always).await.unwrap_err();
    assert!(matches!(error, Error::OutcomeUnknown(_)), "{error:?}");
    assert_eq!(refusing_server.requests_to("/kv/k").len(), 2);
}

/// A server stores its answer to each write that has an `Idempotency-Key`. If the server has no
/// room for another answer, the client retries without the key. Otherwise one busy client could use
/// up the room and keep all other clients from writing.
#[tokio::test]
async fn a_write_is_resent_without_an_idempotency_key_if_the_server_cannot_store_more() {
    let server = FakeServer::start(|_, earlier_requests| match earlier_requests {
        0 => error_answer(429, "idempotency-keys-full", Some("not_applied")),
        _ => put_succeeded(),
    });
    let mut settings = client_without_map(&[server.url()]).settings().clone();
    settings.idempotent_writes = true;
    Client::new(settings).put(b"k", "v", Precondition::Always).await.unwrap();
    let requests = server.requests_to("/kv/k");
    assert_eq!((requests.len(), requests[1].header("idempotency-key")), (2, ""));
}

#[tokio::test]
async fn a_read_is_retried_after_any_failure() {
    let server = FakeServer::start(|_, earlier_requests| match earlier_requests {
        0 => Reaction::Close,
        1 => error_answer(503, "no-leader", None),
        _ => get_succeeded("blue"),
    });
    let client = client_without_map(&[server.url()]);
    let record = client.get(b"k", Default::default()).await.unwrap().unwrap();
    assert_eq!((&record.value[..], record.mod_revision, record.version), (&b"blue"[..], 7, 3));
    assert_eq!(server.requests_to("/kv/k").len(), 3);
}

#[tokio::test]
async fn an_unreachable_server_is_skipped() {
    let server = FakeServer::start(|_, _| put_succeeded());
    let client = client_without_map(&[format!("http://{}", closed_address()), server.url()]);
    client.put(b"k", "v", Precondition::Always).await.unwrap();
    client.put(b"k", "v", Precondition::Always).await.unwrap();
    let requests = server.requests_to("/kv/k");
    assert_eq!(requests.len(), 2);
    assert_eq!(
        requests[0].connection_number, requests[1].connection_number,
        "the connection must be reused"
    );
}

#[tokio::test]
async fn a_write_fails_as_unavailable_if_no_server_is_reachable() {
    let mut settings =
        client_without_map(&[format!("http://{}", closed_address())]).settings().clone();
    settings.timeout = Duration::from_millis(100);
    let error = Client::new(settings).put(b"k", "v", Precondition::Always).await.unwrap_err();
    assert!(matches!(error, Error::Unavailable(_)), "{error:?}");
}

#[tokio::test]
async fn a_read_is_sent_to_the_next_server_if_one_does_not_answer() {
    let silent = FakeServer::start(|_, _| Reaction::Silence);
    let server = FakeServer::start(|_, _| get_succeeded("blue"));
    let client = client_without_map(&[silent.url(), server.url()]);
    let record = client.get(b"k", Default::default()).await.unwrap();
    assert_eq!(&record.unwrap().value[..], b"blue");
    wait_until("the silent server has the read", || !silent.requests_to("/kv/k").is_empty());
}

/// The server closes an idle connection between two requests. The second request must use a new
/// connection. If it were sent on the closed one, it would fail with an unknown outcome.
#[tokio::test]
async fn a_closed_idle_connection_is_replaced() {
    let body = r#"{"key":"k","revision":7,"version":1,"created":true}"#;
    let server =
        FakeServer::start(|_, _| Reaction::AnswerAndClose(201, Vec::new(), body.to_owned()));
    let client = client_without_map(&[server.url()]);
    for count in 1..=3 {
        client.put(b"k", "v", Precondition::Always).await.unwrap();
        wait_until("the server has closed the connection", || server.closed_count() == count);
        // The only task is that of the connection. It ends when the client notices the close.
        let task_end = async {
            while 0 < tokio::runtime::Handle::current().metrics().num_alive_tasks() {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::time::timeout(TIMEOUT, task_end).await.expect("the client notices the close");
    }
    assert_eq!(server.requests_to("/kv/k").len(), 3);
}

#[tokio::test]
async fn each_refusal_has_its_own_error() {
    let server = FakeServer::start(|request, _| match request.path() {
        "/kv/condition" => answer(
            412,
            r#"{"type":"urn:kv:precondition","outcome":"not_applied","current_revision":9}"#,
        ),
        "/kv/large" => error_answer(413, "too-large", Some("not_applied")),
        "/kv/denied" => error_answer(403, "denied", Some("not_applied")),
        "/kv/none" => error_answer(404, "no-key", None),
        _ => answer(200, "<html>"),
    });
    let client = client_without_map(&[server.url()]);
    let put = async |key: &str| client.put(key.as_bytes(), "v", Precondition::AtRevision(3)).await;
    let error = put("condition").await.unwrap_err();
    assert_eq!(error, Error::ConditionFailed { current_revision: Some(9) });
    assert_eq!(server.requests_to("/kv/condition")[0].header("if-match"), "\"3\"");
    assert!(matches!(put("large").await, Err(Error::TooLarge(_))));
    assert!(matches!(put("denied").await, Err(Error::Denied(_))));
    assert!(matches!(put("other").await, Err(Error::InvalidAnswer(_))));
    assert_eq!(client.get(b"none", Default::default()).await, Ok(None));
}

fn to_cluster_name(name: &str) -> ClusterName {
    ClusterName::new(name).unwrap()
}

/// A map of two clusters with one server each, and a key that cluster `a` owns.
fn two_cluster_map_and_key(a_url: &str, b_url: &str) -> (ShardMap, String) {
    let members = vec![
        Member::new(to_cluster_name("a"), vec![a_url.to_owned()]),
        Member::new(to_cluster_name("b"), vec![b_url.to_owned()]),
    ];
    let map = ShardMap::with_members("kv", SlotBits::DEFAULT, 0, members).unwrap();
    let keys = (0..).map(|number| format!("k{number}"));
    let key =
        keys.into_iter().find(|key| map.route(key.as_bytes()).member.id == to_cluster_name("a"));
    (map, key.unwrap())
}

/// A map with the id of its store. Without the id, a client fetches the map again after a second.
fn map_with_store_id(map: &ShardMap) -> Reaction {
    Reaction::Answer(200, vec![format!("{STORE_ID}: 1398240fa66e0b35")], map.to_json())
}

/// A redirect as the daemon writes it.
fn redirect(moved: &Moved) -> Reaction {
    let mut body = json!(moved);
    body["type"] = json!("urn:kv:moved");
    body["outcome"] = json!("not_applied");
    answer(421, body.to_string())
}

/// A server that returns this shard map, and answers all other requests with `answer_key_request`.
fn server_with_map(
    map: impl Fn() -> ShardMap + Send + Sync + 'static,
    answer_key_request: impl Fn(&ShardMap) -> Reaction + Send + Sync + 'static,
) -> FakeServer {
    FakeServer::start(move |request, _| match request.path() {
        "/carp" => answer(200, map().to_json()),
        _ => answer_key_request(&map()),
    })
}

#[tokio::test]
async fn each_key_goes_to_its_owner_with_the_epoch() {
    let b = FakeServer::start(|_, _| put_succeeded());
    let b_url = b.url();
    let a = FakeServer::start(move |request, _| match request.path() {
        "/carp" => {
            let own_url = format!("http://{}", request.header("host"));
            map_with_store_id(&two_cluster_map_and_key(&own_url, &b_url).0)
        }
        _ => put_succeeded(),
    });
    let (map, _) = two_cluster_map_and_key(&a.url(), &b.url());
    let client = client(&[a.url()]);
    for number in 0..20 {
        let key = format!("k{number}");
        client.put(key.as_bytes(), "v", Precondition::Always).await.unwrap();
        let owner =
            if map.route(key.as_bytes()).member.id == to_cluster_name("a") { &a } else { &b };
        let requests = owner.requests_to(&format!("/kv/{key}"));
        assert_eq!((requests.len(), requests[0].header("carp-epoch")), (1, "1"), "{key}");
    }
    assert_eq!(a.requests_to("/carp").len(), 1, "the map must be fetched only once");
}

#[tokio::test]
async fn a_redirect_is_followed_and_remembered() {
    let b = FakeServer::start(|_, _| put_succeeded());
    let b_url = b.url();
    let a = FakeServer::start(move |request, _| {
        let (map, key) =
            two_cluster_map_and_key(&format!("http://{}", request.header("host")), &b_url);
        let moved = Moved {
            slot: map.slot(key.as_bytes()),
            owner: to_cluster_name("b"),
            slot_epoch: 2,
            epoch: Epoch(2),
            urls: vec![b_url.clone()],
        };
        match request.path() {
            "/carp" => answer(200, map.to_json()),
            _ => redirect(&moved),
        }
    });
    let (_, key) = two_cluster_map_and_key(&a.url(), &b.url());
    let client = client(&[a.url()]);
    client.put(key.as_bytes(), "v", Precondition::Always).await.unwrap();
    client.put(key.as_bytes(), "v", Precondition::Always).await.unwrap();
    let path = format!("/kv/{key}");
    assert_eq!((a.requests_to(&path).len(), b.requests_to(&path).len()), (1, 2));
}

/// A server whose map has two clusters, both at the server's own URL. `react` answers the requests
/// for keys. Its arguments are the number of earlier requests, and a function that builds a
/// redirect with a given slot epoch (a number that grows each time the slot moves).
fn server_redirecting_to_itself(
    react: impl Fn(usize, &dyn Fn(u32) -> Reaction) -> Reaction + Send + Sync + 'static,
) -> FakeServer {
    FakeServer::start(move |request, earlier_requests| {
        let own_url = format!("http://{}", request.header("host"));
        let (map, _) = two_cluster_map_and_key(&own_url, &own_url);
        let (slot, epoch) = (map.slot(b"k"), Epoch(1));
        let redirect_with = |slot_epoch| {
            redirect(&Moved {
                slot,
                owner: to_cluster_name("b"),
                slot_epoch,
                epoch,
                urls: vec![own_url.clone()],
            })
        };
        match request.path() {
            "/carp" => answer(200, map.to_json()),
            _ => react(earlier_requests, &redirect_with),
        }
    })
}

#[tokio::test]
async fn a_write_follows_a_slot_that_moves_again_and_again() {
    let server =
        server_redirecting_to_itself(|earlier_requests, redirect_with| match earlier_requests {
            0..10 => redirect_with(earlier_requests as u32 + 2),
            // A node that lags behind points back to an earlier owner.
            10 => redirect_with(3),
            11 => error_answer(503, "moving", Some("not_applied")),
            _ => put_succeeded(),
        });
    client(&[server.url()]).put(b"k", "v", Precondition::Always).await.unwrap();
    assert_eq!(server.requests_to("/kv/k").len(), 13);
}

#[tokio::test]
async fn outdated_redirects_are_retried_with_pauses_until_the_timeout() {
    let server = server_redirecting_to_itself(|_, redirect_with| redirect_with(1));
    let timeout = Duration::from_secs(1);
    let client = Client::new(Settings { timeout, ..client(&[server.url()]).settings().clone() });
    let error = client.put(b"k", "v", Precondition::Always).await.unwrap_err();
    assert!(matches!(error, Error::NotApplied(_)), "{error:?}");
    assert!(server.requests_to("/kv/k").len() < 10);
}

/// Repeating the write is safe, because the answers that a cluster stores for deduplication move to
/// the new owner together with the keys.
#[tokio::test]
async fn a_write_with_unknown_outcome_is_repeated_at_the_new_owner() {
    let server =
        server_redirecting_to_itself(|earlier_requests, redirect_with| match earlier_requests {
            0 => Reaction::Close,
            1 => redirect_with(2),
            _ => put_succeeded(),
        });
    let settings =
        Settings { idempotent_writes: true, ..client(&[server.url()]).settings().clone() };
    Client::new(settings).put(b"k", "v", Precondition::Always).await.unwrap();
    let requests = server.requests_to("/kv/k");
    assert_ne!(requests[0].header("idempotency-key"), "");
    assert_eq!(requests[0].header("idempotency-key"), requests[2].header("idempotency-key"));
}

#[tokio::test]
async fn a_watch_stays_with_the_new_owner_despite_an_outdated_redirect() {
    let moved = |slot_epoch, url: &str| {
        let urls = vec![url.to_owned()];
        Moved { slot: Slot(1), owner: to_cluster_name("b"), slot_epoch, epoch: Epoch(1), urls }
    };
    let new_owner = FakeServer::start(move |_, earlier_requests| match earlier_requests {
        0 => redirect(&moved(1, "http://127.0.0.1:1")),
        _ => answer(200, "id: 12.0\nevent: delete\ndata: {\"key\":\"k\",\"revision\":12}\n\n"),
    });
    let last_event =
        format!("id: 8\nevent: moved\ndata: {}\n\n", moved(2, &new_owner.url()).to_json());
    let old_owner = FakeServer::start(move |_, _| answer(200, last_event.clone()));
    let options = WatchOptions { range: KeyRange::of_key(b"k"), ..WatchOptions::default() };
    let mut watcher = client_without_map(&[old_owner.url()]).watch(options).await;
    assert_eq!(watcher.next().await.unwrap().unwrap().id.revision, 12);
    assert_eq!(old_owner.requests_to("/watch").len(), 1);
    assert!(
        new_owner.requests_to("/watch")[..2].iter().all(|it| it.header("last-event-id") == "8")
    );
}

/// If a server returns an older map than the client already has, the client asks the next server.
#[tokio::test]
async fn a_server_with_an_older_map_is_skipped() {
    let map_description = |epoch: u64| {
        json!({ "carp": 2, "name": "kv", "epoch": epoch, "members": [{ "id": "a" }] }).to_string()
    };
    let map_json = move |epoch| {
        ShardMap::create_from_json(map_description(epoch).as_bytes()).unwrap().to_json()
    };
    let lagging = FakeServer::start(move |_, earlier_requests| {
        answer(200, map_json([2, 1][earlier_requests.min(1)]))
    });
    let other = FakeServer::start(move |_, earlier_requests| {
        answer(200, map_json([3, 1][earlier_requests.min(1)]))
    });
    let client = client(&[lagging.url(), other.url()]);
    for epoch in [2, 3, 3] {
        assert_eq!(client.shard_map().await.unwrap().unwrap().epoch(), Epoch(epoch));
    }
}

#[tokio::test]
async fn an_answer_with_a_larger_epoch_makes_the_client_fetch_the_map() {
    let b = FakeServer::start(|_, _| get_succeeded("of b"));
    let b_url = b.url();
    let a = FakeServer::start(move |request, earlier_requests| {
        let (mut map, _) =
            two_cluster_map_and_key(&format!("http://{}", request.header("host")), &b_url);
        let plan = map.plan(Change::Drain(to_cluster_name("a"))).unwrap();
        let drain_a = |map: &mut ShardMap| map.apply_plan_at_once(&plan).unwrap();
        if request.path() == "/carp" {
            if 0 < earlier_requests {
                drain_a(&mut map);
            }
            return map_with_store_id(&map);
        }
        let headers = ["etag: \"7\"", "kv-create-revision: 1", "kv-version: 3", "carp-epoch: 2"];
        Reaction::Answer(200, headers.map(str::to_owned).to_vec(), "of a".to_owned())
    });
    let (_, key) = two_cluster_map_and_key(&a.url(), &b.url());
    let client = client(&[a.url()]);
    let (mut values, deadline) = (Vec::new(), Instant::now() + TIMEOUT);
    while values.last().is_none_or(|value| value == "of a") && Instant::now() < deadline {
        let record = client.get(key.as_bytes(), Default::default()).await.unwrap().unwrap();
        values.push(String::from_utf8(record.value.to_vec()).unwrap());
    }
    assert_eq!((values[0].as_str(), values.last().unwrap().as_str()), ("of a", "of b"));
    assert_eq!(a.requests_to("/carp").len(), 2);
    let path = format!("/kv/{key}");
    assert_eq!(b.requests_to(&path)[0].header("carp-epoch"), "2");
}

/// If one cluster has no map, for example because it is new, the client asks the other clusters.
#[tokio::test]
async fn a_cluster_without_a_map_does_not_hide_the_map_of_another_cluster() {
    let new_cluster = FakeServer::start(|_, earlier_requests| match earlier_requests {
        0 => Reaction::Close,
        _ => error_answer(404, "no-map", None),
    });
    let new_url = new_cluster.url();
    let old_cluster = FakeServer::start(move |request, earlier_requests| {
        let (mut map, _) =
            two_cluster_map_and_key(&format!("http://{}", request.header("host")), &new_url);
        match earlier_requests {
            0 => {}
            1 => map
                .apply_plan_at_once(&map.plan(Change::Drain(to_cluster_name("a"))).unwrap())
                .unwrap(),
            _ => return error_answer(404, "no-map", None),
        }
        answer(200, map.to_json())
    });
    let client = client(&[new_cluster.url(), old_cluster.url()]);
    let fetch_epoch = async || client.shard_map().await.unwrap().map(|map| map.epoch());
    assert_eq!(fetch_epoch().await, Some(Epoch(1)));
    assert_eq!(fetch_epoch().await, Some(Epoch(2)));
    assert_eq!(fetch_epoch().await, None, "no server has a map any more");
    let count = || old_cluster.requests_to("/carp").len() + new_cluster.requests_to("/carp").len();
    let count_before = count();
    assert_eq!(fetch_epoch().await, None);
    assert_eq!(
        count(),
        count_before + 1,
        "a client that has no map must stop asking once one server answers that there is none"
    );
}

#[tokio::test]
async fn if_the_owner_does_not_answer_a_newer_map_is_fetched() {
    let dead_url = format!("http://{}", closed_address());
    let a = FakeServer::start(move |request, earlier_requests| {
        let own_url = format!("http://{}", request.header("host"));
        match request.path() {
            "/carp" if earlier_requests == 0 => {
                answer(200, two_cluster_map_and_key(&dead_url, &own_url).0.to_json())
            }
            "/carp" => {
                let (mut map, _) = two_cluster_map_and_key(&dead_url, &own_url);
                map.apply_plan_at_once(&map.plan(Change::Drain(to_cluster_name("a"))).unwrap())
                    .unwrap();
                answer(200, map.to_json())
            }
            _ => put_succeeded(),
        }
    });
    let (_, key) = two_cluster_map_and_key("http://127.0.0.1:1", &a.url());
    client(&[a.url()]).put(key.as_bytes(), "v", Precondition::Always).await.unwrap();
    assert_eq!(a.requests_to(&format!("/kv/{key}"))[0].header("carp-epoch"), "2");
}

/// An unencrypted connection must not be reused for an `https://` URL of the same server.
#[tokio::test]
async fn a_connection_is_only_reused_for_the_same_url() {
    let server = FakeServer::start(|_, _| put_succeeded());
    let client = client_without_map(&[server.url()]);
    client.put(b"k", "v", Precondition::Always).await.unwrap();
    let https_url = server.url().replace("http:", "https:").parse().unwrap();
    let result = client.request_to_server(&https_url, HttpRequest::get("/secret")).await;
    assert!(matches!(result, Err(Error::Unavailable(_))), "{result:?}");
    assert!(server.requests_to("/secret").is_empty());
}

/// A failed backup is not retried at another cluster of the shard map, which holds different keys.
#[tokio::test]
async fn a_backup_comes_only_from_the_given_servers() {
    let b = FakeServer::start(|_, _| answer(200, "the keys of b"));
    let b_url = b.url();
    let a = FakeServer::start(move |request, earlier_requests| match request.path() {
        "/carp" => {
            let own_url = format!("http://{}", request.header("host"));
            answer(200, two_cluster_map_and_key(&own_url, &b_url).0.to_json())
        }
        _ if earlier_requests == 0 => error_answer(429, "busy", None),
        _ => error_answer(403, "denied", None),
    });
    let client = client(&[a.url()]);
    assert!(client.shard_map().await.unwrap().is_some());
    assert!(matches!(client.backup().await, Err(Error::Unavailable(_))));
    assert!(matches!(client.backup().await, Err(Error::Denied(_))));
    assert!(b.requests_to("/backup").is_empty());
}

#[tokio::test]
async fn the_name_of_a_member_is_percent_encoded() {
    let server = FakeServer::start(|_, _| error_answer(404, "no-node", None));
    let error = client_without_map(&[server.url()]).remove_member("node 4").await.unwrap_err();
    assert!(matches!(error, Error::InvalidRequest(_)), "{error:?}");
    assert_eq!(server.requests_to("/cluster/nodes/node%204").len(), 1);
}

/// The client must notice that there are several clusters even without the shard map, which a node
/// that has just started cannot return yet. The sign is a `cluster` field in the node's answer.
/// The client then repeats the request with `scatter=true`, which asks all clusters.
#[tokio::test]
async fn all_clusters_are_asked_even_if_the_map_is_not_known() {
    let server = FakeServer::start(|request, _| {
        let cluster_field = match request.target.contains("scatter=true") {
            true => "",
            false => ",\"cluster\":\"a\"",
        };
        match request.path() {
            "/carp" => error_answer(404, "no-map", None),
            _ if request.target.contains("prefix=old") => {
                answer(200, format!("{{\"deleted\":2,\"revision\":9{cluster_field}}}"))
            }
            _ => answer(200, format!("{{\"items\":[],\"count\":0,\"revision\":9{cluster_field}}}")),
        }
    });
    let client = client(&[server.url()]);
    let page = client.list(Default::default()).next_page(10).await.unwrap();
    assert_eq!((page.revision, server.requests_to("/kv").len()), (None, 2));
    // The first request and its repetition each delete two keys.
    assert_eq!(client.delete_prefix(b"old").await.unwrap().deleted, 4);
    assert_eq!(server.requests_to("/kv").len(), 4);
}

#[tokio::test]
async fn a_list_covers_all_clusters_if_there_are_several() {
    let page = r#"{"items":[{"key":"a","value":"1","revision":1,"create_revision":1,"version":1}],
        "next":null,"count":1,"revision":1}"#;
    let without_map = FakeServer::start(move |request, _| match request.path() {
        "/carp" => error_answer(404, "no-route", None),
        _ => answer(200, page),
    });
    let map = || two_cluster_map_and_key("http://127.0.0.1:1", "http://127.0.0.1:2").0;
    let with_two_clusters = server_with_map(map, move |_| answer(200, page));
    for (server, should_scatter) in [(without_map, false), (with_two_clusters, true)] {
        let client = client(&[server.url()]);
        let page = client.list(Default::default()).next_page(10).await.unwrap();
        assert_eq!((page.items.len(), page.has_more), (1, false));
        assert_eq!(server.requests_to("/kv")[0].target.contains("scatter=true"), should_scatter);
    }
}

/// Regression: a watch that got no events reported `Unavailable` as soon as its connection broke,
/// if that connection had lasted longer than the timeout.
#[tokio::test]
async fn a_quiet_watch_reconnects_without_an_error() {
    const SHORT_TIMEOUT: Duration = Duration::from_secs(3);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        let progress = "id:7\nevent:progress\ndata:{\"revision\":7}";
        let delete = "id:8.0\nevent:delete\ndata:{\"key\":\"k\",\"revision\":8}";
        for message in [progress, delete] {
            let mut connection = Connection::from(listener.accept().unwrap().0);
            connection.read_head().unwrap();
            let response = format!("HTTP/1.1 200 OK\r\nkv-revision: 7\r\n\r\n{message}\n\n");
            connection.send(response.as_bytes()).unwrap();
            std::thread::sleep(SHORT_TIMEOUT + Duration::from_millis(100));
        }
    });
    let mut settings = client_without_map(&[url]).settings().clone();
    settings.timeout = SHORT_TIMEOUT;
    let mut watcher = Client::new(settings).watch(WatchOptions::default()).await;
    assert_eq!(watcher.next().await.unwrap().unwrap().key, "k");
}
