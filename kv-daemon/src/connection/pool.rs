//! Counts how much each user holds of what a node has only so much of. [`SharedLimit`] decides.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::time::{Duration, Instant};

use hyper::HeaderMap;
use kv_service::rights::Principal;
use kv_service::shared_limit::SharedLimit;

use super::tls::Caller;

/// After a request has not fitted, a limit counts as reached for this long, if half of it stays in use.
const SHORTAGE_TIME: Duration = Duration::from_secs(30);

/// What the node's own copy of the rights says. It serves only for counting, and lets nobody in.
pub trait Users: Send + Sync {
    /// Whether clients need credentials.
    fn has_users(&self) -> bool;
    fn identify(&self, caller: &Caller, headers: &HeaderMap) -> Option<Principal>;
    fn is_admin(&self, user: &Principal) -> bool;
    fn is_deleted(&self, user: &Principal) -> bool;
    fn count_refusal(&self, caller: &Caller, headers: &HeaderMap);
}

/// All pools of a node.
#[derive(Debug, Default)]
pub struct Pools {
    pub users: Arc<OnceLock<Weak<dyn Users>>>,
    all: Mutex<Vec<Arc<Pool>>>,
}

#[derive(Debug)]
pub struct Pool {
    /// What is limited, for people.
    pub name: &'static str,
    pub limit: SharedLimit,
    users: Arc<OnceLock<Weak<dyn Users>>>,
    used: AtomicU64,
    held: Mutex<BTreeMap<Holder, Arc<AtomicU64>>>,
    last_shortage: Mutex<Option<Instant>>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Holder {
    /// All clients without a name. They get nothing of a reserve.
    Nameless,
    Nodes,
    TokenOfFile(String),
    User(String),
}

/// Counts for one user until it is dropped.
#[derive(Debug)]
pub struct Share {
    account: Arc<Account>,
    amount: u64,
}

#[derive(Debug)]
struct Account {
    pool: Arc<Pool>,
    user: Principal,
    held: Arc<AtomicU64>,
}

impl Pools {
    pub fn add(&self, name: &'static str, limit: SharedLimit) -> Arc<Pool> {
        let (users, (used, held, last_shortage)) = (Arc::clone(&self.users), Default::default());
        let pool = Arc::new(Pool { name, limit, users, used, held, last_shortage });
        lock(&self.all).push(Arc::clone(&pool));
        pool
    }

    pub fn named(&self, name: &str) -> Option<Arc<Pool>> {
        lock(&self.all).iter().find(|it| it.name == name).cloned()
    }

    pub fn reached(&self) -> Vec<Arc<Pool>> {
        lock(&self.all).iter().filter(|it| it.is_reached()).cloned().collect()
    }
}

impl Pool {
    pub fn take(self: &Arc<Pool>, user: &Principal, amount: u64) -> Option<Share> {
        let mut share = self.empty_share(user);
        share.grow_to(amount, 0).then_some(share)
    }

    pub fn empty_share(self: &Arc<Pool>, user: &Principal) -> Share {
        let holder = match user {
            Principal::Anonymous => Holder::Nameless,
            Principal::Trusted => Holder::Nodes,
            Principal::Declared(access) => Holder::TokenOfFile(access.name.clone()),
            Principal::User(claim) => Holder::User(claim.name.clone()),
        };
        let mut all = lock(&self.held);
        if all.len().is_power_of_two() && !all.contains_key(&holder) {
            all.retain(|_, held| 1 < Arc::strong_count(held));
        }
        let (pool, held) = (Arc::clone(self), Arc::clone(all.entry(holder).or_default()));
        Share { account: Arc::new(Account { pool, user: user.clone(), held }), amount: 0 }
    }

    pub fn used(&self) -> u64 {
        self.used.load(Relaxed)
    }

    pub fn is_reached(&self) -> bool {
        let (common, used) = (self.limit.common, self.used());
        let is_lasting =
            |since: Instant| common - common / 64 <= used || since.elapsed() < SHORTAGE_TIME;
        common / 2 <= used && lock(&self.last_shortage).is_some_and(is_lasting)
    }

    pub fn largest_holder(&self) -> Option<(u64, Holder)> {
        let all = lock(&self.held);
        let (held, holder) = all.iter().map(|(holder, held)| (held.load(Relaxed), holder)).max()?;
        Some((held, holder.clone()))
    }

    pub(super) fn users(&self) -> Option<Arc<dyn Users>> {
        self.users.get()?.upgrade()
    }
}

impl Share {
    pub fn amount(&self) -> u64 {
        self.amount
    }

    pub fn user(&self) -> &Principal {
        &self.account.user
    }

    /// One more unit for the same user.
    pub fn another(&self) -> Option<Share> {
        let mut share = Share { account: Arc::clone(&self.account), amount: 0 };
        share.grow_to(1, 0).then_some(share)
    }

    /// Returns false, and changes nothing, if the user may not have that much. Of the part that is first
    /// come, first served, `spare` has to stay free.
    #[must_use]
    pub fn grow_to(&mut self, amount: u64, spare: u64) -> bool {
        let (Account { pool, user, held }, more) =
            (&*self.account, amount.saturating_sub(self.amount));
        let limit = SharedLimit { common: pool.limit.common - spare, ..pool.limit };
        let take = |held, is_admin| {
            let add = |used| Some(used + more).filter(|it| limit.admits(*it, held, is_admin));
            pool.used.try_update(Relaxed, Relaxed, add).is_ok()
        };
        let would_hold = held.fetch_add(more, Relaxed) + more;
        let is_granted = more == 0 || take(u64::MAX, false) || {
            *lock(&pool.last_shortage) = Some(Instant::now());
            *user != Principal::Anonymous
                && take(would_hold, pool.users().is_some_and(|it| it.is_admin(user)))
        };
        match is_granted {
            true => self.amount += more,
            false => _ = held.fetch_sub(more, Relaxed),
        }
        is_granted
    }

    pub fn shrink_to(&mut self, amount: u64) {
        if amount < self.amount {
            let less = std::mem::replace(&mut self.amount, amount) - amount;
            self.account.held.fetch_sub(less, Relaxed);
            self.account.pool.used.fetch_sub(less, Relaxed);
        }
    }

    /// Counts it for another user. Returns false, and changes nothing, if that user could not take as much anew.
    /// What has no user yet was granted to whoever came first, so anybody may have it.
    #[must_use]
    pub fn hand_to(&mut self, user: &Principal) -> bool {
        let Account { pool, user: old_user, held } = &*self.account;
        let account = Arc::clone(&pool.empty_share(user).account);
        let would_hold = account.held.load(Relaxed) + self.amount;
        let is_admin = || pool.users().is_some_and(|it| it.is_admin(user));
        let is_granted = *old_user == Principal::Anonymous
            || Arc::ptr_eq(held, &account.held)
            || pool.limit.admits(pool.used(), would_hold, false)
            || pool.limit.admits(pool.used(), would_hold, is_admin());
        if is_granted {
            account.held.fetch_add(self.amount, Relaxed);
            held.fetch_sub(self.amount, Relaxed);
            self.account = account;
        }
        is_granted
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.shrink_to(0);
    }
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
