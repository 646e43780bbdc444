//! A replicated counter in a web service. Any node answers `POST /add/5` and `GET /`. The example
//! uses only raft-core, serde, tokio and warp. It is in this package because kv-daemon already
//! depends on tokio and warp.
//!
//! ```text
//! ALL="127.0.0.1:7001 127.0.0.1:7002 127.0.0.1:7003"
//! cargo run --example web_counter -- data/1 127.0.0.1:8001 127.0.0.1:7001 $ALL
//! cargo run --example web_counter -- data/2 127.0.0.1:8002 127.0.0.1:7002 $ALL
//! cargo run --example web_counter -- data/3 127.0.0.1:8003 127.0.0.1:7003 $ALL
//! curl -X POST localhost:8002/add/5
//! ```

use std::error::Error;

use raft_core::prelude::*;
use tokio::net::TcpListener;
use warp::Filter;
use warp::http::StatusCode;
use warp::reply::{WithStatus, with_status};

#[derive(Default, serde::Serialize, serde::Deserialize)]
pub(crate) struct Counter(u64);

impl TypedState for Counter {
    type Command = u64;
    type Reply = u64;

    fn apply(&mut self, amount: u64) -> u64 {
        self.0 = self.0.saturating_add(amount);
        self.0
    }
}

fn main() -> Result<(), Box<dyn Error>> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [dir, http_address, raft_address, member_addresses @ ..] = &args[..] else {
        return Err("usage: web_counter DIRECTORY HTTP_ADDRESS OWN_ADDRESS ALL_ADDRESSES...".into());
    };
    let (state, transport) = (Typed::new(Counter::default()), TcpTransport::bind(raft_address)?);
    let members = MemberOptions::form(member_addresses);
    tokio::runtime::Runtime::new()?.block_on(async {
        let node = Node::open_member_async(dir, members, state, transport).await?;
        let listener = TcpListener::bind(http_address).await?;
        tokio::select! {
            () = serve(node.handle(), listener) => {}
            signal_result = tokio::signal::ctrl_c() => signal_result?,
        }
        Ok(node.stop_async().await?)
    })
}

pub(crate) async fn serve(node: Handle<Typed<Counter>>, listener: TcpListener) {
    let with_node = warp::any().map(move || node.clone());
    let post = warp::post().and(warp::path!("add" / u64)).and(with_node.clone()).then(add);
    let get = warp::get().and(warp::path::end()).and(with_node).then(get_value);
    warp::serve(post.or(get)).incoming(listener).run().await;
}

async fn add(amount: u64, node: Handle<Typed<Counter>>) -> WithStatus<String> {
    match node.submit(amount).await {
        Ok(value) => with_status(format!("{value}\n"), StatusCode::OK),
        // The client must not simply retry this request: the amount may have been added.
        Err(error @ SubmitError::Unknown(_)) => {
            with_status(format!("{error}\n"), StatusCode::GATEWAY_TIMEOUT)
        }
        Err(error) => with_status(format!("{error}\n"), StatusCode::SERVICE_UNAVAILABLE),
    }
}

async fn get_value(node: Handle<Typed<Counter>>) -> WithStatus<String> {
    match node.read(|counter| counter.0).await {
        Ok(value) => with_status(format!("{value}\n"), StatusCode::OK),
        Err(error) => with_status(format!("{error}\n"), StatusCode::SERVICE_UNAVAILABLE),
    }
}
