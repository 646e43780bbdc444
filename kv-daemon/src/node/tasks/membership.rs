//! Carries out what [`raft_core::cluster`] decides: sends its requests, and reads the clock.

use std::sync::Arc;
use std::time::Instant;

use futures_util::stream::{FuturesUnordered, StreamExt};
use kv_client::ServerUrl;
use raft_core::cluster::{Action, Driver, Input, Standing};
use raft_core::internal::bootstrap::{Hello, NodeState};
use raft_core::storage::Founding;
use raft_core::storage::disk::Disk;

use crate::node::admin::key_check::KeyCheck;
use crate::node::admin::upgrade::check_program;
use crate::node::{KvNode, RunningRaft};
use crate::spawn;
use crate::transport::PeerServer;
use crate::transport::discovery::{announce_address, fetch_hello, fetch_stake, request_admission};

/// Drives a running node until it stops.
pub async fn run(node: Arc<KvNode>, peer_server: PeerServer, disk: Arc<dyn Disk>) {
    drive_until(&node, &peer_server, &disk, None, |_| node.is_stopping()).await;
}

/// Drives the node until `is_done`. Requests that are in flight then are dropped. A node that
/// has no cluster yet gives a `key_check`.
pub(crate) async fn drive_until(
    node: &KvNode,
    peer_server: &PeerServer,
    disk: &Arc<dyn Disk>,
    key_check: Option<&KeyCheck>,
    is_done: impl Fn(&Driver) -> bool,
) {
    let (mut contacts, mut actions) = (peer_server.contacts(), FuturesUnordered::new());
    contacts.mark_changed();
    while !is_done(&node.driver()) {
        let pause = node.driver().deadline().since(node.now());
        let input = tokio::select! {
            biased;
            Ok(()) = contacts.changed() => contacts.borrow_and_update().clone().map(Input::Contact),
            Some(result) = actions.next() => result,
            () = tokio::time::sleep(pause) => {
                node.raft().into_iter().for_each(keep_names_known);
                Some(Input::Wake)
            }
        };
        for action in input.into_iter().flat_map(|input| node.step_driver(input)) {
            actions.push(carry_out(node, disk, key_check, action));
        }
    }
}

async fn carry_out(
    node: &KvNode,
    disk: &Arc<dyn Disk>,
    key_check: Option<&KeyCheck>,
    action: Action,
) -> Option<Input> {
    let (tls, deadlines) = (node.tls.between_nodes.as_deref(), node.deadlines());
    match action {
        Action::Call(call) => {
            let mut answer = fetch_hello(&call.address, tls, deadlines).await;
            if let (Some(key_check), Ok(hello)) = (key_check, &answer) {
                let checks = async {
                    check_program(node, &call.address, hello).await?;
                    key_check.check(node, &call.address, hello).await
                };
                answer = checks.await.and(answer);
            }
            if let Ok(hello @ Hello { state: NodeState::Formed { cluster }, .. }) = &answer
                && call.checks_peer()
                && node.cluster() != Some(*cluster)
            {
                match fetch_stake(&call.address, tls, deadlines).await {
                    Ok(Some(stake)) if stake.cluster == *cluster => {
                        return Some(Input::AnswerWithStake(call, hello.clone(), stake));
                    }
                    Ok(Some(_)) => answer = Err("it has just changed its cluster".to_owned()),
                    Ok(None) => {}
                    Err(why) => answer = Err(why),
                }
            }
            return Some(Input::Answer(call, answer));
        }
        Action::AskToJoin(member) => {
            let wants_to_vote = node.driver().wants_to_vote();
            let result = request_admission(&member, &node.me, wants_to_vote, tls, deadlines).await;
            return Some(Input::Admission(result));
        }
        Action::Announce(member) => {
            announce_address(&member, &node.me, tls, deadlines).await.ok()?;
            log::info!("the cluster has recorded this node's new address, {}", node.me.address);
        }
        Action::Route(id, address) => node.raft()?.peers.set_address(id, address),
        Action::Propose(change) => {
            let deadline = Some(Instant::now() + deadlines.change);
            drop(node.raft()?.handle.change_membership(change, deadline));
        }
        Action::Fence(by) => {
            log::error!("{}", Standing::Fenced(by));
            node.watches.end_all();
            node.raft().inspect(|raft| raft.peers.stop());
            store(Founding::Fenced(by), Arc::clone(disk)).await;
        }
        Action::ConfirmFounding => store(Founding::Deliberate, Arc::clone(disk)).await,
    }
    None
}

async fn store(founding: Founding, disk: Arc<dyn Disk>) {
    if let Ok(Err(error)) = spawn::blocking(move || founding.store(&*disk)).await {
        log::error!("a restart will not know whether this node is fenced: {error}");
    }
}

/// Looks up the names of other nodes before they are needed. A follower connects to the other
/// followers only for an election, which should not depend on the name server.
fn keep_names_known(raft: &RunningRaft) {
    for (_, member) in raft.handle.status().core.membership.members() {
        raft_kv_names::known(&member.address);
    }
    let Some(ownership) = raft.store.ownership() else { return };
    let urls = ownership.shard_map().members().iter().flat_map(|it| &it.urls);
    for url in urls.filter_map(|url| url.parse::<ServerUrl>().ok()) {
        raft_kv_names::known(url.authority());
    }
}
