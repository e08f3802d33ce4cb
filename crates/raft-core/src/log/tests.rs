//! Compares summary, cache and pending writes with a model of two lists: the log after all issued
//! writes, and the log on disk.

use bytes::Bytes;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::Config;

use super::{Cache, Log, LogSummary, SnapshotMeta};
use crate::config::Limits;
use crate::entry::{Entry, EntryKind};
use crate::log::{Write, WriteOp};
use crate::membership::Membership;
use crate::types::{Index, NodeId, Term, Time, TransferId, WriteSeq};

/// One step of a test. `at` selects one of the indexes that are possible in this step.
#[derive(Clone, Debug)]
enum Action {
    Append {
        count: u8,
    },
    /// Replaces the log from an index after the applied one, with `count` entries.
    Replace {
        at: u8,
        count: u8,
    },
    /// Purges up to an applied index.
    Purge {
        at: u8,
    },
    /// Installs a snapshot that ends `beyond` entries after the applied one.
    Install {
        beyond: u8,
    },
    HardState,
    /// The disk performs `count` writes and reports the last.
    Persist {
        count: u8,
    },
    /// The state machine applies `count` entries, if they are durable.
    Apply {
        count: u8,
    },
    Evict {
        entries: u8,
        bytes: u8,
    },
    /// The process is killed and starts again.
    Restart,
}

fn action() -> impl Strategy<Value = Action> {
    prop_oneof![
        4 => (1_u8..4).prop_map(|count| Action::Append { count }),
        2 => (any::<u8>(), 1_u8..4).prop_map(|(at, count)| Action::Replace { at, count }),
        1 => any::<u8>().prop_map(|at| Action::Purge { at }),
        1 => (1_u8..9).prop_map(|beyond| Action::Install { beyond }),
        1 => Just(Action::HardState),
        4 => (1_u8..4).prop_map(|count| Action::Persist { count }),
        2 => (1_u8..4).prop_map(|count| Action::Apply { count }),
        2 => (0_u8..4, any::<u8>()).prop_map(|(entries, bytes)| Action::Evict { entries, bytes }),
        1 => Just(Action::Restart),
    ]
}

/// A log as a list. Each entry has a unique payload, so that an entry that replaced an equal one
/// can be distinguished.
#[derive(Clone, Default)]
struct ListLog {
    base: u64,
    entries: Vec<Entry>,
}

impl ListLog {
    fn last(&self) -> u64 {
        self.base + self.entries.len() as u64
    }

    fn write(&mut self, op: &WriteOp) {
        match op {
            WriteOp::HardState(_) => {}
            WriteOp::Append(entries) => {
                self.entries.truncate((entries[0].index.0 - self.base - 1) as usize);
                self.entries.extend(entries.iter().cloned());
            }
            WriteOp::Purge(meta) => {
                self.entries.retain(|entry| entry.index > meta.position.index);
                self.base = meta.position.index.0;
            }
            WriteOp::KeepSnapshot { .. } => {}
            WriteOp::Install { meta, .. } => {
                self.base = meta.position.index.0;
                self.entries.clear();
            }
        }
    }

    /// The last index up to which both lists hold the same entries.
    fn agrees_up_to(&self, other: &ListLog) -> u64 {
        let start = self.base.max(other.base);
        let mut end = start;
        while end < self.last() && end < other.last() {
            let next = |list: &ListLog| list.entries[(end - list.base) as usize].clone();
            if next(self) != next(other) {
                break;
            }
            end += 1;
        }
        end
    }
}

struct Model {
    log: Log,
    /// The log after all writes that were issued.
    memory: ListLog,
    /// The log after all writes that were performed.
    disk: ListLog,
    writes: Vec<Write>,
    applied: u64,
    /// The entries up to here were on disk at the last start, and are not in memory.
    restored: u64,
    /// The number of entries created so far, from which each gets a unique payload.
    created: u64,
    installing: Option<WriteSeq>,
}

impl Model {
    fn new() -> Model {
        let membership = Membership::from_voters([NodeId(1)]);
        let summary = LogSummary::new(SnapshotMeta::bootstrap(membership));
        Model {
            log: Log::restore(summary),
            memory: ListLog::default(),
            disk: ListLog::default(),
            writes: Vec::new(),
            applied: 0,
            restored: 0,
            created: 0,
            installing: None,
        }
    }

    fn issue(&mut self, write: Write) {
        self.memory.write(&write.op);
        self.writes.push(write);
    }

    fn append(&mut self, first: u64, count: u8) {
        let entry = |i: u64| Entry {
            term: Term(1),
            index: Index(first + i),
            kind: EntryKind::COMMAND,
            format: 0,
            payload: Bytes::from((self.created + i).to_be_bytes().to_vec()),
            request: None,
        };
        let entries = (0..u64::from(count)).map(entry).collect();
        self.created += u64::from(count);
        let last = self.memory.last();
        let epoch = self.log.epoch();
        let write = self.log.append(Time(0), entries).expect("append entry");
        self.restored = self.restored.min(first - 1);
        let raised = u64::from(first <= last);
        assert_eq!(self.log.epoch(), epoch + raised, "only a replacement raises the epoch");
        self.issue(write);
    }

    fn perform(&mut self, action: &Action) {
        match action {
            Action::Append { count } => self.append(self.memory.last() + 1, *count),
            Action::Replace { at, count } => {
                let lowest = self.applied.max(self.memory.base) + 1;
                let first = lowest + u64::from(*at) % (self.memory.last() + 2 - lowest);
                self.append(first, *count);
            }
            Action::Purge { at } if self.installing.is_none() => {
                let purgeable = self.applied - self.memory.base;
                let index = self.memory.base + u64::from(*at) % (purgeable + 1);
                let write = self.log.purge(Time(0), Index(index));
                self.issue(write);
            }
            Action::Install { beyond } if self.installing.is_none() => {
                let index = self.applied + u64::from(*beyond);
                let membership = Membership::from_voters([NodeId(1)]);
                let position = crate::types::LogId::new(1, index);
                let meta = SnapshotMeta { position, membership };
                let epoch = self.log.epoch();
                let write = self.log.install(Time(0), NodeId(2), TransferId::default(), meta);
                assert_eq!(
                    self.log.epoch(),
                    epoch + 1,
                    "entries that were fetched before are invalid"
                );
                self.installing = Some(write.seq);
                self.applied = index;
                self.issue(write);
            }
            Action::Purge { .. } | Action::Install { .. } => {}
            Action::HardState => {
                let write = self.log.write_hard_state(Time(0), Default::default());
                self.issue(write);
            }
            Action::Persist { count } => {
                let count = usize::from(*count).min(self.writes.len());
                let done: Vec<Write> = self.writes.drain(..count).collect();
                for write in &done {
                    self.disk.write(&write.op);
                    self.installing.take_if(|seq| *seq == write.seq);
                }
                if let Some(write) = done.last() {
                    assert!(self.log.persisted(Time(0), write.seq), "the first report is new");
                    assert!(!self.log.persisted(Time(0), write.seq), "the second report is not");
                }
            }
            Action::Apply { count } if self.installing.is_none() => {
                let durable = self.log.writes().durable().0;
                self.applied = durable.min(self.applied + u64::from(*count)).max(self.applied);
            }
            Action::Apply { .. } => {}
            Action::Evict { entries, bytes } => {
                let limits = Limits {
                    cached_entries: u64::from(*entries),
                    cached_bytes: u64::from(*bytes),
                    ..Limits::default()
                };
                self.log.evict(Index(self.applied), &limits);
                self.assert_evicted(&limits);
            }
            Action::Restart if self.installing.is_none() => self.restart(),
            Action::Restart => {}
        }
    }

    fn restart(&mut self) {
        self.writes.clear();
        self.memory = self.disk.clone();
        let base = crate::types::LogId::new(1, self.disk.base);
        let membership = Membership::from_voters([NodeId(1)]);
        let mut summary = LogSummary::new(SnapshotMeta { position: base, membership });
        for entry in &self.disk.entries {
            summary.append(entry).expect("the disk holds a log");
        }
        self.log = Log::restore(summary);
        self.restored = self.disk.last();
    }

    /// Asserts that the cache is within its limits, except for entries that are still needed.
    fn assert_evicted(&self, limits: &Limits) {
        let first = self.log.cache().first();
        let last = self.log.last_index();
        let kept: Vec<&Entry> = self.log.cache().range(first, last).collect();
        let bytes: u64 = kept.iter().map(|entry| entry.size()).sum();
        let fits = kept.len() as u64 <= limits.cached_entries && bytes <= limits.cached_bytes;
        let may_go = Index(self.applied).min(self.log.writes().durable());
        assert!(fits || first > may_go, "the cache is over its limits");
    }

    fn compare(&self) -> Result<(), TestCaseError> {
        let log = &self.log;
        let memory = &self.memory;
        prop_assert_eq!(log.summary().base().index.0, memory.base);
        prop_assert_eq!(log.last_index().0, memory.last());
        let first = log.cache().first();
        prop_assert!(first.0 > memory.base && first.0 <= memory.last() + 1);
        let cached: Vec<Entry> = log.cache().range(first, log.last_index()).cloned().collect();
        prop_assert_eq!(&cached, &memory.entries[(first.0 - memory.base - 1) as usize..]);
        let durable = log.writes().durable().0;
        if self.installing.is_none() {
            prop_assert!(
                first.0 <= self.applied.min(durable).max(self.restored) + 1,
                "the cache keeps entries that are not durable and applied"
            );
            let purging = self.disk.base < memory.base;
            let agree = memory.agrees_up_to(&self.disk);
            prop_assert!(durable == agree || (purging && durable >= agree.min(memory.base)));
        }
        prop_assert!(durable <= memory.last(), "durable entries are in the log");
        Ok(())
    }
}

#[test]
fn the_log_is_what_was_written() {
    compare_with_the_model(500);
}

#[test]
#[ignore = "more cases; run by `make test-long`"]
fn the_log_is_what_was_written_long() {
    compare_with_the_model(10_000);
}

fn compare_with_the_model(cases: u32) {
    let config = Config { cases, failure_persistence: None, ..Config::default() };
    proptest!(config, |(actions in vec(action(), 1..40))| {
        let mut model = Model::new();
        for action in &actions {
            model.perform(action);
            model.compare()?;
        }
    });
}

fn entry(index: u64, length: usize) -> Entry {
    Entry {
        term: Term(1),
        index: Index(index),
        kind: EntryKind::COMMAND,
        format: 0,
        payload: Bytes::from(vec![0; length]),
        request: None,
    }
}

/// The entries 5 to 12, each larger than the one before.
fn filled() -> Cache {
    let mut cache = Cache::new(Index(5));
    for index in 5..=12 {
        cache.push(entry(index, 10 * index as usize));
    }
    assert_holds(&cache, 5..=12);
    cache
}

fn assert_holds(cache: &Cache, indexes: std::ops::RangeInclusive<u64>) {
    let found: Vec<u64> = cache.entries.iter().map(|entry| entry.index.0).collect();
    assert_eq!(found, indexes.collect::<Vec<u64>>());
    let bytes: u64 = cache.entries.iter().map(Entry::size).sum();
    assert_eq!(cache.bytes, bytes, "of {found:?}");
}

#[test]
fn the_cache_counts_the_bytes_that_it_holds() {
    let mut cache = filled();
    cache.truncate(Index(11));
    assert_holds(&cache, 5..=10);
    cache.purge(Index(6));
    assert_holds(&cache, 7..=10);
    cache.evict(Index(7), 0, 0);
    assert_holds(&cache, 8..=10);
    cache.purge(Index(40));
    assert_eq!((cache.first(), cache.next(), cache.bytes), (Index(41), Index(41), 0));
}

#[test]
fn eviction_stops_at_the_limits() {
    let all = filled();
    let mut cache = all.clone();
    cache.evict(Index(12), 8, all.bytes);
    assert_holds(&cache, 5..=12);
    cache.evict(Index(12), 7, all.bytes);
    assert_holds(&cache, 6..=12);
    let left = cache.bytes;
    cache.evict(Index(12), 8, left - 1);
    assert_holds(&cache, 7..=12);
    cache.evict(Index(8), 0, u64::MAX);
    assert_holds(&cache, 9..=12);
}
