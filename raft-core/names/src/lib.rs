//! Looks up host names for the whole process. A lookup has a thread of its own, and finishes even if
//! its caller has given up. While the name server is slow or fails, the last good answer is used.
//!
//! `raft-kv-core` and the client of raft-kv share this crate. It is no interface for users: any release may
//! change it.

use std::collections::BTreeMap;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

/// How long a caller waits for a lookup if there is an earlier answer. Younger answers count as new.
const QUICK: Duration = Duration::from_millis(100);
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);
const ADDRESS_AGE_MAX: Duration = Duration::from_secs(3600);
/// A slow failure is kept, so that callers with short timeouts can report its cause.
const FAILURE_AGE_MAX: Duration = Duration::from_secs(5);
/// Also limits the threads.
const HOSTS_MAX: usize = 4096;
const FAILURE_PREFIX: &str = "cannot look up";

static HOSTS: Mutex<BTreeMap<String, Host>> = Mutex::new(BTreeMap::new());

/// The addresses, or a message that says why there are none.
pub type Found = Result<Vec<SocketAddr>, String>;

/// One caller's wait for the addresses of `host:port`.
#[derive(Debug)]
pub struct Lookup<'a> {
    address: &'a str,
    asked_at: Instant,
    timeout: Duration,
}

#[derive(Default)]
struct Host {
    running_since: Option<Instant>,
    finished_at: Option<Instant>,
    was_slow: bool,
    /// With the time at which it expires.
    answer: Option<(Found, Instant)>,
    /// Why the last lookup has failed, even if an earlier answer is still used.
    failure: Option<String>,
}

impl Lookup<'_> {
    /// The first poll starts the lookup.
    pub fn new(address: &str, timeout: Duration) -> Lookup<'_> {
        Lookup { address, asked_at: Instant::now(), timeout }
    }

    /// Never blocks. After `None`, call it again after [`Lookup::pause`].
    pub fn poll(&self) -> Option<Found> {
        let is_late = self.timeout <= self.asked_at.elapsed();
        let found = ask(self.address, self.asked_at, QUICK, !is_late);
        found.or_else(|| is_late.then(|| Err(timeout_message(self.address))))
    }

    /// The time until the next poll.
    pub fn pause(&self) -> Duration {
        (self.asked_at.elapsed() / 4).clamp(Duration::from_micros(200), QUICK / 4)
    }

    /// Blocks until there is an answer.
    pub fn wait(&self) -> Found {
        loop {
            match self.poll() {
                Some(found) => return found,
                None => thread::sleep(self.pause()),
            }
        }
    }
}

/// The answer for `host:port` that is there without waiting. Calling this keeps it up to date.
pub fn known(address: &str) -> Option<Found> {
    ask(address, Instant::now(), REFRESH_INTERVAL, false)
}

/// Whether an open connection to `peer` leads to a former address of `host:port`.
pub fn has_moved(address: &str, peer: SocketAddr) -> bool {
    // A connection to `0.0.0.0` reports another address.
    let differs = |it: &SocketAddr| it.ip() != peer.ip() && !it.ip().is_unspecified();
    matches!(known(address), Some(Ok(current)) if current.iter().all(differs))
}

/// Why the last lookup of `host:port` has failed. An address that is still in use may be out of date then.
pub fn last_failure(address: &str) -> Option<String> {
    let why = hosts().get(address.rsplit_once(':')?.0)?.failure.clone()?;
    Some(failure_message(address, &why))
}

/// For a caller that cannot wait any longer.
pub fn timeout_message(address: &str) -> String {
    failure_message(address, "the name server has not answered yet")
}

/// The message for every failed lookup.
pub fn failure_message(address: &str, why: &str) -> String {
    format!("{FAILURE_PREFIX} {address}: {why}")
}

/// Whether `text` holds a [`failure_message`]. For public interfaces whose errors are only text.
pub fn is_failure_message(text: &str) -> bool {
    text.contains(FAILURE_PREFIX)
}

fn ask(address: &str, asked_at: Instant, age_max: Duration, can_wait: bool) -> Option<Found> {
    if let Ok(numeric) = address.parse() {
        return Some(Ok(vec![numeric]));
    }
    let failure = |why: &str| Some(Err(failure_message(address, why)));
    let Some((name, Ok(port))) = address.rsplit_once(':').map(|it| (it.0, it.1.parse())) else {
        return failure("it is not host:port");
    };
    let (mut hosts, now) = (hosts(), Instant::now());
    if HOSTS_MAX <= hosts.len() && !hosts.contains_key(name) {
        let idle = hosts.iter().filter(|(_, host)| host.running_since.is_none());
        let oldest = idle.min_by_key(|(_, host)| host.finished_at)?.0.clone();
        hosts.remove(&oldest);
    }
    let host = hosts.entry(name.to_owned()).or_default();
    if host.running_since.is_none() && host.finished_at.is_none_or(|at| at + age_max < asked_at) {
        let name = name.to_owned();
        match thread::Builder::new().name("lookup".to_owned()).spawn(move || resolve(&name)) {
            Ok(_) => host.running_since = Some(now),
            Err(error) => return failure(&error.to_string()),
        }
    }
    match host.usable_answer(now, can_wait)?.clone() {
        Ok(mut addresses) => {
            addresses.iter_mut().for_each(|it| it.set_port(port));
            Some(Ok(addresses))
        }
        Err(why) => failure(&why),
    }
}

fn hosts() -> MutexGuard<'static, BTreeMap<String, Host>> {
    HOSTS.lock().unwrap_or_else(PoisonError::into_inner)
}

fn resolve(name: &str) {
    let found = (name, 0).to_socket_addrs().map(Vec::from_iter).map_err(|it| it.to_string());
    if let Some(host) = hosts().get_mut(name) {
        host.finish(Instant::now(), found);
    }
}

impl Host {
    fn usable_answer(&self, now: Instant, can_wait: bool) -> Option<&Found> {
        let (found, expires_at) = self.answer.as_ref()?;
        let Some(running_since) = self.running_since else { return Some(found) };
        let should_wait = can_wait && !self.was_slow && now < running_since + QUICK;
        (!should_wait && now < *expires_at).then_some(found)
    }

    fn finish(&mut self, now: Instant, found: Found) {
        self.was_slow = self.running_since.take().is_some_and(|since| since + QUICK < now);
        self.finished_at = Some(now);
        self.failure = found.as_ref().err().cloned();
        if found.is_ok() {
            self.answer = Some((found, now + ADDRESS_AGE_MAX));
        } else if !matches!(self.answer, Some((Ok(_), expires_at)) if now < expires_at) {
            self.answer = Some((found, now + FAILURE_AGE_MAX));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_good_answer_serves_until_it_expires() {
        let (mut host, start) = (Host::default(), Instant::now());
        let (good, bad): (Found, Found) = (Ok(vec![([127, 0, 0, 1], 0).into()]), Err("no".into()));
        host.finish(start, good.clone());
        host.running_since = Some(start);
        assert_eq!(host.usable_answer(start, true), None, "a quick answer is worth the wait");
        assert_eq!(host.usable_answer(start + QUICK, true), Some(&good));

        let (later, expiry) = (start + 10 * QUICK, start + ADDRESS_AGE_MAX);
        host.finish(later, bad.clone());
        host.running_since = Some(later);
        assert_eq!(host.usable_answer(later, true), Some(&good), "a slow one is not");
        assert_eq!(host.usable_answer(expiry, true), None);
        host.finish(expiry, bad.clone());
        assert_eq!(host.usable_answer(expiry, true), Some(&bad));
    }
}
