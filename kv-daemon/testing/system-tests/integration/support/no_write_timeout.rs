//! Nodes that never drop a client for not reading. Otherwise a test that leaves responses unread
//! would have to end within the write timeout.
//!
//! That timeout has no flag, so such a node is this test program, which runs the server's library
//! in a process of its own.

use std::process::Command;
use std::time::Duration;
use std::{env, future};

use clap::Parser;
use kv_daemon::config::{Config, Flags};
use kv_daemon::run::Server;

use super::cluster::Cluster;

/// The test that becomes the node if it finds a command line in `NODE_ARGUMENTS`.
const ENTRY_POINT: &str = "support::no_write_timeout::a_restarted_node_keeps_its_keys";

/// Restarts all nodes, each through its wrapper program, and waits until they serve.
pub fn restart(cluster: &mut Cluster, wrapper_of: impl Fn(usize) -> Command) {
    cluster.stop_all();
    for i in 0..cluster.ports().len() {
        let script = format!(
            r#"NODE_ARGUMENTS=$(printf '%s\n' "$@") exec "$0" --nocapture --exact {ENTRY_POINT}"#
        );
        let mut wrapper = wrapper_of(i);
        wrapper.args(["bash", "-c", &script]).arg(env::current_exe().unwrap());
        cluster.spawn_node_with_wrapper(i, wrapper);
    }
    cluster.start_all();
}

fn serve_until_killed(arguments: &str) {
    env_logger::Builder::new().filter_level(log::LevelFilter::Info).init();
    let mut config = Config::from_flags(Flags::parse_from(arguments.lines())).unwrap();
    config.http.write_timeout = Duration::from_secs(24 * 3600);
    // A connection counts as idle once hyper has taken the whole response.
    config.http.idle_timeout = config.http.write_timeout;
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    runtime.unwrap().block_on(async {
        let _server = Server::start(config).await.unwrap();
        future::pending::<()>().await;
    });
}

#[test]
fn a_restarted_node_keeps_its_keys() {
    if let Ok(arguments) = env::var("NODE_ARGUMENTS") {
        return serve_until_killed(&arguments);
    }
    let mut cluster = Cluster::start(1, &[]);
    cluster.put(0, "/kv/color", b"blue");
    restart(&mut cluster, |_| Command::new("env"));
    assert_eq!(cluster.get(0, "/kv/color"), b"blue");
}
