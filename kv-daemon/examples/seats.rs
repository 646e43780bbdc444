//! A service that sells 100 seats. A customer holds a seat for a minute, and then buys it. Any node answers.
//!
//! It uses only raft-core with the feature `tls`, serde, tokio and warp, and is in this package because
//! kv-daemon has those already.
//!
//! ```text
//! cargo run --bin kv -- dev certs tls
//! ALL="127.0.0.1:7001 127.0.0.1:7002 127.0.0.1:7003"
//! cargo run --example seats -- data/1 tls 127.0.0.1:8001 127.0.0.1:7001 $ALL
//! cargo run --example seats -- data/2 tls 127.0.0.1:8002 127.0.0.1:7002 $ALL
//! cargo run --example seats -- data/3 tls 127.0.0.1:8003 127.0.0.1:7003 $ALL
//! curl -X POST localhost:8001/hold/ada -H "Request-Id: $(date +%s)000-a"      # 1
//! curl -X POST localhost:8002/buy/1/ada -H "Request-Id: $(date +%s)000-b"     # 1
//! curl localhost:8003/sold                                                    # {"1":"ada"}
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, SystemTime};

use raft_core::prelude::*;
use serde::{Deserialize, Serialize};
use tokio::signal::unix::{SignalKind, signal};
use warp::Filter;
use warp::http::StatusCode;
use warp::reply::{Reply, Response, json, with_status};

type Service = Handle<Typed<Seats>>;

#[derive(Serialize, Deserialize)]
struct Seats {
    hold_time: Duration,
    free: BTreeSet<u32>,
    /// For whom, and until when.
    held: BTreeMap<u32, (String, SystemTime)>,
    sold: BTreeMap<u32, String>,
}

#[derive(Serialize, Deserialize)]
enum Command {
    Hold(String),
    Buy(u32, String),
    EndHolds,
}

impl TypedState for Seats {
    type Command = Command;
    /// The seat; `None` if there is none to hold, or the customer does not hold it.
    type Reply = Option<u32>;
    const SESSIONS: Option<Sessions<Option<u32>>> = Some(Sessions::from_level(0));

    fn apply_with(&mut self, command: Command, context: ApplyContext) -> Option<u32> {
        let now = context.time();
        match command {
            Command::Hold(customer) => {
                let seat = self.free.pop_first()?;
                self.held.insert(seat, (customer, now + self.hold_time));
                Some(seat)
            }
            Command::Buy(seat, customer) => {
                self.held.get(&seat).filter(|(holder, end)| *holder == customer && now < *end)?;
                self.held.remove(&seat);
                self.sold.insert(seat, customer);
                Some(seat)
            }
            Command::EndHolds => {
                let ended = self.held.extract_if(.., |_, (_, end)| *end <= now);
                self.free.extend(ended.map(|(seat, _)| seat));
                None
            }
        }
    }
}

fn main() -> Result<(), Box<dyn Error>> {
    run(&Vec::from_iter(std::env::args().skip(1)), Duration::from_secs(60))
}

pub(crate) fn run(args: &[String], hold_time: Duration) -> Result<(), Box<dyn Error>> {
    let [dir, tls_dir, http_address, own_address, members @ ..] = args else {
        return Err(
            "usage: seats DIRECTORY TLS_DIRECTORY HTTP_ADDRESS OWN_ADDRESS ALL_ADDRESSES...".into(),
        );
    };
    let file = |name| Path::new(tls_dir).join(name);
    let tls = Tls::from_files(file("ca.pem"), file("node.pem"), file("node-key.pem"))?;
    let tcp = TcpOptions { access: AllowedPeers::Tls(tls), ..TcpOptions::default() };
    let transport = TcpTransport::bind_with(own_address, tcp)?;
    // Only a new cluster takes this state.
    let (free, held, sold) = (BTreeSet::from_iter(1..=100), BTreeMap::new(), BTreeMap::new());
    let state = Typed::new(Seats { hold_time, free, held, sold });
    let node = Node::open_member(dir, MemberOptions::form(members), state, transport)?;

    let service = node.handle();
    let sweeper = std::thread::spawn(move || sweep(&service));
    tokio::runtime::Runtime::new()?.block_on(serve(node.handle(), http_address.parse()?))?;
    node.stop()?;
    sweeper.join().map_err(|_| "the sweeper has panicked".into())
}

/// Ends the holds that are due, while this node leads. Returns when the node has stopped.
fn sweep(service: &Service) {
    while let Some(lead) = service.leadership().wait() {
        let mut ended = lead.ended();
        while ended.wait_timeout(Duration::from_millis(200)).is_none() {
            let now = SystemTime::now();
            let is_due = service.read(move |seats| seats.held.values().any(|(_, end)| *end <= now));
            if is_due.wait() == Ok(true) {
                // After an error, the next round or the next leader tries again.
                drop(lead.submit(Command::EndHolds).wait());
            }
        }
    }
}

/// Serves until Ctrl-C or SIGTERM, and then finishes the requests that have begun.
async fn serve(service: Service, address: SocketAddr) -> Result<(), Box<dyn Error>> {
    let service = warp::any().map(move || service.clone());
    let hold = warp::path!("hold" / String).map(Command::Hold);
    let buy = warp::path!("buy" / u32 / String).map(Command::Buy);
    let command = warp::post().and(hold.or(buy).unify()).and(warp::header("request-id"));
    let command = command.and(service.clone()).then(submit);
    let sold = warp::path!("sold").and(service.clone()).then(list_sold);
    let ready = warp::path!("ready").and(service.clone()).map(|it: Service| match it.is_ready() {
        true => StatusCode::OK,
        false => StatusCode::SERVICE_UNAVAILABLE,
    });
    let metrics = warp::path!("metrics").and(service).map(|it: Service| it.prometheus_metrics());

    let mut terminate = signal(SignalKind::terminate())?;
    let stop = async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = tokio::signal::ctrl_c() => {}
        }
    };
    let listener = tokio::net::TcpListener::bind(address).await?;
    let routes = command.or(warp::get().and(sold.or(ready).or(metrics)));
    warp::serve(routes).incoming(listener).graceful(stop).run().await;
    Ok(())
}

async fn submit(command: Command, id: CommandId, service: Service) -> Response {
    match service.submit_once(&id, command).await {
        Ok(Some(seat)) => json(&seat).into_response(),
        Ok(None) => failure(StatusCode::CONFLICT, "no seat is free, or the hold has ended"),
        // The client repeats its request with the same id, at any node.
        Err(error @ OnceError::Unknown(_)) => failure(StatusCode::SERVICE_UNAVAILABLE, error),
        Err(error) => failure(StatusCode::UNPROCESSABLE_ENTITY, error),
    }
}

async fn list_sold(service: Service) -> Response {
    match service.read(|seats| seats.sold.clone()).await {
        Ok(sold) => json(&sold).into_response(),
        Err(error) => failure(StatusCode::SERVICE_UNAVAILABLE, error),
    }
}

fn failure(status: StatusCode, why: impl std::fmt::Display) -> Response {
    with_status(format!("{why}\n"), status).into_response()
}
