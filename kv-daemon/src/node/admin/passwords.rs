//! Hashes and checks passwords. That takes a processor for a twentieth of a second, so it happens on threads of
//! its own, for one login and one new password at a time.

use std::collections::VecDeque;
use std::sync::Arc;
use std::thread;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use kv_api::failure::{Denial, Reason};
use kv_service::rights::Secret;
use tokio::sync::{Mutex, oneshot};

use crate::node::access::rights::random_secret;

/// As in etcd.
const COST: u32 = 10;
/// Each step doubles the time for which one login holds up all others.
const COST_MAX: u32 = 14;
/// bcrypt ignores what follows.
const PASSWORD_BYTES_MAX: usize = 72;
const SUCCESSES_MAX: usize = 1024;

/// Each lock is a fair queue. The thread that does the work holds it, because its client may go away.
pub struct Passwords {
    logins: Arc<Mutex<Logins>>,
    changes: Arc<Mutex<()>>,
    key: Secret,
}

#[derive(Default)]
struct Logins {
    /// Keyed hashes of user, stored hash and password, the newest first.
    successes: VecDeque<blake3::Hash>,
    has_last_failed: bool,
}

impl Default for Passwords {
    fn default() -> Passwords {
        Passwords { logins: Arc::default(), changes: Arc::default(), key: random_secret() }
    }
}

impl Passwords {
    pub async fn hash(&self, password: String) -> Result<String, Reason> {
        if PASSWORD_BYTES_MAX < password.len() {
            return Err(Denial::Invalid(format!(
                "A password has at most {PASSWORD_BYTES_MAX} bytes."
            ))
            .into());
        }
        let turn = Arc::clone(&self.changes).lock_owned().await;
        let (hash, _) = run(false, move || (bcrypt::hash(password, COST), turn)).await?;
        hash.map_err(|_| Reason::Busy)
    }

    /// Takes as long without a hash, so that it does not tell who is a user. While logins queue up behind a
    /// wrong password, they get only the processor time that others leave. A single one must not, or a typing
    /// error would make the next login time out on a busy node.
    pub async fn verify(
        &self,
        user: &str,
        password: &str,
        hash: Option<String>,
    ) -> Result<bool, Reason> {
        let attempt = format!("{user:?} {hash:?} {password}");
        let attempt = blake3::keyed_hash(&self.key, attempt.as_bytes());
        let is_queued = self.logins.try_lock().is_err();
        // An answer before its turn would let a client guess for free: it could drop each call that has to wait.
        let mut logins = Arc::clone(&self.logins).lock_owned().await;
        let yields = std::mem::take(&mut logins.has_last_failed) && is_queued;
        if logins.successes.contains(&attempt) {
            return Ok(true);
        }
        let password = password.to_owned();
        let verify = move || {
            let is_right = match hash {
                Some(hash) => bcrypt::verify(password, &hash).unwrap_or(false),
                None => bcrypt::hash(password, COST).is_ok_and(|_| false),
            };
            logins.has_last_failed = !is_right;
            if is_right {
                logins.successes.push_front(attempt);
                logins.successes.truncate(SUCCESSES_MAX);
            }
            is_right
        };
        run(yields, verify).await
    }
}

/// Reads etcd's `hashedPassword`.
pub fn decode_hash(encoded: &str) -> Result<String, Denial> {
    let hash = STANDARD.decode(encoded).ok().and_then(|it| String::from_utf8(it).ok());
    let is_usable = |hash: &String| {
        hash.parse().is_ok_and(|it: bcrypt::HashParts| (4..=COST_MAX).contains(&it.get_cost()))
    };
    hash.filter(is_usable).ok_or_else(|| {
        Denial::Invalid(format!(
            "`hashedPassword` must be a bcrypt hash with a cost of 4 to {COST_MAX}, in base64."
        ))
    })
}

async fn run<T: Send + 'static>(
    yields: bool,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Reason> {
    let (sender, receiver) = oneshot::channel();
    let spawned = thread::Builder::new().name("password".to_owned()).spawn(move || {
        // Elsewhere, this would lower the priority of the whole process.
        if yields && cfg!(target_os = "linux") {
            let _ = rustix::process::nice(19);
        }
        let _ = sender.send(work());
    });
    spawned.map_err(|_| Reason::Busy)?;
    receiver.await.map_err(|_| Reason::Busy)
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn only_a_success_is_remembered_and_it_waits_for_its_turn() {
        let passwords = Passwords::default();
        let [hash, newer] = ["right", "other"].map(|it| bcrypt::hash(it, 4).ok());
        let verify =
            |password, hash: &Option<String>| passwords.verify("ada", password, hash.clone());
        assert_eq!(verify("right", &hash).await, Ok(true));
        for (password, hash) in [("wrong", &hash), ("right", &newer), ("right", &None)] {
            assert_eq!(verify(password, hash).await, Ok(false));
        }
        let head_of_queue = passwords.logins.lock().await;
        assert_eq!(head_of_queue.successes.len(), 1);
        assert_eq!(verify("right", &hash).now_or_never(), None);
        drop(head_of_queue);
        assert_eq!(verify("right", &hash).now_or_never(), Some(Ok(true)));
    }
}
