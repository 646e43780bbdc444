//! The load of each client in the last minute, in bounded memory, and how many log lines it may
//! cause. Nothing here reads a clock: time is the number of a *period* of ten seconds.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::net::IpAddr;

use kv_api::json::top::{ClientLoad, TopClient, TopReport};

pub const PERIOD_SECONDS: u64 = 10;
/// A whole minute, and the current period.
const PERIODS: usize = 7;
const CLIENTS_PER_PERIOD_MAX: usize = 256;
const LINES_PER_PERIOD_MAX: usize = 20;
const LINES_PER_CLIENT_MAX: usize = 5;

/// Whom a request is counted for.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Account<'a> {
    User(Cow<'a, str>),
    /// A name in `--auth-file`.
    Token(Cow<'a, str>),
    Address(IpAddr),
}

#[derive(Default)]
pub struct Window([Period; PERIODS]);

#[derive(Default)]
struct Period {
    number: u64,
    /// Sorted by account.
    clients: Vec<(Account<'static>, ClientLoad)>,
    others: ClientLoad,
}

#[derive(Default)]
pub struct LineLimit {
    period: u64,
    /// The account of each line in this period.
    logged: Vec<Account<'static>>,
    omitted: u64,
}

impl Account<'_> {
    pub fn to_static(&self) -> Account<'static> {
        match self {
            Account::User(name) => Account::User(name.to_string().into()),
            Account::Token(name) => Account::Token(name.to_string().into()),
            Account::Address(address) => Account::Address(*address),
        }
    }

    pub fn row(&self, load: ClientLoad) -> TopClient {
        let (kind, name) = match self {
            Account::User(name) => ("user", name.to_string()),
            Account::Token(name) => ("token", name.to_string()),
            Account::Address(address) => ("address", address.to_canonical().to_string()),
        };
        TopClient { kind: kind.to_owned(), name, load }
    }
}

impl Window {
    pub fn count(&mut self, now: u64, account: &Account<'_>, load: ClientLoad) {
        let period = &mut self.0[now as usize % PERIODS];
        if period.number < now {
            *period = Period { number: now, ..Period::default() };
        }
        let Period { clients, others, .. } = period;
        if clients.len() == CLIENTS_PER_PERIOD_MAX {
            clients.sort_by_key(|it| Reverse(it.1.weight()));
            clients.drain(CLIENTS_PER_PERIOD_MAX / 2..).for_each(|it| others.include(it.1));
            clients.sort_by(|a, b| a.0.cmp(&b.0));
        }
        match clients.binary_search_by(|it| Account::cmp(&it.0, account)) {
            Ok(at) => clients[at].1.include(load),
            Err(at) => clients.insert(at, (account.to_static(), load)),
        }
    }

    /// One report for each recent period.
    pub fn reports(&self, now: u64) -> Vec<TopReport> {
        let recent = self.0.iter().filter(|it| now < it.number + PERIODS as u64);
        Vec::from_iter(recent.map(|period| TopReport {
            clients: period.clients.iter().map(|(account, load)| account.row(*load)).collect(),
            others: period.others,
            missing: Vec::new(),
        }))
    }
}

impl LineLimit {
    /// If a line may be written, returns how many were omitted since the last one.
    pub fn admit(&mut self, now: u64, account: &Account<'_>) -> Option<u64> {
        if self.period < now {
            (self.period, self.logged) = (now, Vec::new());
        }
        let own_count = self.logged.iter().filter(|it| *it == account).count();
        if LINES_PER_PERIOD_MAX <= self.logged.len() || LINES_PER_CLIENT_MAX <= own_count {
            self.omitted += 1;
            return None;
        }
        self.logged.push(account.to_static());
        Some(std::mem::take(&mut self.omitted))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(number: u32) -> Account<'static> {
        Account::Address(number.to_be_bytes().into())
    }

    #[test]
    fn a_late_heavy_client_stands_out_among_any_number_of_others() {
        let (mut window, one) = (Window::default(), ClientLoad::of_request(false));
        for number in 0..20_000 {
            let is_heavy = 10_000 <= number && number % 20 == 0;
            window.count(0, &address(if is_heavy { u32::MAX } else { number }), one);
            assert!(window.0[0].clients.len() <= CLIENTS_PER_PERIOD_MAX);
        }
        let mut report = TopReport::sum(window.reports(0));
        let TopClient { name, load, .. } = &report.clients[0];
        assert!(name == "255.255.255.255" && 499 <= load.requests, "{name}: {load:?}");
        report.truncate(0);
        assert_eq!(report.others.requests, 20_000);
    }

    #[test]
    fn a_request_is_forgotten_after_a_minute() {
        let mut window = Window::default();
        (0..10).for_each(|now| window.count(now, &address(1), ClientLoad::of_request(false)));
        let requests =
            |now| TopReport::sum(window.reports(now)).clients.first().map(|it| it.load.requests);
        assert_eq!([9, 15, 16].map(requests), [Some(7), Some(1), None]);
    }

    #[test]
    fn lines_are_bounded_and_one_client_leaves_some_to_the_others() {
        let mut limit = LineLimit::default();
        assert_eq!((0..100).filter_map(|_| limit.admit(0, &address(0))).count(), 5);
        assert_eq!((1..=100).filter_map(|it| limit.admit(0, &address(it))).count(), 15);
        assert_eq!(limit.admit(1, &address(0)), Some(85));
    }
}
