//! Rejects writes for which there is not enough disk space.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use kv_statemachine::KvError;
use raft_replica::environment::watch;
use tokio::sync::{Notify, OnceCell};

use super::disk::SpaceReport;

/// The atomics below have this value if a number is unknown or not limited.
const UNKNOWN: u64 = u64::MAX;

/// A put waits for at most this many checks, which take at least five seconds.
const MAX_CHECKS: u32 = 500;

/// Checks each put against the result of the last space check, which the space monitor stores here.
/// This costs two atomic operations.
#[derive(Debug)]
pub struct SpaceLimiter {
    rejects_puts: AtomicBool,
    /// How many more bytes may be put before the next check.
    puttable: AtomicU64,
    /// How many bytes were admitted since the last check began, which may not have seen them.
    admitted: AtomicU64,
    /// How many more bytes may be deleted before the next check.
    deletable: AtomicU64,
    /// The largest put since the last check for which `puttable` was too small.
    waiting: AtomicU64,
    /// The free space on the disk at the last check, in bytes.
    free: AtomicU64,
    /// How many of these bytes storage compactions may use.
    free_for_compactions: AtomicU64,
    /// Whether this node needs a snapshot that does not fit on the disk.
    lacks_space_for_snapshot: AtomicBool,
    /// Wakes the monitor for an early check.
    request: Notify,
    /// How many checks have begun.
    begun: AtomicU64,
    /// The number of the last check whose result is stored here.
    finished: watch::Sender<u64>,
    /// Set by [`SpaceLimiter::check_once`].
    checked_once: OnceCell<()>,
}

impl SpaceLimiter {
    /// Rejects nothing until the first check is finished.
    pub fn new() -> SpaceLimiter {
        SpaceLimiter {
            rejects_puts: AtomicBool::new(false),
            puttable: AtomicU64::new(UNKNOWN),
            admitted: AtomicU64::new(0),
            deletable: AtomicU64::new(UNKNOWN),
            waiting: AtomicU64::new(0),
            free: AtomicU64::new(UNKNOWN),
            free_for_compactions: AtomicU64::new(UNKNOWN),
            lacks_space_for_snapshot: AtomicBool::new(false),
            request: Notify::new(),
            begun: AtomicU64::new(0),
            finished: watch::Sender::new(0),
            checked_once: OnceCell::new(),
        }
    }

    /// Admits a put of this size. An operation that puts nothing has size 0.
    ///
    /// Between two checks, puts count with their full size, although they may take much less on
    /// disk. So a put that does not seem to fit waits until a check has decided.
    ///
    /// # Errors
    ///
    /// [`KvError::NoSpace`].
    pub async fn admit_put(&self, bytes: u64) -> Result<(), KvError> {
        if bytes == 0 {
            return Ok(());
        }
        for _ in 0..MAX_CHECKS {
            self.check_put()?;
            if take(&self.puttable, bytes) {
                self.admitted.fetch_add(bytes, Ordering::Relaxed);
                return Ok(());
            }
            self.waiting.fetch_max(bytes, Ordering::Relaxed);
            Box::pin(self.check_now()).await;
        }
        Err(KvError::NoSpace)
    }

    /// Checks that puts are still accepted.
    ///
    /// # Errors
    ///
    /// [`KvError::NoSpace`].
    pub fn check_put(&self) -> Result<(), KvError> {
        if self.rejects_puts.load(Ordering::Relaxed) { Err(KvError::NoSpace) } else { Ok(()) }
    }

    /// Whether deletions must be measured and admitted. Usually there is enough space for any.
    pub fn limits_deletions(&self) -> bool {
        self.deletable.load(Ordering::Relaxed) != UNKNOWN
    }

    /// Admits a deletion of this size.
    ///
    /// # Errors
    ///
    /// [`KvError::TooLarge`]; a smaller deletion may be admitted.
    pub fn admit_deletion(&self, bytes: u64) -> Result<(), KvError> {
        if !take(&self.deletable, bytes) {
            self.request.notify_one();
            return Err(KvError::TooLarge);
        }
        Ok(())
    }

    /// Runs a check and waits until its result is stored here.
    pub async fn check_now(&self) {
        // A check in progress may have read the disk before this call.
        let next = self.begun.load(Ordering::Relaxed) + 1;
        self.request.notify_one();
        let mut finished = self.finished.subscribe();
        finished.wait_for(|number| *number >= next).await.expect("the limiter owns the sender");
    }

    /// Like [`SpaceLimiter::check_now`], but all calls share the check of the first one.
    pub async fn check_once(&self) {
        if !self.checked_once.initialized() {
            Box::pin(self.checked_once.get_or_init(|| self.check_now())).await;
        }
    }

    /// The free space on the disk at the last check, in bytes; `None` if unknown.
    pub fn free_bytes(&self) -> Option<u64> {
        Some(self.free.load(Ordering::Relaxed)).filter(|free| *free != UNKNOWN)
    }

    /// How many bytes storage compactions could use at the last check.
    pub fn free_for_compactions(&self) -> u64 {
        self.free_for_compactions.load(Ordering::Relaxed)
    }

    /// Whether this node needs a snapshot that does not fit on the disk.
    pub fn lacks_space_for_snapshot(&self) -> bool {
        self.lacks_space_for_snapshot.load(Ordering::Relaxed)
    }

    /// Sets what [`SpaceLimiter::lacks_space_for_snapshot`] returns.
    pub fn set_lacks_space_for_snapshot(&self, lacks_it: bool) {
        self.lacks_space_for_snapshot.store(lacks_it, Ordering::Relaxed);
    }

    /// Marks the beginning of a check.
    pub fn begin_check(&self) {
        self.admitted.store(0, Ordering::Relaxed);
        self.begun.fetch_add(1, Ordering::Relaxed);
    }

    /// Stores the result of the check that began last. `puttable` may be [`u64::MAX`] for no
    /// limit.
    pub fn finish_check(&self, rejects_puts: bool, puttable: u64, disk: &SpaceReport) {
        let free = disk.disk_space.map_or(UNKNOWN, |disk_space| disk_space.free_bytes);
        self.free.store(free, Ordering::Relaxed);
        self.free_for_compactions.store(disk.free_for_compactions(), Ordering::Relaxed);
        let unseen = if puttable == UNKNOWN { 0 } else { self.admitted.load(Ordering::Relaxed) };
        self.puttable.store(puttable.saturating_sub(unseen), Ordering::Relaxed);
        self.deletable.store(disk.free_for_deletions().unwrap_or(UNKNOWN), Ordering::Relaxed);
        self.rejects_puts.store(rejects_puts, Ordering::Relaxed);
        self.finished.send_replace(self.begun.load(Ordering::Relaxed));
    }

    /// Releases all callers of [`SpaceLimiter::check_now`]: there are no more checks.
    pub fn end_checks(&self) {
        self.puttable.store(UNKNOWN, Ordering::Relaxed);
        self.finished.send_replace(u64::MAX);
    }

    /// Waits until an early check is requested.
    pub async fn check_requested(&self) {
        self.request.notified().await;
    }

    /// The size of the largest put that has waited for a check since the last call; 0 if none has.
    pub fn take_waiting(&self) -> u64 {
        self.waiting.swap(0, Ordering::Relaxed)
    }
}

/// Subtracts the bytes if that many are left.
fn take(left: &AtomicU64, bytes: u64) -> bool {
    let take = |left: u64| match left {
        UNKNOWN => Some(left),
        left => left.checked_sub(bytes),
    };
    left.fetch_update(Ordering::Relaxed, Ordering::Relaxed, take).is_ok()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use raft_storage::files::DiskSpace;

    use super::*;

    #[tokio::test]
    async fn check_now_does_not_return_for_a_check_in_progress() {
        let limiter = Arc::new(SpaceLimiter::new());
        limiter.begin_check();
        let checking = tokio::spawn({
            let limiter = Arc::clone(&limiter);
            async move { limiter.check_now().await }
        });
        limiter.check_requested().await;
        limiter.finish_check(false, UNKNOWN, &SpaceReport::default());
        tokio::task::yield_now().await;
        assert!(!checking.is_finished());
        limiter.begin_check();
        limiter.finish_check(false, UNKNOWN, &SpaceReport::default());
        checking.await.expect("join the task");
        limiter.end_checks();
        limiter.check_now().await;
    }

    #[tokio::test]
    async fn a_put_that_exceeds_what_is_left_waits_for_a_check() {
        let limiter = SpaceLimiter::new();
        assert_eq!(limiter.admit_put(u64::MAX).await, Ok(()), "there is no limit yet");
        limiter.begin_check();
        limiter.finish_check(false, 100, &SpaceReport::default());
        assert_eq!(limiter.admit_put(60).await, Ok(()));
        assert_eq!(limiter.take_waiting(), 0);
        let disk_space = Some(DiskSpace { free_bytes: 7, total_bytes: 9 });
        let check = async |rejects_puts| {
            limiter.check_requested().await;
            limiter.begin_check();
            assert_eq!(limiter.take_waiting(), 60);
            let report = SpaceReport { disk_space, ..SpaceReport::default() };
            limiter.finish_check(rejects_puts, 70, &report);
        };
        assert_eq!(tokio::join!(limiter.admit_put(60), check(false)).0, Ok(()));
        assert_eq!(tokio::join!(limiter.admit_put(60), check(true)).0, Err(KvError::NoSpace));
        assert_eq!(limiter.admit_put(0).await, Ok(()), "it puts nothing");
        assert_eq!(limiter.free_bytes(), Some(7));
    }

    #[tokio::test]
    async fn a_put_during_a_check_counts_toward_its_result() {
        let limiter = SpaceLimiter::new();
        limiter.begin_check();
        assert_eq!(limiter.admit_put(60).await, Ok(()));
        limiter.finish_check(false, 100, &SpaceReport::default());
        assert_eq!(limiter.puttable.load(Ordering::Relaxed), 40);
    }

    #[tokio::test]
    async fn a_put_does_not_wait_for_a_monitor_that_has_ended() {
        let limiter = SpaceLimiter::new();
        limiter.finish_check(false, 0, &SpaceReport::default());
        let end = async { limiter.end_checks() };
        assert_eq!(tokio::join!(limiter.admit_put(1), end).0, Ok(()));
    }
}
