//! Hashes and verifies passwords. Each takes about 50 ms of CPU time, and anyone can attempt a
//! login.
//!
//! ```text
//!   login ─▶ queue of its address and user ─▶ queue of its address ─▶ a free thread
//!            backoff after failed logins      one check at a time     half of the cores
//! ```
//!
//! So logins do not delay other requests, and a flood from one address delays a login from another
//! address by a single check.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, Hash, RandomState};
use std::net::{IpAddr, Ipv6Addr};
use std::num::NonZero;
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use kv_statemachine::auth::{AuthError, Caller};
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore};

use super::{Client, Consistency};
use crate::error::Error;

/// bcrypt ignores the rest of a longer password.
const MAX_PASSWORD_BYTES: usize = 72;
/// How many logins from one address may be in progress.
const MAX_LOGINS: usize = 1000;
/// After this many consecutive wrong passwords, the next login waits for [`INITIAL_BACKOFF`]. Each
/// further failure doubles the backoff, up to [`MAX_BACKOFF`].
const FREE_FAILURES: u32 = 5;
const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(3);
/// Wrong passwords may be forgotten after this time without another one.
const FAILURE_MEMORY: Duration = Duration::from_secs(600);

pub struct Passwords {
    cost: u32,
    threads: Arc<Semaphore>,
    by_address: Queues<Option<IpAddr>>,
    /// By the hash of address and user, since a name may be long.
    by_user: Queues<u64>,
    hasher: RandomState,
}

impl Passwords {
    pub fn new(cost: u32) -> Passwords {
        let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
        Passwords {
            cost: cost.clamp(4, 31),
            threads: Arc::new(Semaphore::new(cores.div_ceil(2))),
            by_address: Queues::default(),
            by_user: Queues::default(),
            hasher: RandomState::new(),
        }
    }

    async fn free_thread(&self) -> OwnedSemaphorePermit {
        Arc::clone(&self.threads).acquire_owned().await.expect("the semaphore is never closed")
    }
}

impl Client {
    /// Hashes a new password.
    ///
    /// # Errors
    ///
    /// [`AuthError::PasswordTooLong`] above 72 bytes; see [`Error`].
    pub async fn hash_password(&self, password: &str) -> Result<Bytes, Error> {
        if password.len() > MAX_PASSWORD_BYTES {
            return Err(AuthError::PasswordTooLong.into());
        }
        let passwords = &self.inner.auth.passwords;
        let (password, cost) = (password.to_owned(), passwords.cost);
        let hash = move || bcrypt::hash(password, cost);
        let hash = self.run_bcrypt(passwords.free_thread().await, hash).await?;
        hash.map(Bytes::from).map_err(|error| Error::Storage(error.to_string()))
    }

    /// Verifies the password of a login from an address, and returns the caller.
    ///
    /// # Errors
    ///
    /// An [`AuthError`] if the login fails, [`Error::TooManyRequests`] if it is throttled; see
    /// [`Error`].
    pub async fn check_password(
        &self,
        name: &str,
        password: &str,
        address: Option<IpAddr>,
    ) -> Result<Caller, Error> {
        if !self.view(Consistency::Linearizable).await?.auth().status().is_enabled {
            return Err(AuthError::NotEnabled.into());
        }
        let (passwords, address) = (&self.inner.auth.passwords, address.map(network));
        let of_address = passwords.by_address.join(address)?;
        let of_user = passwords.by_user.join(passwords.hasher.hash_one((address, name)))?;
        let arrived = Instant::now();
        let mut failures = of_user.lock_owned().await;
        let backoff = failures.backoff(Instant::now());
        // Otherwise the backoffs would add up, and a few guesses would lock the user out for a long
        // time.
        if !backoff.is_zero() && arrived.elapsed() > MAX_BACKOFF {
            return Err(Error::TooManyRequests);
        }
        self.inner.handle.sleep(backoff).await;
        let first_of_address = of_address.lock_owned().await;
        let thread = passwords.free_thread().await;

        let auth = self.inner.reader.view().auth().clone();
        let hash = match auth.user(name) {
            Ok(user) => user.password_hash.clone().ok_or(AuthError::NoPassword),
            Err(_) => Err(AuthError::LoginFailed),
        };
        let (password, cost) = (password.to_owned(), passwords.cost);
        // The thread records the outcome, since the client may disconnect in the meantime.
        let check = move || {
            let outcome = verify(&password, hash, cost);
            *failures = match outcome {
                Ok(()) => Failures::default(),
                Err(_) => {
                    Failures { count: failures.count.saturating_add(1), last: Some(Instant::now()) }
                }
            };
            outcome
        };
        self.run_bcrypt((thread, first_of_address), check).await??;
        Ok(Caller::User { name: name.to_owned(), auth_revision: Some(auth.status().revision) })
    }

    /// The thread keeps the permits until it is done, even if the caller is gone. Otherwise one
    /// address could occupy all threads by cancelling its logins.
    async fn run_bcrypt<T: Send + 'static>(
        &self,
        permits: impl Send + 'static,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Error> {
        let task = self.inner.runtime.spawn_blocking(move || {
            let _permits = permits;
            work()
        });
        task.await.map_err(|_cancelled| Error::Stopped)
    }
}

/// Verifies a password against a hash. It takes just as long without a hash, so that timing does
/// not reveal which users exist.
fn verify(password: &str, hash: Result<Bytes, AuthError>, cost: u32) -> Result<(), AuthError> {
    let text = hash.as_ref().ok().and_then(|hash| str::from_utf8(hash).ok());
    match text.and_then(|hash| bcrypt::verify(password, hash).ok()) {
        Some(true) => return Ok(()),
        Some(false) => {}
        None => drop(std::hint::black_box(bcrypt::hash(password, cost))),
    }
    Err(hash.err().unwrap_or(AuthError::LoginFailed))
}

/// The address that rate limits apply to. With IPv6, one machine usually has a whole /64.
pub fn network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address @ IpAddr::V4(_) => address,
    }
}

/// Consecutive wrong passwords.
#[derive(Default)]
struct Failures {
    count: u32,
    last: Option<Instant>,
}

impl Failures {
    /// How long the next login still has to wait.
    fn backoff(&self, now: Instant) -> Duration {
        let (Some(last), Some(doublings)) = (self.last, self.count.checked_sub(FREE_FAILURES))
        else {
            return Duration::ZERO;
        };
        let backoff = (INITIAL_BACKOFF * 2_u32.saturating_pow(doublings)).min(MAX_BACKOFF);
        backoff.saturating_sub(now - last)
    }

    fn are_recent(&self) -> bool {
        self.last.is_some_and(|last| last.elapsed() < FAILURE_MEMORY)
    }
}

/// Logins wait for this lock in FIFO order.
type Queue = Arc<Mutex<Failures>>;

/// A queue for each key. Those without logins and recent failures are removed.
#[derive(Default)]
struct Queues<K>(std::sync::Mutex<HashMap<K, Queue>>);

impl<K: Eq + Hash> Queues<K> {
    fn join(&self, key: K) -> Result<Queue, Error> {
        let mut queues = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if queues.len() == queues.capacity() {
            queues
                .retain(|_, queue| Arc::get_mut(queue).is_none_or(|it| it.get_mut().are_recent()));
            // Otherwise each further login might have to look at all queues again.
            let kept = queues.len();
            queues.reserve(kept);
        }
        let queue = queues.entry(key).or_default();
        if Arc::strong_count(queue) > MAX_LOGINS {
            return Err(Error::TooManyRequests);
        }
        Ok(Arc::clone(queue))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_cancelled_login_keeps_the_turn_of_its_address_while_it_has_a_thread() {
        let (service, _directory) = crate::service::tests::single_node().await;
        let client = service.client();
        client.add_user("root", None).await.expect("add the user");
        client.grant_role("root", "root").await.expect("the user exists");
        client.enable_auth().await.expect("root has its role");
        let passwords = &client.inner.auth.passwords;
        let all_threads = passwords.threads.available_permits();
        let has_thread = || passwords.threads.available_permits() < all_threads;
        let began = async {
            while !has_thread() {
                tokio::task::yield_now().await;
            }
        };
        tokio::select! {
            _ = client.check_password("root", "guess", None) => {}
            () = began => {}
        }
        let has_turn = passwords.by_address.join(None).unwrap().try_lock().is_err();
        assert!(has_turn || !has_thread());
        service.stop().await;
    }

    #[test]
    fn the_backoff_doubles_up_to_a_limit() {
        let now = Instant::now();
        let backoff = |count| Failures { count, last: Some(now) }.backoff(now).as_millis();
        assert_eq!([4, 5, 6, 10, u32::MAX].map(backoff), [0, 100, 200, 3000, 3000]);
    }

    #[test]
    fn queues_are_limited_and_only_unused_ones_are_removed() {
        let queues = Queues::default();
        let _waiting: Vec<Queue> = (0..MAX_LOGINS).map(|_| queues.join(0).unwrap()).collect();
        queues.join(1).unwrap().try_lock().unwrap().last = Some(Instant::now());
        (2..10_000).for_each(|key| drop(queues.join(key)));
        assert_eq!(queues.join(0).err(), Some(Error::TooManyRequests));
        assert!(queues.join(1).unwrap().try_lock().unwrap().are_recent());
        assert!(queues.0.lock().unwrap().len() < 100);
    }
}
