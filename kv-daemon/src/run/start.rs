//! The start of a server: its ports, its state, and the threads that serve connections.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use kv_client::internal::denied;
use raft_core::internal::Deadlines;
use raft_core::internal::bootstrap::Identity;
use tokio::runtime;
use tokio::task::JoinSet;
use warp::Filter;

use super::data_dir::{arguments_for_data_dir, load_cluster, open_dir};
use super::exit::{ExitCause, storage_error_exit};
use super::forming::cluster_settings;
use super::node_task::NodeTask;
use super::{DamagedDir, Exit, Server, SharedRaftNode, StartupFiles, forgotten_id};
use crate::config::{Config, format_host_port};
use crate::connection::accept::{AcceptLoop, listen};
use crate::connection::list_threads::ListThreads;
use crate::connection::open_files::CLIENT_CONNECTIONS_PER_REMOTE_REQUEST;
use crate::connection::routing::{Handlers, Runtimes};
use crate::connection::tls::ConnectionSecurity;
use crate::connection::workers::{RuntimeThread, Workers};
use crate::front::etcd;
use crate::front::http::request::HttpApi;
use crate::front::http::{dispatch, metrics_port};
use crate::front::shared::Shared;
use crate::node::access::outsiders::OwnNames;
use crate::node::access::token_gate;
use crate::node::tasks::{first_clients, machine, problem_log, slowness};
use crate::node::ticks::{announce_ticks, next_tick};
use crate::node::{KvNode, NodeTls};
use crate::sharding::ShardingState;
use crate::spawn;
use crate::transport::{PeerServer, PeerThreads, discovery, routes as peer_routes};

/// How often the files with certificates and tokens are checked for changes.
const FILE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

impl Server {
    /// Starts to listen and opens the data directory. Forming a cluster and reading the log
    /// continue in the background; `/readyz` reports when both are done.
    pub async fn start(config: Config) -> Result<Server, Exit> {
        Server::start_replacing(None, config).await.map_err(|it| it.exit)
    }

    /// Like [`Server::start`]. If `damaged_dir` is given, starts a new node that replaces the node
    /// with that damaged data directory.
    pub(super) async fn start_replacing(
        damaged_dir: Option<DamagedDir>,
        config: Config,
    ) -> Result<Server, ExitCause> {
        let StartupFiles { initial_map, mut security, node_tls, tokens, data_dir_opener } =
            StartupFiles::read(&config)?;
        security.audits_writes = config.flags.audit_writes;
        let security = Arc::new(security);
        let tls = NodeTls {
            between_nodes: node_tls.clone(),
            is_used_by_clients: config.security.client_tls.is_some(),
            names_clients: matches!(config.security.client_tls, Some((_, Some(_)))),
        };
        // Each request to another cluster needs a socket, so these requests are limited too.
        let remote_requests_max =
            config.http.connections_max.div_ceil(CLIENT_CONNECTIONS_PER_REMOTE_REQUEST);
        let sharding = ShardingState::new(
            config.cluster_name.clone(),
            initial_map,
            node_tls,
            remote_requests_max,
        );
        let accept_thread = RuntimeThread::start("accept").map_err(Exit::no_thread)?;
        let accept_runtime = accept_thread.handle();
        let listen_on = |port| {
            let host = config.flags.host.clone();
            spawn::run_on(&accept_runtime, async move { listen(&host, port).await })
        };
        let listener = match listen_on(config.flags.port).await {
            Ok(listener) => listener,
            Err(error) => return Err(listen_error(&config, &error).await.into()),
        };
        let address = listener.local_addr().map_err(|error| Exit::other(error.to_string()))?;
        let mut listeners = vec![listener];
        for (flag, port) in
            [("--http-port", config.flags.http_port), ("--grpc-port", config.flags.grpc_port)]
        {
            let Some(port) = port.filter(|port| *port != address.port()) else { continue };
            let port_error = |why| Exit::other(format!("{flag} {port} cannot be used: {why}"));
            listeners.push(listen_on(port).await.map_err(port_error)?);
        }
        let mut metrics_listener = None;
        if let Some(port) = config.flags.metrics_port {
            let port_error =
                |why| Exit::other(format!("--metrics-port {port} cannot be used: {why}"));
            metrics_listener = Some(listen_on(port).await.map_err(port_error)?);
        }
        let dir = open_dir(&config, &data_dir_opener, damaged_dir.as_ref(), address.port())?;
        let me = Identity {
            node_id: dir.meta().node_id,
            name: dir.meta().name.clone(),
            address: config.advertised_address(address.port()),
        };
        let value_bytes_max = config.flags.max_value_size;
        let mut node = KvNode::new(
            me,
            (cluster_settings(&config, damaged_dir.is_some()), config.flags.election_timeout),
            value_bytes_max,
            config.shares(),
            sharding,
            tls,
            config.to_json(),
        );
        node.tokens = tokens;
        node.level_max = config.flags.level_max();
        node.own_names = OwnNames::new(&config, node.sharding.initial_map.as_ref(), &security);
        node.surroundings().missing_id_advice = forgotten_id::advice(&config, &data_dir_opener);
        node.surroundings().arguments_for_data_dir = arguments_for_data_dir(&config);
        let node = Arc::new(node);
        node.pools.users.get_or_init(|| Arc::<KvNode>::downgrade(&node));
        load_cluster(&node, &dir)?;
        spawn::task(announce_ticks());
        spawn::task(Arc::clone(&node).watch_memory());
        node.spawn_watched("measure the machine", machine::run(Arc::clone(&node), config.clone()));
        node.spawn_watched("notice slowness", slowness::run(Arc::clone(&node)));
        node.spawn_watched("log its problems", problem_log::run(Arc::clone(&node)));
        node.spawn_watched(
            "let clients in",
            first_clients::run(Arc::clone(&node), config.flags.election_timeout),
        );
        let is_exempt = config.security.token_file.is_some()
            || config.security.node_tls.is_none()
            || config.flags.allow_no_tokens;
        node.set_token_gate(
            token_gate::load(&dir, is_exempt).map_err(|it| storage_error_exit(&it))?,
        );
        let (hello_node, settings_node) = (Arc::clone(&node), Arc::clone(&node));
        let peer_server = PeerServer::new(move || hello_node.hello());
        node.load_rights_state(&dir, &peer_server).map_err(|it| storage_error_exit(&it))?;
        node.sharding
            .serving
            .load(&dir, config.flags.restore_alone)
            .map_err(|it| storage_error_exit(&it))?;
        peer_server.on_settings_request(move || settings_node.settings_in_force());
        let stake_node = Arc::clone(&node);
        peer_server.on_stake_request(move || serde_json::json!(stake_node.stake()));
        let list_threads = ListThreads::start(config.http.cores, node.shares.responses)
            .map_err(Exit::no_thread)?;
        let shared =
            Arc::new(Shared::new(Arc::clone(&node), config.http.clone(), list_threads.handle()));
        let api = Arc::new(HttpApi::new(Arc::clone(&shared), !config.flags.no_ui));
        node.spawn_watched(
            "reload certificates and tokens",
            refresh_files(Arc::clone(&shared), Arc::clone(&security)),
        );
        let handlers = Handlers {
            peers: dispatch::other_host_filter(Arc::clone(&api))
                .or(peer_routes(peer_server.clone()))
                .unify()
                .boxed(),
            etcd_json: etcd::gateway::filter(Arc::clone(&shared)),
            clients: dispatch::client_filter(Arc::clone(&api)),
            grpc: etcd::grpc::connection_handler(shared),
            runtimes: Runtimes {
                accept: accept_runtime.clone(),
                list: list_threads.handle(),
                background: runtime::Handle::current(),
            },
        };
        let workers = Workers::start(config.http.cores).map_err(Exit::no_thread)?;
        let control_thread = RuntimeThread::start("peer-control").map_err(Exit::no_thread)?;
        let log_thread = RuntimeThread::start("peer-log").map_err(Exit::no_thread)?;
        let peer_threads = PeerThreads {
            outgoing: workers.first_runtime(),
            control: control_thread.handle(),
            log: log_thread.handle(),
            bulk: runtime::Handle::current(),
        };
        let limits = config.http.clone();
        let raft_node = SharedRaftNode::default();
        let task = NodeTask {
            config,
            damaged_dir,
            dir_opener: data_dir_opener,
            node: Arc::clone(&node),
            peer_server,
            raft_node: raft_node.clone(),
            peer_threads,
        };
        task.offer_levels(&dir);
        let accept_loop = AcceptLoop::start(
            listeners,
            limits,
            workers,
            security,
            handlers,
            node.lifecycle.clone(),
            &node.pools,
        );
        let mut metrics_task = JoinSet::new();
        if let Some(listener) = metrics_listener {
            metrics_task.spawn_on(metrics_port::serve(listener, api).boxed(), &accept_runtime);
        }
        let node_task = spawn::task(async move { task.run(dir).await.unwrap_or_else(|exit| exit) });
        Ok(Server {
            node,
            address,
            accept_loop,
            metrics_task,
            raft_node,
            node_task,
            _threads: [accept_thread, control_thread, log_thread],
            _list_threads: list_threads,
        })
    }
}

/// Reads certificates and tokens again when their files change.
async fn refresh_files(shared: Arc<Shared>, security: Arc<ConnectionSecurity>) {
    while !shared.node.is_stopping() {
        let of_peers = shared.node.tls.between_nodes.as_ref().map(|it| it.reload_if_changed());
        let [of_clients, of_nodes] = security.reload_if_changed();
        let tokens = shared.node.tokens.as_ref().map(|it| it.reload_if_changed());
        let what = "the certificates";
        let results =
            [(what, of_clients), (what, of_nodes), (what, of_peers), ("the tokens", tokens)];
        {
            let mut known = shared.node.surroundings();
            known.certificates = security.warnings();
            for (number, (what, result)) in results.into_iter().enumerate() {
                match result {
                    None | Some(Ok(false)) => {}
                    Some(Ok(true)) => {
                        known.unusable_files.remove(&number);
                        log::info!("{what} have changed, and the new ones are in use");
                    }
                    Some(Err(why)) => {
                        let message = format!("cannot reload {what}, keeping the old ones: {why}");
                        known.unusable_files.insert(number, message);
                    }
                }
            }
        }
        next_tick(FILE_CHECK_INTERVAL).await;
    }
}

/// Explains why the port cannot be used: which process uses it, and which flag selects another
/// port.
async fn listen_error(config: &Config, error: &io::Error) -> Exit {
    let address = format_host_port(&config.flags.host, config.flags.port);
    if error.kind() != io::ErrorKind::AddrInUse {
        let message = format!("cannot listen on {address}: {error}; see --host and --port");
        return Exit::other(denied::explain(message, error));
    }
    let owner = match discovery::fetch_hello(&address, None, Deadlines::default()).await {
        Ok(hello) => format!("kv-daemon {}", hello.identity.name),
        Err(_) => "another process".to_owned(),
    };
    Exit {
        code: 10,
        message: format!("{address} is in use by {owner}: stop it, or choose another --port"),
    }
}
