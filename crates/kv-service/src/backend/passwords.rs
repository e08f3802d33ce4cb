//! Hashes and verifies passwords. Logins are throttled, because each check takes about 50 ms of CPU
//! time and anyone can attempt a login.
//!
//! ```text
//!   login ─▶ queue of its address and user ─▶ queue of its address ─▶ a free thread
//!            backoff after failed logins      one check at a time     half of the cores
//! ```
//!
//! Logins use at most half of the cores, so they do not starve other requests. A flood of logins
//! from one address delays a login from another address by a single check.
//!
//! # Retries are not guesses
//!
//! After a password is rotated, some clients keep trying the old password. They must not delay
//! clients at the same address that have the new password. A repeated wrong password is therefore
//! recognized in two places:
//!
//! - A wrong password increases the backoff only the first time. To recognize it, [`LoginFailures`]
//!   keeps its bcrypt hash, which is as hard to reverse as a stored password hash.
//! - Retries that queue up while a wrong password is being checked fail without another check. This
//!   needs a fast hash, which an [`AddressQueue`] keeps only while logins from the address are in
//!   progress.
//!
//! Both hashes depend on the user's stored password hash, so they stop matching when the password
//! changes.

use std::collections::{BTreeMap, VecDeque};
use std::hash::{BuildHasher as _, RandomState};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::sync::{Arc, Weak};
use std::time::Duration;

use aws_lc_rs::constant_time::verify_slices_are_equal;
use balsa_kv_statemachine::auth::{AuthError, Caller};
use balsa_panics::lock;
use bcrypt::HashParts;
use bytes::Bytes;
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use super::{Backend, Consistency};
use crate::error::Error;

/// The costs that bcrypt supports.
const COSTS: RangeInclusive<u32> = 4..=31;
/// The maximum length of a password, in bytes. bcrypt would ignore any further bytes.
pub(super) const MAX_PASSWORD_BYTES: usize = 72;
/// How many logins from one address may be in progress.
const MAX_LOGINS: usize = 1000;
/// How many different wrong passwords may be tried in a row before logins are delayed. The first
/// delay is [`INITIAL_BACKOFF`], and each further wrong password doubles it, up to [`MAX_BACKOFF`].
const FREE_FAILURES: u32 = 5;
const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(3);
/// A user's failed logins may be forgotten after this long without a new failure.
const FAILURE_MEMORY: Duration = Duration::from_secs(600);
/// How many hashes [`WrongPasswords`] keeps.
const MAX_WRONG_PASSWORDS: usize = 16;

pub(crate) struct PasswordChecker {
    cost: u32,
    threads: Arc<Semaphore>,
    by_address: std::sync::Mutex<QueueMap<Option<IpAddr>, Weak<AddressQueue>>>,
    /// The queue of each user at each address. The key is a hash of both, because a user name may
    /// be long.
    by_user: std::sync::Mutex<QueueMap<u64, Arc<UserQueue>>>,
    /// A hasher with a random key, so that attackers cannot construct collisions. Hashes are only
    /// compared for equality, so the randomness does not make a simulation nondeterministic.
    hasher: RandomState,
}

impl PasswordChecker {
    pub(crate) fn new(cost: u32, cores: usize) -> PasswordChecker {
        PasswordChecker {
            cost: cost.clamp(*COSTS.start(), *COSTS.end()),
            threads: Arc::new(Semaphore::new(cores.div_ceil(2))),
            by_address: QueueMap::new().into(),
            by_user: QueueMap::new().into(),
            hasher: RandomState::new(),
        }
    }

    async fn free_thread(&self) -> OwnedSemaphorePermit {
        Arc::clone(&self.threads).acquire_owned().await.expect("the semaphore is never closed")
    }

    /// Returns the queue of logins from an address. The queue is kept only while a login from that
    /// address is in progress.
    fn address_queue(&self, address: Option<IpAddr>) -> Result<Arc<AddressQueue>, Error> {
        let mut queues = lock(&self.by_address);
        queues.prune(|queue| queue.strong_count() > 0);

        let entry = queues.by_key.entry(address).or_default();
        if entry.strong_count() >= MAX_LOGINS {
            return Err(Error::TooManyRequests);
        }
        let queue = entry.upgrade().unwrap_or_default();
        *entry = Arc::downgrade(&queue);
        Ok(queue)
    }

    /// Returns the queue of a user's logins from one address. The queue is kept while such a login
    /// is in progress or has recently failed.
    fn user_queue(&self, address: Option<IpAddr>, name: &str) -> Arc<UserQueue> {
        let mut queues = lock(&self.by_user);
        queues
            .prune(|queue| Arc::get_mut(queue).is_none_or(|unused| unused.get_mut().are_recent()));
        Arc::clone(queues.by_key.entry(self.hasher.hash_one((address, name))).or_default())
    }

    fn verifier(&self, name: &str, stored: Option<&[u8]>) -> Verifier {
        let stored = stored.and_then(parse_hash);
        let (cost, salt) = match &stored {
            Some(hash) => (hash.get_cost(), hash.get_salt_raw()),
            None => (self.cost, u128::from(self.hasher.hash_one(name)).to_le_bytes()),
        };
        Verifier { stored, cost, salt, hasher: self.hasher.clone() }
    }
}

impl Backend {
    /// Hashes a new password.
    ///
    /// # Errors
    ///
    /// `AuthError::PasswordTooLong` above 72 bytes, or [`Error::Stopped`].
    pub async fn hash_password(&self, password: &str) -> Result<Bytes, Error> {
        if password.len() > MAX_PASSWORD_BYTES {
            return Err(AuthError::PasswordTooLong.into());
        }

        let passwords = &self.inner.auth.passwords;
        let password = password.to_owned();
        let cost = passwords.cost;
        let salt = self.inner.random_bytes()?;

        let hash =
            move || bcrypt::hash_with_salt(password, cost, salt).map(|hash| hash.to_string());
        let hash = self.run_bcrypt(passwords.free_thread().await, hash).await?;
        hash.map(Bytes::from).map_err(Error::internal)
    }

    /// Verifies a user's password, and returns the user as a [`Caller`]. `from` is the client's
    /// address, by which logins are throttled. Each failed check is logged.
    ///
    /// # Errors
    ///
    /// An `AuthError` if the login fails, [`Error::TooManyRequests`] if it is throttled, and the
    /// errors of [`Backend::read_barrier`].
    pub async fn check_password(
        &self,
        name: &str,
        password: &str,
        from: Option<SocketAddr>,
    ) -> Result<Caller, Error> {
        if !self.view(Consistency::Linearizable).await?.auth().status().is_enabled {
            return Err(AuthError::NotEnabled.into());
        }

        let passwords = &self.inner.auth.passwords;
        let address = from.map(|from| network(from.ip()));
        let address_queue = passwords.address_queue(address)?;

        let arrived = Instant::now();
        let mut failures = passwords.user_queue(address, name).lock_owned().await;
        let backoff = failures.backoff(self.inner.environment().now());

        // Reject a login that has already waited too long in the queue. Otherwise the backoffs of
        // queued guesses would add up, and a few guesses would lock the user out for a long time.
        if !backoff.is_zero() && arrived.elapsed() > MAX_BACKOFF {
            return Err(Error::TooManyRequests);
        }
        self.inner.replica.sleep(backoff).await;
        let mut address_turn = address_queue.lock_owned().await;

        let auth = self.inner.reader.view().auth().clone();
        let (stored, rejection) = match auth.user(name).map(|user| user.password_hash.clone()) {
            Ok(Some(stored)) => (Some(stored), AuthError::LoginFailed),
            Ok(None) => (None, AuthError::NoPassword),
            Err(_) => (None, AuthError::LoginFailed),
        };

        let fast_hash = passwords.hasher.hash_one((name, &stored, password));
        if address_turn.contains(fast_hash) {
            return Err(rejection.into());
        }

        // Take the fast hashes out of the queue until the check is done, so that cancelling this
        // login discards them. Otherwise a client could probe at no cost for the wrong passwords
        // that other clients at its address send: a known wrong password fails at once, and any
        // other guess could be cancelled before it counts.
        let mut rejected = std::mem::take(&mut *address_turn);
        let thread = passwords.free_thread().await;

        // The thread records the outcome, since the client may disconnect in the meantime.
        let verifier = passwords.verifier(name, stored.as_deref());
        let user = name.to_owned();
        let password = password.to_owned();

        let check = move || {
            let outcome = verifier.verify(&password);
            match outcome {
                Ok(()) => failures.record_success(),
                Err(slow_hash) => {
                    failures.record_failure(slow_hash);
                    rejected.insert(fast_hash);
                    log_failure(&user, from);
                }
            }

            *address_turn = rejected;
            outcome.map_err(|_| rejection)
        };

        self.run_bcrypt(thread, check).await??;
        Ok(Caller::User { name: name.to_owned(), auth_revision: Some(auth.status().revision) })
    }

    /// Runs bcrypt on a blocking thread.
    ///
    /// bcrypt cannot be interrupted, so the thread keeps its permit and any locks that `work` holds
    /// until it has finished, even if the caller has cancelled the login. Otherwise one address
    /// could occupy all threads by starting logins and cancelling them.
    async fn run_bcrypt<T: Send + 'static>(
        &self,
        thread: OwnedSemaphorePermit,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Error> {
        let task = self.inner.runtime.spawn_blocking(move || {
            let _thread = thread;
            work()
        });
        task.await.map_err(|_cancelled| Error::Stopped)
    }
}

/// Reads a stored password hash. No password matches a hash that is invalid.
pub(super) fn parse_hash(stored: &[u8]) -> Option<HashParts> {
    let hash: HashParts = str::from_utf8(stored).ok()?.parse().ok()?;
    COSTS.contains(&hash.get_cost()).then_some(hash)
}

/// Verifies passwords for one user. A check takes just as long if the user has no valid stored
/// hash, so that timing does not reveal which users exist.
struct Verifier {
    stored: Option<HashParts>,
    cost: u32,
    salt: [u8; 16],
    hasher: RandomState,
}

impl Verifier {
    /// Verifies a password.
    ///
    /// If the password is wrong, the error is a fingerprint by which a repeated attempt with the
    /// same password can be recognized. It is derived from the bcrypt hash, so it does not reveal
    /// the password.
    fn verify(&self, password: &str) -> Result<(), u64> {
        let hash = bcrypt::hash_with_salt(password, self.cost, self.salt);
        let hash = hash.expect("bcrypt supports the cost").to_string();
        let stored = self.stored.as_ref().map(HashParts::to_string).unwrap_or_default();
        verify_slices_are_equal(hash.as_bytes(), stored.as_bytes())
            .map_err(|_| self.hasher.hash_one(hash))
    }
}

/// Logs a failed login with etcd's message. Retries that fail without a bcrypt check are not
/// logged, because nothing limits their rate.
fn log_failure(user: &str, from: Option<SocketAddr>) {
    let user = format!("{user:.100}");
    let from = from.map_or_else(|| "unix".to_owned(), |from| from.to_string());
    tracing::warn!(user, from, "invalid authentication was requested");
}

/// Returns the address that rate limits apply to. An IPv6 address is reduced to its /64 prefix,
/// because one machine usually has a whole /64.
pub fn network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address @ IpAddr::V4(_) => address,
    }
}

/// A lock that the logins from one address wait for in FIFO order. It guards the fast hashes of
/// that address's recent wrong passwords.
type AddressQueue = Mutex<WrongPasswords>;

/// A lock that the logins of one user from one address wait for in FIFO order. It guards their
/// record of failures.
type UserQueue = Mutex<LoginFailures>;

/// Hashes of the last wrong passwords, oldest first.
#[derive(Default)]
struct WrongPasswords(VecDeque<u64>);

impl WrongPasswords {
    fn contains(&self, hash: u64) -> bool {
        self.0.contains(&hash)
    }

    fn insert(&mut self, hash: u64) {
        if self.0.len() == MAX_WRONG_PASSWORDS {
            self.0.pop_front();
        }
        self.0.push_back(hash);
    }
}

/// The failed logins of one user from one address, since the last successful login.
#[derive(Default)]
struct LoginFailures {
    count: u32,
    last: Option<Instant>,
    /// The fingerprints, from [`Verifier::verify`], of the wrong passwords that have already been
    /// counted.
    counted: WrongPasswords,
}

impl LoginFailures {
    fn record_failure(&mut self, slow_hash: u64) {
        if !self.counted.contains(slow_hash) {
            self.counted.insert(slow_hash);
            self.count = self.count.saturating_add(1);
            self.last = Some(Instant::now());
        }
    }

    fn record_success(&mut self) {
        self.count = 0;
    }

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

/// A map of login queues, from which unused queues are pruned.
struct QueueMap<K, V> {
    by_key: BTreeMap<K, V>,
    /// The number of queues that were left after the last pruning.
    kept: usize,
}

impl<K: Ord, V> QueueMap<K, V> {
    fn new() -> QueueMap<K, V> {
        QueueMap { by_key: BTreeMap::new(), kept: 0 }
    }

    /// Removes the queues that are no longer needed. To keep the cost low, this does nothing until
    /// the map has doubled in size since the last pruning.
    fn prune(&mut self, is_needed: impl Fn(&mut V) -> bool) {
        if self.by_key.len() > 2 * self.kept {
            self.by_key.retain(|_, queue| is_needed(queue));
            self.kept = self.by_key.len();
        }
    }
}

#[cfg(test)]
mod tests {
    use balsa_kv_statemachine::auth::AuthChange;

    use super::*;

    fn cheap_hash(password: &str) -> Bytes {
        bcrypt::hash(password, 4).expect("hash the password").into()
    }

    /// Enables authentication. The password of `root` is `new`.
    async fn add_root(backend: &Backend) {
        let password_hash = Some(cheap_hash("new"));
        let add = AuthChange::AddUser { user: "root".into(), password_hash };
        backend.auth().change(add).await.expect("add the user");
        backend.auth().grant_role("root", "root").await.expect("the user exists");
        backend.auth().enable().await.expect("root has its role");
    }

    async fn fail_login(backend: &Backend, password: &str) {
        let login = backend.check_password("root", password, None).await;
        assert_eq!(login.err(), Some(AuthError::LoginFailed.into()), "{password}");
    }

    #[tokio::test]
    async fn only_different_wrong_passwords_add_to_the_backoff() {
        let (service, _directory) = crate::service::tests::single_node().await;
        let backend = Backend::from(service.client());
        add_root(&backend).await;
        let queue = backend.inner.auth.passwords.user_queue(None, "root");

        for password in ["old", "older", "old", "old", "older"] {
            fail_login(&backend, password).await;
        }
        assert_eq!(queue.lock().await.count, 2);

        backend.check_password("root", "new", None).await.expect("log in");
        for password in ["old", "guess"] {
            fail_login(&backend, password).await;
        }
        assert_eq!(queue.lock().await.count, 1);
        service.stop().await.expect("stop the node");
    }

    #[tokio::test]
    async fn queued_retries_need_no_check_until_the_password_changes() {
        let (service, _directory) = crate::service::tests::single_node().await;
        let backend = Backend::from(service.client());
        add_root(&backend).await;
        let passwords = &backend.inner.auth.passwords;
        let other_login = passwords.address_queue(None).unwrap();

        // Each check adds a hash.
        for _ in 0..3 {
            fail_login(&backend, "old").await;
        }
        assert_eq!(other_login.lock().await.0.len(), 1);

        let change =
            AuthChange::ChangePassword { user: "root".into(), password_hash: cheap_hash("old") };
        backend.auth().change(change).await.expect("change the password back");
        backend.check_password("root", "old", None).await.expect("the password is right again");

        drop(other_login);
        let next_login = passwords.address_queue(None).unwrap();
        assert!(next_login.lock().await.0.is_empty(), "a fast hash has outlived the logins");
        service.stop().await.expect("stop the node");
    }

    #[test]
    fn nothing_matches_a_missing_or_invalid_hash_and_retries_are_still_recognized() {
        let passwords = PasswordChecker::new(4, 2);
        let bad_cost = bcrypt::hash("", 4).unwrap().replace("$04$", "$99$");
        for stored in [None, Some(""), Some(bad_cost.as_str())] {
            let stored = stored.map(str::as_bytes);
            let verify = |password| passwords.verifier("ann", stored).verify(password).unwrap_err();
            assert_eq!(verify(""), verify(""));
            assert_ne!(verify(""), verify("guess"));
        }
    }

    /// Starts a login, and cancels it while its password is being checked.
    async fn cancel_login(backend: &Backend, password: &str) {
        let threads = &backend.inner.auth.passwords.threads;
        let all_threads = threads.available_permits();
        let has_thread = async {
            while threads.available_permits() == all_threads {
                tokio::task::yield_now().await;
            }
        };
        let logins = async {
            loop {
                let _ = backend.check_password("root", password, None).await;
            }
        };
        tokio::select! {
            () = logins => {}
            () = has_thread => {}
        }
    }

    #[tokio::test]
    async fn a_cancelled_login_keeps_its_turn_and_counts_only_with_a_wrong_password() {
        let (service, _directory) = crate::service::tests::single_node().await;
        let backend = Backend::from(service.client());
        // The check of a cheap hash could end before the assertions.
        backend.auth().add_user("root", Some("new")).await.expect("add the user");
        backend.auth().grant_role("root", "root").await.expect("the user exists");
        backend.auth().enable().await.expect("root has its role");
        let passwords = &backend.inner.auth.passwords;
        let all_threads = passwords.threads.available_permits();

        for (password, failures) in [("new", 0), ("guess", 1)] {
            cancel_login(&backend, password).await;
            let has_turn = passwords.address_queue(None).unwrap().try_lock().is_err();
            assert!(has_turn || passwords.threads.available_permits() == all_threads);

            // The thread is free once the check has ended.
            drop(passwords.threads.acquire_many(all_threads as u32).await);
            assert_eq!(passwords.user_queue(None, "root").lock().await.count, failures);
        }
        service.stop().await.expect("stop the node");
    }

    #[test]
    fn the_backoff_doubles_up_to_a_limit() {
        let now = Instant::now();
        let failures = |count| LoginFailures { count, last: Some(now), ..LoginFailures::default() };
        let backoff = |count| failures(count).backoff(now).as_millis();
        assert_eq!([4, 5, 6, 10, u32::MAX].map(backoff), [0, 100, 200, 3000, 3000]);
    }

    #[test]
    fn queues_are_limited_and_only_unused_ones_are_removed() {
        let passwords = PasswordChecker::new(4, 2);
        let _waiting: Vec<_> =
            (0..MAX_LOGINS).map(|_| passwords.address_queue(None).unwrap()).collect();
        let guessed = passwords.user_queue(None, "root");
        (0..100).for_each(|guess| guessed.try_lock().unwrap().record_failure(guess));
        drop(guessed);

        for number in 0..10_000_u32 {
            let address = Some(IpAddr::from(number.to_be_bytes()));
            passwords.address_queue(address).unwrap();
            passwords.user_queue(address, "root");
        }

        assert_eq!(passwords.address_queue(None).err(), Some(Error::TooManyRequests));
        let guessed = passwords.user_queue(None, "root");
        assert_eq!(guessed.try_lock().unwrap().counted.0.len(), MAX_WRONG_PASSWORDS);
        assert!(passwords.by_address.lock().unwrap().by_key.len() < 100);
        assert!(passwords.by_user.lock().unwrap().by_key.len() < 100);
    }
}
