//! Changes the rights, for every front.

use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use carp::ClusterName;
use kv_api::failure::{Failure, Outcome, Reason};
use kv_api::text::tokens::TOKEN_PREFIX;
use kv_service::rights::{Announcement, Change, RightsCommand, Token};
use tokio::time::{sleep, timeout_at};

use crate::node::access::client::Client;
use crate::node::access::rights::{digest_of, random_secret, unix_time};
use crate::node::requests::clusters;
use crate::node::{KvNode, RequestOrigin};

const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// A change that is in force at the coordinator.
pub struct Changed {
    pub version: u64,
    /// The clusters that still go by older rights.
    pub unreached: Vec<ClusterName>,
}

pub async fn change(
    node: &KvNode,
    client: &Client,
    changes: Vec<Change>,
    deadline: Instant,
) -> Result<Changed, Failure> {
    let not_applied = |reason: Reason| Failure { reason, outcome: Some(Outcome::NotApplied) };
    let raft = node.wait_for_raft(deadline).await.map_err(not_applied)?;
    node.require_original().map_err(not_applied)?;
    node.wait_for_first_layout(raft, deadline).await;
    let request = RightsCommand::request_for(changes, node.has_unverified_peers());
    let origin = RequestOrigin::of(client.clone());
    let answer =
        node.serve_request(request.map_err(|it| not_applied(it.into()))?, deadline, origin).await?;
    let malformed = Failure {
        reason: Reason::invalid("the answer is malformed"),
        outcome: Some(Outcome::Unknown),
    };
    let announcement = Announcement::of(&answer).ok_or(malformed)?;
    let (version, mut unreached) = (announcement.version, Vec::new());
    if let Some((members, request)) = &announcement.to_send {
        let until = deadline.min(Instant::now() + node.deadlines_until(deadline).election);
        unreached.clone_from(members);
        while !unreached.is_empty() && Instant::now() < until {
            let mut results =
                clusters::send_to_all(node, client.principal(), &unreached, request, until)
                    .await
                    .into_iter();
            unreached.retain(|_| !results.next().is_some_and(|it| announcement.is_taken(&it)));
            if !unreached.is_empty() {
                sleep(RETRY_PAUSE).await;
            }
        }
    }
    if !node.has_certificates() && unreached.is_empty() {
        // Whoever has acted as a node until now is shut out before the client hears of the change.
        let mut followed = node.rights.followed.subscribe();
        node.rights.changed.notify_one();
        let wait = followed.wait_for(|it| version.min(node.rights().version()) <= *it);
        let _ = timeout_at(deadline.into(), wait).await;
    }
    Ok(Changed { version, unreached: unreached.into_iter().map(|it| it.id).collect() })
}

/// A new token, and the change that gives it to a user.
pub fn new_token(user: String, lifetime: Option<Duration>) -> (String, Change) {
    let text = format!("{TOKEN_PREFIX}{}", URL_SAFE_NO_PAD.encode(random_secret()));
    let unix_time = unix_time();
    let ends_at = lifetime.map(|it| unix_time.saturating_add(it.as_secs()).saturating_add(1));
    let token = Token { user, digest: digest_of(&text), ends_at };
    (text, Change::AddToken { token, unix_time })
}
