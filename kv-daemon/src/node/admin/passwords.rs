//! Hashes and checks passwords. That takes a processor for a twentieth of a second, so it happens on threads of
//! its own, for one login and one new password at a time.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use kv_service::internal::rights::Refusal;
use kv_service::request::Reason;
use tokio::sync::{Semaphore, oneshot};

/// As in etcd.
const COST: u32 = 10;
/// bcrypt ignores what follows.
const PASSWORD_BYTES_MAX: usize = 72;

pub struct Passwords {
    logins: Arc<Semaphore>,
    changes: Arc<Semaphore>,
    has_last_login_failed: AtomicBool,
}

impl Default for Passwords {
    fn default() -> Passwords {
        let [logins, changes] = [1; 2].map(|it| Arc::new(Semaphore::new(it)));
        Passwords { logins, changes, has_last_login_failed: AtomicBool::new(false) }
    }
}

impl Passwords {
    pub async fn hash(&self, password: String) -> Result<String, Reason> {
        if PASSWORD_BYTES_MAX < password.len() {
            return Err(Refusal::Invalid(format!(
                "A password has at most {PASSWORD_BYTES_MAX} bytes."
            ))
            .into());
        }
        let hash = run(&self.changes, || false, || bcrypt::hash(password, COST)).await?;
        hash.map_err(|_| Reason::Busy)
    }

    /// Takes as long without a hash, so that it does not tell who is a user. While logins queue up behind a
    /// wrong password, they get only the processor time that others leave. A single one must not, or a typing
    /// error would make the next login time out on a busy node.
    pub async fn verify(&self, password: String, hash: Option<String>) -> Result<bool, Reason> {
        let verify = move || match hash {
            Some(hash) => bcrypt::verify(password, &hash).unwrap_or(false),
            None => bcrypt::hash(password, COST).is_ok_and(|_| false),
        };
        let is_queued = self.logins.available_permits() == 0;
        let yields = || is_queued && self.has_last_login_failed.load(Ordering::Relaxed);
        let is_right = run(&self.logins, yields, verify).await?;
        self.has_last_login_failed.store(!is_right, Ordering::Relaxed);
        Ok(is_right)
    }
}

/// The thread keeps the permit, because its client may go away.
async fn run<T: Send + 'static>(
    permits: &Arc<Semaphore>,
    yields: impl FnOnce() -> bool,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Reason> {
    let permit = Arc::clone(permits).acquire_owned().await;
    let ((sender, receiver), yields) = (oneshot::channel(), yields());
    let spawned = thread::Builder::new().name("password".to_owned()).spawn(move || {
        // Elsewhere, this would lower the priority of the whole process.
        if yields && cfg!(target_os = "linux") {
            let _ = rustix::process::nice(19);
        }
        let _ = sender.send((work(), permit));
    });
    spawned.map_err(|_| Reason::Busy)?;
    Ok(receiver.await.map_err(|_| Reason::Busy)?.0)
}
