//! Reads the history once for all watchers that start in the past.
//!
//! After a restart, thousands of clients resume their watches together, each from the last revision
//! that it has seen. Watchers that need the same revision next form a *pass*. A pass reads the
//! history in batches, and merges with the pass ahead of it when it catches up with that pass. When
//! a pass reaches the latest revision, its watchers join the hub.
//!
//! ```text
//!   revision   100             4000          9000       latest
//!   at first   a ─────▶        b c           d
//!   later                      a b c ─────▶  d
//!   at last                                  a b c d ─────▶ hub
//! ```
//!
//! Always advancing the oldest pass would read each change only once, but a watcher that is a few
//! revisions behind would have to wait for a watcher that is millions behind. So the oldest pass
//! gets half of the work, and the other passes share the rest in turns.
//!
//! The oldest pass reads the history at most once, and all other passes together do about as much
//! work as the oldest. Watchers that start at the same time therefore cost at most two scans of the
//! history, however many they are.
//!
//! A pass never waits for a client. If a watcher's events do not fit in its queue or in memory, the
//! watcher leaves the pass and continues with its stream's own
//! [`HistoryReader`](super::HistoryReader). The watcher returns to the hub once it has caught up,
//! or once the reader finds a batch without events.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::batch::{BatchPlan, WatcherIndex, deliver};
use super::queue::{Watcher, wake};
use super::{WatchConfig, WatchUpdate};
use crate::mvcc::rows::{Change, changes};
use crate::read::view::KvView;

/// The watchers that are catching up together.
#[derive(Default)]
pub(super) struct CatchUp {
    /// The passes, keyed by the next revision that each pass needs.
    passes: BTreeMap<i64, Pass>,
    /// How much more work was done for the oldest pass than for all others together, in the units
    /// of `EventBatch::cost`.
    lead_of_oldest: i64,
    /// The position in the round-robin over all passes but the oldest: the revision of the pass
    /// that ran last. The next turn goes to the closest pass below this revision.
    last_turn: i64,
}

#[derive(Default)]
struct Pass {
    /// The watchers in this pass, keyed by number. A watcher's [`Watcher::next`] may lag behind the
    /// pass, and is updated when the watcher leaves the pass.
    watchers: BTreeMap<u64, Arc<Watcher>>,
    index: WatcherIndex,
}

impl CatchUp {
    pub(crate) fn is_empty(&self) -> bool {
        self.passes.is_empty()
    }

    pub(crate) fn add(&mut self, watcher: Arc<Watcher>) {
        self.passes.entry(watcher.next()).or_default().insert(watcher);
    }

    /// Delivers one batch of one pass. Returns the watchers that have caught up with the view.
    pub(crate) fn step(&mut self, view: &KvView, config: &WatchConfig) -> Vec<Arc<Watcher>> {
        if let Some((first, is_oldest)) = self.next_turn(view.revision()) {
            let cost = self.advance(first, view, config).max(1) as i64;
            self.lead_of_oldest += if is_oldest { cost } else { -cost };
        }

        let finished = self.passes.split_off(&(view.revision() + 1));
        finished.into_iter().flat_map(|(next, pass)| pass.finish(next)).collect()
    }

    /// Chooses the pass to advance next. Returns the revision that the pass is at, and whether it
    /// is the oldest pass.
    fn next_turn(&mut self, latest: i64) -> Option<(i64, bool)> {
        let mut unfinished = self.passes.range(..=latest).map(|(first, _)| *first);
        let oldest = unfinished.next()?;
        let Some(newest) = unfinished.next_back() else {
            self.lead_of_oldest = 0;
            return Some((oldest, true));
        };
        if self.lead_of_oldest <= 0 {
            return Some((oldest, true));
        }

        let below = self.passes.range(..self.last_turn.min(latest + 1)).next_back();
        let below = below.map(|(first, _)| *first).filter(|first| *first > oldest);
        self.last_turn = below.unwrap_or(newest);
        Some((self.last_turn, false))
    }

    /// Delivers a batch of the pass at revision `first`. Returns the cost of that batch.
    fn advance(&mut self, first: i64, view: &KvView, config: &WatchConfig) -> usize {
        let Some(mut pass) = self.passes.remove(&first).and_then(Pass::unless_ended) else {
            return 0;
        };
        if first < view.first_complete_revision() {
            pass.end_as_compacted(view);
            return 0;
        }

        let ahead = self.passes.range(first..).next().map_or(i64::MAX, |(next, _)| *next);
        let last = view.revision().min(ahead - 1);
        let plan = BatchPlan {
            view: view.view.as_ref(),
            first,
            last,
            changes: config.history_changes,
            queue_bytes: config.queue_bytes,
        };
        let changes = changes(plan.view, Change::first_of(first), last);
        let Some(batch) = deliver(&plan, changes, &mut pass.index) else { return 0 };

        for (watcher, _) in &batch.skipped {
            pass.watchers.remove(&watcher.number);
        }
        self.passes.entry(batch.through + 1).or_default().merge(pass);
        batch.cost(&plan)
    }
}

impl Pass {
    fn insert(&mut self, watcher: Arc<Watcher>) {
        self.index.insert(&watcher);
        self.watchers.insert(watcher.number, watcher);
    }

    /// Merges two passes. The watchers of the smaller pass are moved into the larger pass, which
    /// keeps repeated merges cheap.
    fn merge(&mut self, mut other: Pass) {
        if other.watchers.len() > self.watchers.len() {
            std::mem::swap(self, &mut other);
        }
        other.watchers.into_values().for_each(|watcher| self.insert(watcher));
    }

    /// Returns the pass, or `None` if all its watchers have ended.
    fn unless_ended(mut self) -> Option<Pass> {
        while let Some(last) = self.watchers.last_entry().filter(|last| last.get().has_ended()) {
            self.index.remove(&last.remove());
        }
        (!self.watchers.is_empty()).then_some(self)
    }

    fn end_as_compacted(self, view: &KvView) {
        let compact_revision = view.compact_revision();
        for watcher in self.watchers.values() {
            let update = WatchUpdate::Compacted { watcher: watcher.id, compact_revision };
            let mut queued = watcher.queue.lock();
            watcher.queue.push(&mut queued, Some(watcher), update);
            wake(queued);
        }
    }

    /// Ends the pass and returns its watchers. Each is marked as having received all changes before
    /// revision `next`.
    fn finish(self, next: i64) -> impl Iterator<Item = Arc<Watcher>> {
        self.watchers.into_values().inspect(move |watcher| watcher.advance(next))
    }
}
