//! The way to a cluster whose URLs in the shard map lead nowhere from here, as behind a forwarded port: the
//! servers that the client was given forward the request. Rounds of attempts take the two ways in turn.

use std::sync::Arc;

use crate::classify::problem_from_response;
use crate::error::Error;
use crate::pool::{ExchangeError, HttpResponse};
use crate::route_cache::{Route, RouteCache, Servers};

#[derive(Default)]
pub(super) struct Detour {
    /// Whether a server of the key's cluster has answered in this round.
    has_reached_owner: bool,
    /// While the detour is taken: the servers that it passes by, and how they have failed in this request.
    bypassed: Option<(Arc<Servers>, Option<Error>)>,
}

impl Detour {
    /// The route for the next attempt.
    pub fn route(&mut self, routes: &RouteCache, key: &[u8]) -> Route {
        let route = routes.route(key);
        // A newer map may show a direct way.
        self.bypassed.take_if(|(servers, _)| servers.list() != route.servers.list());
        if self.bypassed.is_none() {
            if !route.servers.is_bypassed() {
                return route;
            }
            self.bypassed = Some((route.servers, None));
        }
        Route { servers: routes.home_servers(), epoch: None }
    }

    pub fn on_result(&mut self, result: &Result<HttpResponse, ExchangeError>) {
        let is_stranger =
            |it: &HttpResponse| it.status == 503 && problem_from_response(it).kind == "not-in-map";
        self.has_reached_owner |= result.as_ref().is_ok_and(|it| !is_stranger(it));
    }

    pub fn on_served(&self) {
        if let Some((servers, Some(_))) = &self.bypassed {
            servers.set_bypassed(true);
        }
    }

    /// Call this when every server of `route` has failed, the last one with `error`. Returns whether the next
    /// round takes the other way.
    pub fn on_round_failed(&mut self, routes: &RouteCache, route: &Route, error: Error) -> bool {
        let has_reached_owner = std::mem::take(&mut self.has_reached_owner);
        if let Some((servers, _)) = self.bypassed.take() {
            servers.set_bypassed(false);
            return true;
        }
        let is_other_way =
            routes.home_servers().list().iter().any(|it| !route.servers.list().contains(it));
        if route.epoch.is_some() && !has_reached_owner && is_other_way {
            self.bypassed = Some((Arc::clone(&route.servers), Some(error)));
        }
        self.bypassed.is_some()
    }

    /// Why the owner has failed. That says more than the failure of a server which could not reach it either.
    pub fn error_of_owner(&self) -> Option<Error> {
        self.bypassed.as_ref()?.1.clone()
    }
}
