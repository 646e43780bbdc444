//! Who loads this node: the numbers behind `kv top`, and the log of slow and large requests. Both
//! fronts report here, but only what comes straight from a client. No value ever gets here.

mod window;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use kv_api::json::top::{ClientLoad, TopReport};
use kv_api::key_range::KeyRange;
use kv_api::text::tokens::mask_tokens;
use kv_service::rights::{Principal, describe_range};

use self::window::{Account, LineLimit, PERIOD_SECONDS, Window};

const SLOW_TIME_MIN: Duration = Duration::from_millis(500);
const LARGE_BYTES_MIN: u64 = 1 << 20;
const RANGE_CHARS_MAX: usize = 300;
/// Threads count in windows of their own, so that they do not wait for each other.
const WINDOWS: usize = 16;

static THREAD_COUNT: AtomicUsize = AtomicUsize::new(0);
thread_local!(static OWN_WINDOW: usize = THREAD_COUNT.fetch_add(1, Ordering::Relaxed) % WINDOWS);

pub struct Load {
    started_at: Instant,
    pub hides_keys: bool,
    windows: [Mutex<Window>; WINDOWS],
    /// Only accounts with open streams are here, so the limits on those bound it.
    streams: Mutex<BTreeMap<Account<'static>, u64>>,
    lines: Mutex<LineLimit>,
}

/// Who has sent a request, and from where.
pub struct Source<'a> {
    account: Account<'a>,
    address: IpAddr,
}

/// What a log line says about a request, beside its numbers.
#[derive(Default)]
pub struct Description {
    pub operation: String,
    /// Its first range, or else its first key.
    pub range: Option<KeyRange>,
    pub status: String,
}

/// Counts as open until it is dropped.
pub struct OpenStream {
    pub load: Arc<Load>,
    pub source: Source<'static>,
    count: u64,
}

impl Source<'_> {
    pub fn new(principal: &Principal, address: IpAddr) -> Source<'_> {
        let account = match principal {
            Principal::User(claim) => Account::User(claim.name.as_str().into()),
            Principal::Declared(it) if it.line.is_some() => Account::Token(it.name.as_str().into()),
            _ => Account::Address(address),
        };
        Source { account, address }
    }
}

impl Load {
    pub fn new(hides_keys: bool) -> Arc<Load> {
        let (windows, streams, lines) = Default::default();
        Arc::new(Load { started_at: Instant::now(), hides_keys, windows, streams, lines })
    }

    pub fn count(&self, source: &Source<'_>, load: ClientLoad, now: Instant) {
        let window = &self.windows[OWN_WINDOW.with(|it| *it)];
        lock(window).count(self.period_of(now), &source.account, load);
    }

    pub fn open_stream(self: &Arc<Load>, source: &Source<'_>) -> Box<OpenStream> {
        let source = Source { account: source.account.to_static(), address: source.address };
        let mut stream = Box::new(OpenStream { load: Arc::clone(self), source, count: 0 });
        stream.count_as(1);
        stream
    }

    pub fn log_if_heavy(
        &self,
        Source { account, address }: &Source<'_>,
        ClientLoad { bytes_in, bytes_out, .. }: ClientLoad,
        time: Duration,
        describe: impl FnOnce() -> Description,
    ) {
        if time < SLOW_TIME_MIN && bytes_in + bytes_out < LARGE_BYTES_MIN {
            return;
        }
        let omitted = match lock(&self.lines).admit(self.period_of(Instant::now()), account) {
            None => return,
            Some(0) => String::new(),
            Some(count) => format!(" ({count} earlier lines were omitted)"),
        };
        let who = match account {
            Account::User(name) => format!("user {name}"),
            Account::Token(name) => format!("token {name}"),
            Account::Address(_) => "a client".to_owned(),
        };
        let Description { operation, range, status } = describe();
        // A token that is cut would not be recognized later.
        let range = range.filter(|_| !self.hides_keys).map_or(String::new(), |it| {
            format!(" for {:.RANGE_CHARS_MAX$}", mask_tokens(&describe_range(&it)))
        });
        let (address, ms) = (address.to_canonical(), time.as_millis());
        log::info!(
            target: "requests",
            "{who} at {address}: {operation}{range}: {status}, {bytes_in} bytes in, \
             {bytes_out} bytes out, {ms} ms{omitted}"
        );
    }

    pub fn report(&self) -> TopReport {
        let (now, mut open) = (self.period_of(Instant::now()), TopReport::default());
        for (account, &streams) in lock(&self.streams).iter() {
            open.clients.push(account.row(ClientLoad { streams, ..ClientLoad::default() }));
        }
        TopReport::sum(self.windows.iter().flat_map(|it| lock(it).reports(now)).chain([open]))
    }

    fn period_of(&self, now: Instant) -> u64 {
        now.saturating_duration_since(self.started_at).as_secs() / PERIOD_SECONDS
    }
}

impl OpenStream {
    /// One stream of gRPC can carry many watches.
    pub fn count_as(&mut self, count: u64) {
        if count == self.count {
            return;
        }
        let mut streams = lock(&self.load.streams);
        let total = streams.remove(&self.source.account).unwrap_or(0) + count - self.count;
        streams.extend((0 < total).then(|| (self.source.account.clone(), total)));
        self.count = count;
    }
}

impl Drop for OpenStream {
    fn drop(&mut self) {
        self.count_as(0);
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
