//! Two logs for openraft: one in memory, and one in the crate `raft-log`, which openraft's
//! maintainer wrote for it and which its example `log-wal` uses.

use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::ops::{Bound, Range, RangeBounds};
use std::path::Path;
use std::sync::{Arc, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::Duration;

use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::type_config::alias::{EntryOf, LogIdOf, VoteOf};
use openraft::{LogIdOptionExt, LogState, RaftLogReader};
use raft_log::api::raft_log_writer::RaftLogWriter;
use raft_log::codeq::{Decode, Encode};
use raft_log::{Config, RaftLog};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::oneshot;

use super::Types;

type Entry = EntryOf<Types>;
type LogId = LogIdOf<Types>;
type Vote = VoteOf<Types>;

/// Keeps the entries as they are.
#[derive(Clone, Default)]
pub(super) struct MemoryLog(Arc<RwLock<Entries>>);

#[derive(Default)]
struct Entries {
    vote: Option<Vote>,
    purged: Option<LogId>,
    /// The entries after `purged`.
    entries: VecDeque<Entry>,
}

impl Entries {
    /// The number of stored entries before `index`.
    fn count_before(&self, index: u64) -> usize {
        index.saturating_sub(self.purged.next_index()).min(self.entries.len() as u64) as usize
    }
}

impl RaftLogReader<Types> for MemoryLog {
    async fn try_get_log_entries<R: RangeBounds<u64>>(
        &mut self,
        range: R,
    ) -> io::Result<Vec<Entry>> {
        let Range { start, end } = half_open(range);
        let log = read(&self.0);
        Ok(log.entries.range(log.count_before(start)..log.count_before(end)).cloned().collect())
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(read(&self.0).vote)
    }
}

impl RaftLogStorage<Types> for MemoryLog {
    type LogReader = Self;

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let log = read(&self.0);
        let last_log_id = log.entries.back().map(|entry| entry.log_id).or(log.purged);
        Ok(LogState { last_purged_log_id: log.purged, last_log_id })
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        write(&self.0).vote = Some(*vote);
        Ok(())
    }

    async fn append<I>(&mut self, entries: I, flushed: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry>,
    {
        write(&self.0).entries.extend(entries);
        flushed.io_completed(Ok(()));
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        let mut log = write(&self.0);
        let kept = log.count_before(last.next_index());
        log.entries.truncate(kept);
        Ok(())
    }

    async fn purge(&mut self, last: LogId) -> io::Result<()> {
        let mut log = write(&self.0);
        let purged = log.count_before(last.index + 1);
        log.entries.drain(..purged);
        log.purged = Some(last);
        Ok(())
    }
}

/// A write-ahead log. Its thread reports an append to openraft after `fdatasync`.
#[derive(Clone)]
pub(super) struct DiskLog(Arc<RwLock<RaftLog<Records>>>);

impl DiskLog {
    pub(super) fn create(directory: &Path) -> io::Result<DiskLog> {
        std::fs::create_dir(directory)?;
        let mut config = Config::new(directory.display());
        // By default, each sync first waits 1 ms for more appends, which lowers the rates here.
        config.wal.flush_batch_wait = Some(Duration::ZERO);
        Ok(DiskLog(Arc::new(RwLock::new(RaftLog::open(Arc::new(config))?))))
    }
}

impl RaftLogReader<Types> for DiskLog {
    async fn try_get_log_entries<R: RangeBounds<u64>>(
        &mut self,
        range: R,
    ) -> io::Result<Vec<Entry>> {
        let Range { start, end } = half_open(range);
        read(&self.0).read(start, end).map(|record| Ok(record?.1.0)).collect()
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(read(&self.0).log_state().vote().map(|vote| vote.0))
    }
}

impl RaftLogStorage<Types> for DiskLog {
    type LogReader = Self;

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let log = read(&self.0);
        Ok(LogState {
            last_purged_log_id: log.log_state().purged().map(|id| id.0),
            last_log_id: log.log_state().last().map(|id| id.0),
        })
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let (sender, synced) = oneshot::channel();
        write(&self.0).save_vote(Postcard(*vote))?;
        write(&self.0).flush(true, Some(Waiter::Vote(sender)))?;
        synced.await.map_err(io::Error::other)?
    }

    async fn append<I>(&mut self, entries: I, flushed: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry>,
    {
        let mut log = write(&self.0);
        log.append(entries.into_iter().map(|entry| (Postcard(entry.log_id), Postcard(entry))))?;
        log.flush(true, Some(Waiter::Append(flushed)))
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        let mut log = write(&self.0);
        if log.log_state().last().map(|id| id.0).next_index() > last.next_index() {
            log.truncate(last.next_index())?;
        }
        Ok(())
    }

    /// The next append syncs the purge too.
    async fn purge(&mut self, last: LogId) -> io::Result<()> {
        write(&self.0).purge(Postcard(last)).map(drop)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Records;

impl raft_log::Types for Records {
    type LogId = Postcard<LogId>;
    type LogPayload = Postcard<Entry>;
    type Vote = Postcard<Vote>;
    type Callback = Waiter;
    type UserData = Postcard<()>;

    fn log_index(id: &Postcard<LogId>) -> u64 {
        id.0.index
    }

    fn payload_size(_: &Postcard<Entry>) -> u64 {
        size_of::<Entry>() as u64
    }
}

/// Who waits for a sync.
enum Waiter {
    Append(IOFlushed<Types>),
    Vote(oneshot::Sender<io::Result<()>>),
}

impl raft_log::Callback for Waiter {
    fn send(self, result: io::Result<()>) {
        match self {
            Waiter::Append(flushed) => flushed.io_completed(result),
            Waiter::Vote(sender) => drop(sender.send(result)),
        }
    }
}

/// A value that is stored in Postcard's encoding.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Postcard<T>(T);

impl<T: Serialize> Encode for Postcard<T> {
    fn encode<W: Write>(&self, mut out: W) -> io::Result<usize> {
        let mut buffer = [0; 128];
        let bytes = postcard::to_slice(&self.0, &mut buffer).map_err(io::Error::other)?;
        out.write_all(bytes)?;
        Ok(bytes.len())
    }
}

impl<T: DeserializeOwned> Decode for Postcard<T> {
    fn decode<R: Read>(input: R) -> io::Result<Self> {
        Ok(Postcard(postcard::from_io((input, &mut [])).map_err(io::Error::other)?.0))
    }
}

fn half_open(range: impl RangeBounds<u64>) -> Range<u64> {
    let bound = |bound: Bound<&u64>, unbounded, included, excluded| match bound {
        Bound::Unbounded => unbounded,
        Bound::Included(index) => index + included,
        Bound::Excluded(index) => index + excluded,
    };
    bound(range.start_bound(), 0, 0, 1)..bound(range.end_bound(), u64::MAX, 1, 0)
}

fn read<T>(lock: &RwLock<T>) -> RwLockReadGuard<'_, T> {
    lock.read().expect("no holder panics")
}

fn write<T>(lock: &RwLock<T>) -> RwLockWriteGuard<'_, T> {
    lock.write().expect("no holder panics")
}
