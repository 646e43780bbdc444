//! The client library's values in JSON, its updates, and a watch as a stream.

use futures_util::future::join_all;
use futures_util::{FutureExt, StreamExt};
use kv_client::{Client, Error, Expiry, Precondition, PutOptions, Settings, WatchOptions};

use crate::support::TIMEOUT;
use crate::support::one_node::OneNode;

fn with_client(test: impl AsyncFnOnce(&OneNode, Client)) {
    let node = OneNode::start("");
    let mut settings = Settings::new(vec![format!("127.0.0.1:{}", node.port()).parse().unwrap()]);
    settings.timeout = TIMEOUT;
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async { test(&node, Client::new(settings)).await });
}

#[test]
fn a_value_in_json_comes_back_or_its_key_is_named() {
    with_client(async |_, client| {
        assert_eq!(client.get_json::<u64>(b"k").await, Ok(None));
        client.put_json(b"k", &["a", "b"], Precondition::Absent).await.unwrap();
        assert_eq!(client.get_json(b"k").await, Ok(Some(vec!["a".to_owned(), "b".to_owned()])));
        let wrong = client.update(b"k", |_: Option<u64>| 1).await;
        assert!(matches!(&wrong, Err(Error::Json(why)) if why.contains("`k`")), "{wrong:?}");
    });
}

#[test]
fn concurrent_updates_lose_nothing_and_keep_the_time_to_live() {
    with_client(async |node, client| {
        let options =
            PutOptions { expiry: Expiry::After { ttl_ms: 3_600_000 }, ..Default::default() };
        client.put_json(b"old", &0, options).await.unwrap();
        for key in [b"old", b"new"] {
            let updates =
                (0..20).map(|_| client.update(key, |it: Option<u64>| it.unwrap_or(0) + 1));
            let mut counts =
                Vec::from_iter(join_all(updates).await.into_iter().map(Result::unwrap));
            counts.sort_unstable();
            assert_eq!(counts, Vec::from_iter(1..=20));
        }
        assert_eq!(node.get("/kv/old").header("kv-ttl-ms"), "3600000");
    });
}

#[test]
fn a_watch_is_a_stream() {
    with_client(async |_, client| {
        let mut watcher = client.watch(WatchOptions::default()).await;
        let outside_of_tokio = || StreamExt::next(&mut watcher).now_or_never();
        assert_eq!(std::thread::scope(|it| it.spawn(outside_of_tokio).join().unwrap()), None);
        let keys = tokio::spawn(watcher.map(|it| it.unwrap().key).take(3).collect::<Vec<_>>());
        for key in [b"a", b"b", b"c"] {
            client.put(key, "1", Precondition::Always).await.unwrap();
        }
        assert_eq!(keys.await.unwrap(), ["a", "b", "c"]);
    });
}
