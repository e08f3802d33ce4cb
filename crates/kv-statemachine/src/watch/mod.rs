//! Watches: streams of key changes for clients.
//!
//! ```text
//!               up to date
//!   commit ──▶ WatchHub::distribute ──┐
//!               far behind            │
//!   history ─▶ WatchHub::catch_up ────┼─▶ queue of the stream ──▶ WatchStream::poll
//!               slow                  │
//!   history ─▶ HistoryReader ─────────┘
//! ```
//!
//! A [`WatchStream`] has any number of watchers, and one queue for all their updates.
//!
//! - A watcher is **up to date** if it has received all changes that the hub has read. The
//!   [`WatchHub`] gets each new change from the state machine, and finds its watchers in an
//!   interval tree. If the hub lags, it reads the changes from the history instead.
//! - A watcher that is new, or has nearly caught up, is **joining**. The hub itself reads the few
//!   changes that the watcher is missing, so the watcher can join at any write rate.
//! - A watcher is **far behind** if it is missing too many changes to join. [`WatchHub::catch_up`]
//!   reads the history for all such watchers together.
//! - A watcher is **slow** if its events did not fit in the queue or in memory. The stream's owner
//!   then reads the missing changes in batches with a [`HistoryReader`], whenever the queue is
//!   empty.
//!
//! The work for a change is proportional to the number of watchers that receive it. Watchers that
//! start in the future or filter the change out cost nothing. A slow client uses bounded memory,
//! taken from its stream's [`WatchMemory`], and does not delay other clients.
//!
//! Batches end at revision boundaries. All changes of a revision are in one update, because a
//! client resumes after the last revision that it has seen.
//!
//! **Compactions** remove changes that watchers may still need. The removal waits until the hub has
//! read up to the compact revision, so an up-to-date watcher loses nothing, even if a change and
//! its compaction are applied in one batch. A watcher that is behind ends with
//! [`WatchUpdate::Compacted`] when changes that it needs are removed.
//!
//! This module has no threads and no clock. A node calls [`WatchHub::distribute`] on a thread when
//! the hub wakes it, and [`WatchHub::catch_up`] on another; the simulator calls both in simulated
//! time.

mod batch;
mod catch_up;
mod history;
mod hub;
mod index;
mod previous;
mod queue;
pub(crate) mod recent;
mod stream;

use balsa_memory_budget::{Account, Pool};

use crate::types::limits::MAX_WATCH_QUEUE_BYTES;

pub use crate::types::watch::{Event, EventKind, WatchRequest, WatchUpdate};
pub use history::{HistoryBatch, HistoryReader};
pub use hub::WatchHub;
pub use queue::WatchCounts;
pub use stream::WatchStream;

pub use balsa_kv_types::REVISION_TOO_LARGE;

/// Limits on how much a store's watches read and queue at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WatchConfig {
    /// The batch size of the hub and of a [`HistoryReader`], in changes. A batch that reaches this
    /// size ends at the next revision boundary. At most this many changes wait in memory for the
    /// hub.
    pub live_changes: usize,
    /// The batch size of [`WatchHub::catch_up`], in changes. A new watcher that is missing more
    /// changes than this counts as far behind, and cannot join the hub directly.
    pub history_changes: usize,
    /// How many bytes of events one stream may queue.
    ///
    /// A revision cannot be split, so an empty queue always accepts the events of one watcher, even
    /// if they exceed this limit.
    pub queue_bytes: usize,
    /// The size up to which the apply thread delivers a commit itself, instead of waking the hub's
    /// thread. The limit applies both to the commit's changes and to the resulting events.
    ///
    /// With 0, the default, all changes wait for [`WatchHub::distribute`].
    pub inline_events: usize,
}

impl Default for WatchConfig {
    fn default() -> WatchConfig {
        WatchConfig {
            live_changes: 1000,
            history_changes: 10_000,
            queue_bytes: MAX_WATCH_QUEUE_BYTES,
            inline_events: 0,
        }
    }
}

/// Where a stream's memory comes from. The default is unlimited.
#[derive(Clone, Debug)]
pub struct WatchMemory {
    /// The account for the watchers themselves. When it is exhausted, no watcher can be added.
    pub watchers: Account,
    /// The account for the events that the hub queues. When it is exhausted, watchers fall behind
    /// and read their events from the history later.
    pub events: Account,
    /// How many copies of an event exist while it is being sent.
    pub copies: u64,
}

impl Default for WatchMemory {
    fn default() -> WatchMemory {
        let account = Pool::unlimited().account();
        WatchMemory { watchers: account.clone(), events: account, copies: 1 }
    }
}
