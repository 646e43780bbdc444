//! Carries out the steps by which `kv_service` keeps the shard map up to date, or changes it.

use std::time::Instant;

use carp::ClusterName;
use futures_util::future::join_all;
use kv_service::request::Request;
use kv_service::sharding::steps::{Input, Step};

use super::attach::fill_ids;
use crate::node::access::client::Client;
use crate::node::requests::clusters;
use crate::node::{KvNode, RequestOrigin};

/// `own` is the name of this cluster, which the node may not know before its first map.
pub async fn carry_out(node: &KvNode, own: &ClusterName, step: Step) -> Input {
    match step {
        Step::Survey { members, known_epoch, timeout } => {
            let surveys = members.iter().map(|it| clusters::survey(node, it, known_epoch, timeout));
            Input::Surveyed(join_all(Vec::from_iter(surveys)).await)
        }
        Step::Send { members, map_json, user, timeout } => {
            let deadline = Instant::now() + timeout;
            let sends = members.iter().map(async |member| {
                let request =
                    Request::SetMap { cluster: member.id.clone(), map_json: map_json.clone() };
                if member.id != *own {
                    return clusters::send_request(node, &user, member, request, deadline)
                        .await
                        .map(drop);
                }
                let origin = RequestOrigin::of(Client::new(user.clone(), None));
                node.serve_request(request, deadline, origin).await.map(drop)
            });
            Input::Sent(join_all(Vec::from_iter(sends)).await)
        }
        Step::FillIds => Input::Sent(vec![Box::pin(fill_ids(node)).await]),
        Step::Wait(pause) => {
            tokio::time::sleep(pause).await;
            Input::Done
        }
    }
}
