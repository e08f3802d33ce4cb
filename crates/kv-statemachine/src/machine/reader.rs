//! The handle through which other threads read and watch the store.

use std::fmt;
use std::sync::{Arc, Mutex, OnceLock};

use balsa_panics::lock;
use balsa_raft_storage::{Keyspace, Order, Scan, StateView, StorageError};
use bytes::Bytes;

use crate::exec::measure::may_be_expensive;
use crate::machine::activity::{Activity, FinishedCompaction};
use crate::read::view::{KvView, LatestView};
use crate::state::alarms::Alarms;
use crate::types::auth::{AuthEvent, AuthStatus};
use crate::types::request::{KeyRange, Operation};
use crate::watch::WatchHub;
use crate::watch::recent::{Commit, KnownChange};

/// Gives other threads views of the store's latest state. Clones read the same store.
#[derive(Clone)]
pub struct KvReader(Arc<ReaderState>);

impl fmt::Debug for KvReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KvReader").field("view", &self.view()).finish_non_exhaustive()
    }
}

struct ReaderState {
    latest: LatestView,
    watch_hub: Arc<WatchHub>,
    auth_observer: OnceLock<AuthObserver>,
    compaction_observers: Mutex<Vec<CompactionObserver>>,
    activity: Mutex<Activity>,
}

/// The view of a closed store, and the error of its reads.
#[derive(Debug, thiserror::Error)]
#[error("it is closed")]
struct Closed;

impl StateView for Closed {
    fn get(&self, _: Keyspace, _: &[u8]) -> Result<Option<Bytes>, StorageError> {
        Err(closed())
    }

    fn scan<'a>(&'a self, _: Keyspace, _: &[u8], _: Option<&[u8]>, _: Order) -> Scan<'a> {
        Box::new(std::iter::once(Err(closed())))
    }
}

fn closed() -> StorageError {
    StorageError::io("read", "the state", std::io::Error::other(Closed))
}

type AuthObserver = Box<dyn Fn(AuthEvent<'_>) + Send + Sync>;
type CompactionObserver = Box<dyn Fn(FinishedCompaction) + Send>;

impl KvReader {
    pub(crate) fn new(first: KvView) -> KvReader {
        let latest = LatestView::new(first);
        let watch_hub = Arc::new(WatchHub::new(latest.clone()));
        KvReader(Arc::new(ReaderState {
            latest,
            watch_hub,
            auth_observer: OnceLock::new(),
            compaction_observers: Mutex::default(),
            activity: Mutex::default(),
        }))
    }

    /// Returns the latest applied state. This is cheap: it only copies pointers.
    pub fn view(&self) -> KvView {
        self.0.latest.read().clone()
    }

    /// Lets go of the store, so that readers that outlive the state machine do not keep it open.
    /// Call this after the last commit. Later views keep their counters, but fail to read any row.
    pub fn close(&self) {
        self.0.latest.set(KvView { view: Arc::new(Closed), ..self.view() });
    }

    /// Whether a read has failed because of [`KvReader::close`].
    pub fn was_closed(error: &StorageError) -> bool {
        let StorageError::Io { source, .. } = error else { return false };
        source.get_ref().is_some_and(|cause| cause.is::<Closed>())
    }

    /// Returns the currently active alarms. This is cheaper than [`KvReader::view`], because
    /// dropping a view may have to free the data of an old state.
    pub fn alarms(&self) -> Alarms {
        self.0.latest.read().alarms.clone()
    }

    /// The logical size of the data, in bytes. This is as cheap as [`KvReader::alarms`].
    ///
    /// Each version, deletion and lease counts as 36 bytes plus its key and value, if any. The
    /// total is less than the size of etcd's database for the same data. Compacted versions count
    /// until this replica has removed them.
    pub fn logical_bytes(&self) -> u64 {
        let view = self.0.latest.read();
        view.applied.totals.logical_bytes(view.leases.count)
    }

    /// The uncompressed size of all rows, including the indexes, in bytes. As cheap as
    /// [`KvReader::alarms`].
    pub fn row_bytes(&self) -> u64 {
        let live = self.0.latest.read().applied.totals;
        live.by_keyspace().map(|(_, bytes)| bytes).fold(0, u64::saturating_add)
    }

    /// Returns the current authentication status. As cheap as [`KvReader::alarms`].
    pub fn auth_status(&self) -> AuthStatus {
        self.0.latest.read().auth.status()
    }

    /// Whether the store is a [standby](crate::standby). As cheap as [`KvReader::alarms`].
    pub fn is_standby(&self) -> bool {
        self.0.latest.read().standby.is_some()
    }

    /// Registers a callback for logins and auth changes. It runs on the apply thread, so it must
    /// return quickly. Only the first registration takes effect.
    pub fn observe_auth(&self, observer: impl Fn(AuthEvent<'_>) + Send + Sync + 'static) {
        // An error means that a callback is already registered.
        let _ = self.0.auth_observer.set(Box::new(observer));
    }

    pub(crate) fn report(&self, event: AuthEvent<'_>) {
        if let Some(observer) = self.0.auth_observer.get() {
            observer(event);
        }
    }

    /// Adds a callback for finished compactions. It runs on the apply thread, so it must return
    /// quickly.
    pub fn observe_compactions(&self, observer: impl Fn(FinishedCompaction) + Send + 'static) {
        lock(&self.0.compaction_observers).push(Box::new(observer));
    }

    pub(crate) fn report_compaction(&self, compaction: FinishedCompaction) {
        lock(&self.0.compaction_observers).iter().for_each(|observer| observer(compaction));
    }

    /// Returns counts of the puts, deletes and other work that this replica has applied since it
    /// was opened.
    pub fn activity(&self) -> Activity {
        *lock(&self.0.activity)
    }

    pub(crate) fn add_activity(&self, more: Activity) {
        *lock(&self.0.activity) += more;
    }

    /// Whether a write may cost much more than its own size, so that it must be
    /// [measured](KvView::measure) before it is proposed.
    pub fn must_measure(&self, operation: &Operation) -> bool {
        // Most writes touch single keys and need no view.
        may_be_expensive(operation, &KeyRange::is_single) && {
            let view = self.view();
            may_be_expensive(operation, &|range| view.is_small_range(range))
        }
    }

    /// The hub that delivers new changes to this store's watchers.
    pub fn watch_hub(&self) -> &WatchHub {
        &self.0.watch_hub
    }

    /// Publishes the view after a commit to readers and watchers. `changes` has either all changes
    /// of that commit, or none.
    pub(crate) fn publish(&self, view: &KvView, changes: Vec<KnownChange>) {
        let has_auth_changed = view.auth.status() != self.auth_status();
        let commit = Commit::new(changes).map(Arc::new);
        if let Some(commit) = &commit {
            self.0.watch_hub.offer(commit);
        }
        self.0.latest.set(view.clone());
        self.0.watch_hub.committed(view, commit.as_deref());
        if has_auth_changed {
            self.report(AuthEvent::Changed);
        }
    }
}

/// Lets [`WatchStream::new`](crate::watch::WatchStream::new) take a reader.
impl From<KvReader> for Arc<WatchHub> {
    fn from(reader: KvReader) -> Arc<WatchHub> {
        Arc::clone(&reader.0.watch_hub)
    }
}
