//! Asks one cluster of a watch for the revision of its last move, whenever the merger needs that.

use std::time::{Duration, Instant};

use kv_api::headers::OWN_PART;
use kv_api::json::history::HistoryPage;
use kv_api::url::{ServerUrl, push_param};
use kv_api::watch::merger::PartId;

use super::WatchContext;
use crate::classify::problem_from_response;
use crate::error::Error;
use crate::health::Round;
use crate::keys::parse_json;
use crate::pool::{ExchangeError, HttpRequest};
use crate::retry::{backoff, random_u64};

/// While no event waits, a watch asks this seldom, however often slots move.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);

impl WatchContext {
    pub(super) async fn answer_questions(&self, part: PartId) {
        loop {
            self.shared.until(|it| it.has_question(part)).await;
            self.shared.update(|it| it.merger.on_asking(part));
            let moved_at = self.ask_until_answered(part).await;
            self.shared.update(|it| it.merger.on_answer(part, moved_at));
            let _ =
                tokio::time::timeout(IDLE_INTERVAL, self.shared.until(|it| it.has_events())).await;
        }
    }

    async fn ask_until_answered(&self, part: PartId) -> u64 {
        let (mut round, mut failing_since, mut attempt) = (Round::default(), Instant::now(), 0);
        loop {
            let servers = self.servers_of(part);
            let server = self.client.next_server(&mut round, servers.list());
            let why = match self.ask(part, &server).await {
                Ok(moved_at) => return moved_at,
                Err(why) => why,
            };
            if self.client.settings().timeout < failing_since.elapsed()
                && self.shared.read(|it| it.has_events())
            {
                failing_since = Instant::now();
                let why =
                    format!("{server} may have earlier changes of keys that have moved: {why}");
                self.shared.update(|it| it.outage = Some(Error::Unavailable(why)));
            }
            attempt += 1;
            tokio::time::sleep(backoff((attempt / servers.list().len()) as u32, random_u64()))
                .await;
        }
    }

    async fn ask(&self, part: PartId, server: &ServerUrl) -> Result<u64, String> {
        let mut request = HttpRequest::get("/history?before=0");
        push_param(&mut request.path_and_query, "start", &self.options.range.start);
        push_param(&mut request.path_and_query, "end", &self.options.range.end);
        request.headers.insert(&OWN_PART, 1.into());
        self.client.address_to_cluster(&mut request.headers, server, None);
        let deadline = Instant::now() + self.client.settings().timeout;
        let reply = match self.client.send(server, &request, deadline, true).await {
            Ok(reply) if reply.status.is_success() => reply,
            Ok(reply) => return Err(problem_from_response(&reply).to_string()),
            Err(ExchangeError::NothingSent(why) | ExchangeError::MaybeSent(why)) => {
                return Err(why);
            }
        };
        self.check_name(part, &reply.headers)?;
        let page: HistoryPage = parse_json(&reply).map_err(|it| it.to_string())?;
        // A move from before the history is not shown.
        Ok(page.moved_at.unwrap_or(page.oldest_revision))
    }
}
