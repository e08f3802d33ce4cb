//! Reads, within the client's share of the threads and of the memory for responses.
//!
//! The size of a read is not known in advance, and a thread must never block while waiting for
//! memory. A read therefore starts small, and is retried if it has to wait for more time or more
//! memory:
//!
//! ```text
//!   on a thread for quick reads ── has read too much ──▶ on a thread for long reads
//!                 │                                                │
//!                 └──── no memory for the next key ◀───────────────┘
//!                       release everything, wait for twice as much, and start again
//! ```
//!
//! Small reads therefore never queue behind large reads. If a quick read becomes long while there is
//! room for another long read, it only exchanges its permit, and keeps what it has read.
//!
//! A lookup of a few single keys needs no thread at all, and runs on the caller's own task. If the
//! caller cancels a read, its thread stops within a few rows.
//!
//! Long reads run at normal thread priority, because a lower priority would also make them yield to
//! other programs. Instead, they yield explicitly while this member has writes in flight; see
//! [`Inner::yielding`].

use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use balsa_kv_statemachine::auth::{Access, RequiredPermission};
use balsa_kv_statemachine::{
    HashKv, HashPart, KvView, RangeRequest, RangeResponse, ReadError, RequestOp, Revision,
    StateHash, TxnRequest, check_range, storage_error,
};
use balsa_memory_budget::{Meter, Permit, SMALL_BYTES};
use balsa_panics::{Scope, catch, lock};
use balsa_raft_core::Index;
use balsa_raft_runtime::environment::Executor;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use super::{Backend, Consistency, Inner, Maintenance};
use crate::error::{Error, from_raft};

/// How many bytes of rows a read may scan on a thread for quick reads. Beyond this limit, it
/// counts as a long read.
pub(super) const QUICK_READ_BYTES: u64 = 512 << 10;

/// A transaction that looks up at most this many single keys is read on the caller's task.
const INLINE_KEYS: usize = 16;

/// The maximum number of threads for one hash of the store. Hashing decompresses every value, which
/// is too slow on a single thread.
pub(super) const MAX_HASH_THREADS: usize = 4;

/// While writes are in flight, a long read offers its core to other threads at this interval.
const YIELD_INTERVAL: Duration = Duration::from_millis(1);

/// A response, with its memory permit and the time that it took.
#[derive(Debug)]
pub struct MeteredResponse<T> {
    /// The response.
    pub response: T,
    /// The memory permit for the response and its copies. Keep it until the response is sent.
    pub memory: Permit,
    /// How long reading or applying took, without the time in queues. For a read of a few keys,
    /// this is measured only on a backend from [`Backend::with_accounts`].
    pub took: Duration,
}

impl<T> MeteredResponse<T> {
    /// Converts the response.
    pub fn map<U>(self, convert: impl FnOnce(T) -> U) -> MeteredResponse<U> {
        MeteredResponse { response: convert(self.response), memory: self.memory, took: self.took }
    }
}

/// Charges an item of a response to the meter, and fails if it does not fit.
pub(super) fn counted<T>(item: T, bytes: u64, meter: &mut Meter) -> Result<T, Error> {
    if meter.add(bytes) { Ok(item) } else { Err(Error::TooLarge) }
}

/// A linearizable read counts as slow if it waits longer than this for its read index. The value is
/// etcd's retry interval for read index requests.
const SLOW_READ_INDEX: Duration = Duration::from_millis(500);

/// See [`NodeActivity`](crate::NodeActivity).
#[derive(Default)]
pub(super) struct ReadIndexCounters {
    pub failed: AtomicU64,
    pub slow: AtomicU64,
}

impl Backend {
    /// Like [`balsa_client::Client::range`], but also returns the memory permit for the response.
    ///
    /// # Errors
    ///
    /// Those of [`balsa_client::Client::range`].
    pub async fn serve_range(
        &self,
        mut request: RangeRequest,
        consistency: Consistency,
    ) -> Result<MeteredResponse<RangeResponse>, Error> {
        check_range(&request)?;

        if consistency == Consistency::Linearizable {
            self.read_barrier().await?;
        }

        // Only single keys are read on the caller's task. Even a scan that finds few keys may skip
        // many tombstones, so it must not run on a thread that serves connections.
        if request.range.is_single() {
            let view = self.inner.reader.view();
            // Lend the key to the check, because the first clone of a key allocates.
            let needs = [RequiredPermission::Keys(Access::Read, request.range)];
            self.authorize_on(&view, &needs)?;
            let [RequiredPermission::Keys(_, range)] = needs else { unreachable!("it has keys") };
            request.range = range;

            if let Some(result) = self.read_inline(|meter| Some(view.range_within(&request, meter)))
            {
                return result;
            }
        }

        let needs = vec![RequiredPermission::Keys(Access::Read, request.range.clone())];
        let read = move |view: &KvView, meter: &mut Meter| Ok(view.range_within(&request, meter)?);
        Box::pin(self.read_authorized(needs, read)).await
    }

    /// Reads on the caller's task. Returns `None` if `read` returns `None`, or if the response
    /// would have to wait for memory.
    pub(super) fn read_inline<T>(
        &self,
        read: impl FnOnce(&mut Meter) -> Option<Result<T, ReadError>>,
    ) -> Option<Result<MeteredResponse<T>, Error>> {
        let mut meter = self.meter(self.accounts.responses.empty_permit());
        let start = self.is_timed.then(Instant::now);
        let result = read(&mut meter).filter(|_| meter.is_covered())?;
        let took = start.map_or(Duration::ZERO, |start| start.elapsed());

        let memory = meter.finish();
        let metered = result.map(|response| MeteredResponse { response, memory, took });
        Some(metered.map_err(Error::from))
    }

    /// Reads the latest state on a thread for long reads.
    ///
    /// # Errors
    ///
    /// The error of `read`, or [`Error::Stopped`].
    pub async fn read_latest<T: Send + 'static>(
        &self,
        read: impl FnOnce(&KvView) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let thread = self.accounts.long_reads.acquire(1).await;
        let (view, _caller) = while_caller_waits(self.inner.yielding(self.inner.reader.view()));
        let read = move || {
            let _thread = thread;
            read(&view)
        };
        self.on_read_thread(read).await?
    }

    /// Returns the state for a read. A linearizable read waits for the read index first.
    pub(crate) async fn view(&self, consistency: Consistency) -> Result<KvView, Error> {
        if consistency == Consistency::Linearizable {
            self.read_barrier().await?;
        }
        Ok(self.inner.reader.view())
    }

    /// See [`balsa_client::Client::read_barrier`]. Failed and slow waits are counted in the node's
    /// metrics.
    ///
    /// # Errors
    ///
    /// [`Error::TimedOut`] without a quorum, or [`Error::Stopped`].
    pub async fn read_barrier(&self) -> Result<(), Error> {
        let read_index = pin!(self.inner.replica.read_index());
        let mut read_index = self.for_quorum(read_index).always_timed();
        let result = (&mut read_index).await;

        let counters = &self.inner.read_indexes;
        if read_index.finish() > SLOW_READ_INDEX {
            counters.slow.fetch_add(1, Ordering::Relaxed);
        }
        if result.is_err() {
            counters.failed.fetch_add(1, Ordering::Relaxed);
        }
        result.map_err(from_raft)
    }

    /// Like [`Backend::scan`], but authorizes the read against the state that it reads.
    pub(super) async fn read_authorized<T: Send + 'static>(
        &self,
        needs: Vec<RequiredPermission>,
        read: impl Fn(&KvView, &mut Meter) -> Result<T, Error> + Send + 'static,
    ) -> Result<MeteredResponse<T>, Error> {
        let backend = self.clone();
        let checked = needs.clone();
        let read = move |view: &KvView, meter: &mut Meter| {
            backend.check_on(view, &checked).and_then(|()| read(view, meter))
        };
        let result = self.scan(read).await;
        let rejection = result.as_ref().err().filter(|error| error.auth().is_some());
        self.recorded(&needs, "", rejection.cloned().map_or(Ok(()), Err))?;
        result
    }

    /// Reads the latest state on a read thread, and retries with more memory as needed.
    ///
    /// `read` must charge everything that it buffers to the meter, and return an error as soon as
    /// the meter rejects a charge.
    pub(super) async fn scan<T: Send + 'static>(
        &self,
        read: impl Fn(&KvView, &mut Meter) -> Result<T, Error> + Send + 'static,
    ) -> Result<MeteredResponse<T>, Error> {
        self.scan_view(None, 0, read).await
    }

    /// Like [`Backend::scan`], but reads `view` instead of the latest state if a view is given.
    ///
    /// `expected_bytes` is the expected size of the response. It determines how much memory the
    /// first attempt gets, and whether that attempt runs as a quick or a long read.
    pub(super) async fn scan_view<T: Send + 'static>(
        &self,
        view: Option<&KvView>,
        expected_bytes: u64,
        mut read: impl Fn(&KvView, &mut Meter) -> Result<T, Error> + Send + 'static,
    ) -> Result<MeteredResponse<T>, Error> {
        let mut is_quick = expected_bytes < QUICK_READ_BYTES;
        let mut bytes = expected_bytes * self.copies;

        loop {
            let accounts = &self.accounts;
            let memory = self.in_queue(pin!(accounts.responses.acquire(bytes))).await;
            let mut meter = self.meter(memory);

            let threads = if is_quick { &accounts.quick_reads } else { &accounts.long_reads };
            let thread = Mutex::new(self.in_queue(pin!(threads.acquire(1))).await);
            let view = view.cloned().unwrap_or_else(|| self.inner.reader.view());
            let (view, _caller) = while_caller_waits(self.inner.yielding(view));

            let long_reads = accounts.long_reads.clone();
            let attempt = move || {
                let start = Instant::now();
                let result = if is_quick {
                    let become_long = move || {
                        long_reads.try_acquire(1).map(|long| *lock(&thread) = long).is_some()
                    };
                    view.if_small_or(QUICK_READ_BYTES, become_long, |view| read(view, &mut meter))
                } else {
                    Some(read(&view, &mut meter))
                };
                (read, result, meter, start.elapsed())
            };
            let (returned, result, meter, took) = self.on_read_thread(attempt).await?;
            read = returned;

            let largest = || accounts.responses.largest();
            match result {
                None => is_quick = false,
                Some(result) if meter.is_covered() => {
                    return Ok(MeteredResponse { response: result?, memory: meter.finish(), took });
                }
                Some(_) if meter.needed() > largest() => {
                    return Err(Error::ReadTooLarge { limit: largest() / self.copies });
                }
                Some(_) => bytes = 2 * meter.needed(),
            }
        }
    }

    /// Creates a meter that tracks the memory of a response. `permit` is the memory that the
    /// response has been granted so far.
    pub(super) fn meter(&self, permit: Permit) -> Meter {
        Meter::new(permit, self.copies).with_free(SMALL_BYTES)
    }

    /// Runs blocking work on a thread for reads.
    pub(super) async fn on_read_thread<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Error> {
        run_on(&self.inner.read_threads, work).await
    }
}

impl Maintenance<'_> {
    /// The etcd hash of all versions up to a revision; [`Revision::NONE`] means the latest.
    ///
    /// # Errors
    ///
    /// [`Error::Request`] if the revision is compacted or in the future, or [`Error::Stopped`].
    pub async fn hash_kv(self, revision: Revision) -> Result<HashKv, Error> {
        self.backend.authorize_root("").await?;
        self.backend.inner.hash_view(self.backend.inner.reader.view(), revision.0).await
    }

    /// A hash of the whole store, with the index of the last entry that it includes.
    ///
    /// # Errors
    ///
    /// [`Error::Storage`] or [`Error::Stopped`].
    pub async fn state_hash(self) -> Result<(Index, StateHash), Error> {
        self.backend.authorize_root("").await?;
        self.backend
            .read_latest(|view| {
                Ok((view.applied().index, view.state_hash().map_err(storage_error)?))
            })
            .await
    }

    /// The latest revision, and the lowest 32 bits of [`Maintenance::state_hash`]. Members that
    /// have applied the same entries return the same hash.
    ///
    /// # Errors
    ///
    /// [`Error::Storage`] or [`Error::Stopped`].
    pub async fn hash(self) -> Result<(Revision, u32), Error> {
        self.backend.authorize_root("").await?;
        self.backend
            .read_latest(|view| {
                Ok((Revision(view.revision()), view.state_hash().map_err(storage_error)?.0 as u32))
            })
            .await
    }
}

impl Inner {
    /// Wraps a view for a long read, so that the read regularly yields its core while this member
    /// has writes or linearizable reads in flight.
    ///
    /// The threads that serve those requests then need not wait for the end of the long read's time
    /// slice. Yielding costs nothing if no other thread is ready to run.
    pub(super) fn yielding(&self, view: KvView) -> KvView {
        let environment = self.environment().clone();
        let replica = Arc::clone(&self.replica);
        let next_yield = Mutex::new(environment.now() + YIELD_INTERVAL);

        view.with_hook(move || {
            let mut next_yield = lock(&next_yield);
            if environment.now() < *next_yield {
                return;
            }
            if replica.workers.pending_calls() > 0 {
                environment.yield_core();
            }
            *next_yield = environment.now() + YIELD_INTERVAL;
        })
    }

    /// Hashes a view. This may take minutes, so it is cancelled if the caller is gone or the node
    /// stops.
    pub(crate) async fn hash_view(&self, view: KvView, revision: i64) -> Result<HashKv, Error> {
        let turn = Arc::new(self.hashing.clone().lock_owned().await);
        let (view, _caller) = while_caller_waits(view);
        let stopping = self.stopping.clone();
        let view = view.cancellable(move || stopping.is_cancelled());

        let parts = self.environment().cores().min(MAX_HASH_THREADS) as u8;
        let start = |part| {
            let view = self.yielding(view.clone());
            let turn = Arc::clone(&turn);
            run_on(&self.read_threads, move || {
                let _turn = turn;
                view.hash_part(revision, part, parts)
            })
        };
        let threads: Vec<_> = (0..parts).map(start).collect();

        let mut hashes = Vec::new();
        for thread in threads {
            match thread.await? {
                Err(_) if self.stopping.is_cancelled() => return Err(Error::Stopped),
                hash => hashes.push(hash?),
            }
        }
        Ok(hashes
            .into_iter()
            .reduce(HashPart::join)
            .expect("a hash has at least one part")
            .finish())
    }
}

/// Whether a transaction only looks up a few single keys.
pub(super) fn is_point_read(txn: &TxnRequest) -> bool {
    let is_get =
        |step: &RequestOp| matches!(step, RequestOp::Range(read) if read.range.is_single());
    txn.compare.len() + txn.success.len() + txn.failure.len() <= INLINE_KEYS
        && txn.compare.iter().all(|compare| compare.range.is_single())
        && txn.success.iter().chain(&txn.failure).all(is_get)
}

/// Returns a view whose reads fail once the returned guard is dropped. A future holds the guard
/// while a thread reads on its behalf, so cancelling the future stops the read.
fn while_caller_waits(view: KvView) -> (KvView, Arc<()>) {
    let guard = Arc::new(());
    let caller = Arc::downgrade(&guard);
    (view.cancellable(move || caller.strong_count() == 0), guard)
}

/// Runs blocking work on a thread. Dropping the returned future cancels the work, unless the work
/// has already begun.
fn run_on<T: Send + 'static>(
    pool: &Executor,
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = Result<T, Error>> {
    let thread = AbortOnDropHandle::new(pool.spawn_blocking(|| catch(Scope::Request, work)));
    async move {
        let result = thread.await.map_err(|_cancelled| Error::Stopped)?;
        result.map_err(Error::internal)
    }
}

#[cfg(test)]
mod tests {
    use balsa_kv_statemachine::KeyRange;
    use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

    use super::*;

    /// Reads until that fails, and reports its start and how it ended. The deadline only keeps a
    /// failing test from hanging.
    fn read_forever(view: &KvView, reports: &UnboundedSender<&'static str>) -> Result<(), Error> {
        let request = RangeRequest::new(KeyRange::prefix("k"));
        let deadline = Instant::now() + Duration::from_secs(120);
        reports.send("started").expect("the test is running");
        while view.range(&request).is_ok() && Instant::now() < deadline {}

        let end = if Instant::now() < deadline { "aborted" } else { "timed out" };
        reports.send(end).expect("the test is running");
        Ok(())
    }

    #[tokio::test]
    async fn a_quick_read_becomes_a_long_read_without_starting_again() {
        let (service, _directory) = crate::service::tests::single_node().await;
        let backend = Backend::from(service.client());
        let accounts = backend.accounts.clone();
        let attempts = AtomicU64::new(0);

        let read = backend.scan(move |view, _| {
            let attempt = attempts.fetch_add(1, Ordering::Relaxed);
            let request = RangeRequest::new(KeyRange::prefix("k"));
            for _ in 0..=balsa_kv_statemachine::limits::MAX_SCANS {
                view.range(&request)?;
            }
            Ok((attempt, accounts.quick_reads.held(), accounts.long_reads.held()))
        });
        assert_eq!(read.await.expect("read").response, (0, 0, 1));
        service.stop().await.expect("stop the node");
    }

    #[tokio::test]
    async fn a_long_read_ends_when_its_caller_is_gone() {
        let (service, _directory) = crate::service::tests::single_node().await;
        let backend = Backend::from(service.client());
        let (sender, mut reports) = unbounded_channel();

        let scanning = sender.clone();
        let scan = backend.scan(move |view, _| read_forever(view, &scanning));
        let long_attempt = async {
            // The quick attempt cannot become a long read, and has to start again.
            let long_reads = &backend.accounts.long_reads;
            let busy = Vec::from_iter(std::iter::from_fn(|| long_reads.try_acquire(1)));
            for expected in ["started", "aborted"] {
                assert_eq!(reports.recv().await, Some(expected));
            }
            drop(busy);
            assert_eq!(reports.recv().await, Some("started"));
        };
        tokio::select! {
            biased;
            () = long_attempt => {}
            _ = scan => panic!("the scan has ended by itself"),
        }
        assert_eq!(reports.recv().await, Some("aborted"));

        let read = backend.read_latest(move |view| read_forever(view, &sender));
        tokio::select! {
            biased;
            _ = read => panic!("the read has ended by itself"),
            _started = reports.recv() => {}
        }
        assert_eq!(reports.recv().await, Some("aborted"));
        service.stop().await.expect("stop the node");
    }
}
