//! A log store that keeps the log and the hard state (term and vote) in one file, and replaces the
//! file on every write.
//!
//! The cost of a write grows with the length of the log, so this store suits only services with few
//! commands. It shows what a log store must guarantee: writes are durable on return, a group is
//! written atomically, nothing is written after an error, and readers see only durable entries.
//!
//! A node opens it through its factory. The node itself locks the directory, records whom it
//! belongs to, and lets the other members detect a wiped disk.
//!
//! ```
//! use std::sync::Arc;
//!
//! let builder = balsa_node::Node::builder().storage(|storage| storage.log_store = Some(Arc::new(custom_storage::FileLogFactory)));
//! ```

use std::io;
use std::sync::{Arc, Mutex, PoisonError};

use balsa_raft_core::{
    BrokenLog, Entry, EntryKind, HardState, Incarnation, Index, LogId, LogSummary, NodeId,
    RequestId, SnapshotMeta, Term,
};
use balsa_raft_storage::{
    LogDirectory, LogFactory, LogReader, LogStore, LogWrite, ReadOnlyLog, RecoveredLog,
    StorageError,
};
use bytes::{Buf, BufMut, Bytes, TryGetError};

use crate::replaced_file::{DecodeError, ReplacedFile, put_bytes, put_meta, take_bytes, take_meta};

const FILE: &str = "log";

/// Creates and opens a [`FileLog`].
#[derive(Clone, Copy, Debug)]
pub struct FileLogFactory;

impl LogFactory for FileLogFactory {
    fn name(&self) -> &str {
        "one-file"
    }

    fn create(
        &self,
        directory: &mut LogDirectory,
        bootstrap: &SnapshotMeta,
    ) -> Result<(), StorageError> {
        let mut file = ReplacedFile::open(directory.files.clone(), FILE)?;
        // An interrupted creation may have left a log, but one without a term.
        if file.read()?.is_some() && read(&file)?.hard_state != HardState::default() {
            return Err(file.corrupt("it holds a log, but the identity file is missing"));
        }
        file.replace(Log::new(bootstrap.clone()).encode())
    }

    fn open(&self, directory: LogDirectory) -> Result<Box<dyn LogStore>, StorageError> {
        let file = ReplacedFile::open(directory.files.clone(), FILE)?;
        let log = read(&file)?;
        let recovered = log.recovered();
        Ok(Box::new(FileLog { file, recovered, durable: Durable::new(log), _directory: directory }))
    }

    fn open_read_only(&self, directory: &LogDirectory) -> Result<ReadOnlyLog, StorageError> {
        let log = read(&ReplacedFile::read_only(directory.files.clone(), FILE))?;
        let recovered = log.recovered();
        Ok(ReadOnlyLog { recovered, reader: Arc::new(FileLogReader(Durable::new(log))) })
    }
}

/// Reads the log. A missing file is an error: with an empty log the node could vote twice.
fn read(file: &ReplacedFile) -> Result<Log, StorageError> {
    let bytes = file.read()?.ok_or_else(|| file.corrupt("it is missing"))?;
    Log::decode(bytes).map_err(|error| file.corrupt(&error.to_string()))
}

/// A [`LogStore`] in one file.
pub struct FileLog {
    file: ReplacedFile,
    recovered: RecoveredLog,
    /// The durable log, shared with the readers.
    durable: Durable,
    /// Its lock prevents other processes from opening the log.
    _directory: LogDirectory,
}

impl LogStore for FileLog {
    fn recovered(&self) -> &RecoveredLog {
        &self.recovered
    }

    fn write(&mut self, group: &[LogWrite]) -> Result<(), StorageError> {
        self.file.check()?;
        // The writes change a copy, which readers see once it is durable.
        let mut log = Log::clone(&self.durable.get());
        if let Err(misuse) = group.iter().try_for_each(|write| log.apply(write)) {
            self.file.reject_writes();
            return Err(StorageError::io("write", self.file.describe(), io::Error::other(misuse)));
        }
        self.file.replace(log.encode())?;
        self.durable.set(log);
        Ok(())
    }

    fn idle(&mut self) -> Result<(), StorageError> {
        self.file.check()
    }

    fn reader(&self) -> Arc<dyn LogReader> {
        Arc::new(FileLogReader(self.durable.clone()))
    }

    fn size_bytes(&self) -> u64 {
        self.durable.get().encode().len() as u64
    }
}

/// The log as it is on disk. Clones share it.
#[derive(Clone)]
struct Durable(Arc<Mutex<Arc<Log>>>);

impl Durable {
    fn new(log: Log) -> Durable {
        Durable(Arc::new(Mutex::new(Arc::new(log))))
    }

    fn get(&self) -> Arc<Log> {
        Arc::clone(&self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }

    fn set(&self, log: Log) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Arc::new(log);
    }
}

struct FileLogReader(Durable);

impl LogReader for FileLogReader {
    fn read(&self, first: Index, last: Index, max_bytes: u64) -> Result<Vec<Entry>, StorageError> {
        let read = self.0.get().read(first, last, max_bytes);
        if read.is_empty() { Err(StorageError::missing_entry(first)) } else { Ok(read) }
    }
}

const MAGIC: &[u8] = b"FILELOG1";

/// The hard state and the entries. Clones share the payloads.
#[derive(Clone)]
struct Log {
    pub hard_state: HardState,
    /// What the protocol needs to know about the log: its terms and memberships.
    pub summary: LogSummary,
    /// The position and membership before the first entry. The summary has them too, but does not
    /// expose them.
    base: SnapshotMeta,
    /// The entries from `base.position.index + 1` on, without gaps.
    entries: Vec<Entry>,
}

/// Why a write is invalid for this log.
#[derive(Debug, thiserror::Error)]
enum InvalidWrite {
    #[error("an append without entries")]
    Empty,
    #[error(transparent)]
    Broken(#[from] BrokenLog),
    #[error("a purge up to {0}, which the log does not contain")]
    NotHeld(LogId),
}

impl Log {
    /// An empty log after `base`.
    pub(crate) fn new(base: SnapshotMeta) -> Log {
        let summary = LogSummary::new(base.clone());
        Log { hard_state: HardState::default(), summary, base, entries: Vec::new() }
    }

    /// What a node that starts on this log must know.
    pub(crate) fn recovered(&self) -> RecoveredLog {
        RecoveredLog {
            hard_state: self.hard_state,
            log: self.summary.clone(),
            committed: self.summary.base().index,
            cut_off_bytes: 0,
        }
    }

    /// Applies one write. The log must not be used after an error.
    pub(crate) fn apply(&mut self, write: &LogWrite) -> Result<(), InvalidWrite> {
        match write {
            LogWrite::HardState(hard_state) => self.hard_state = *hard_state,
            LogWrite::Append(entries) => self.append(entries)?,
            LogWrite::Purge(meta) => {
                if !self.summary.holds(meta.position) {
                    return Err(InvalidWrite::NotHeld(meta.position));
                }
                let purged = self.count_to(meta.position.index);
                self.entries.drain(..purged);
                self.summary.purge(meta.position.index);
                self.base = meta.clone();
            }
            LogWrite::Reset(meta) => {
                *self = Log { hard_state: self.hard_state, ..Log::new(meta.clone()) }
            }
        }
        Ok(())
    }

    /// The entries in `first..=last`, limited to `max_bytes` but at least one. Empty if the log
    /// does not contain `first`.
    pub(crate) fn read(&self, first: Index, last: Index, max_bytes: u64) -> Vec<Entry> {
        if first < self.summary.first_index() {
            return Vec::new();
        }
        let mut bytes = 0;
        let from_first = self.entries.iter().skip(self.count_to(first.prev()));
        let wanted = from_first.take_while(|entry| entry.index <= last);
        let fitting = wanted.take_while(|entry| {
            bytes += entry.size();
            entry.index == first || bytes <= max_bytes
        });
        fitting.cloned().collect()
    }

    /// Encodes the log for the file.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        out.put_slice(MAGIC);
        out.put_u64_le(self.hard_state.term.0);
        out.put_u8(self.hard_state.vote.is_some().into());
        out.put_u64_le(self.hard_state.vote.map_or(0, |vote| vote.0));
        put_meta(&mut out, &self.base);
        for entry in &self.entries {
            out.put_u64_le(entry.term.0);
            out.put_u8(entry.kind.0);
            out.put_u8(entry.format);
            put_request(&mut out, entry.request);
            put_bytes(&mut out, &entry.payload);
        }
        out
    }

    /// Decodes the log.
    pub(crate) fn decode(mut bytes: Bytes) -> Result<Log, DecodeError> {
        if !bytes.starts_with(MAGIC) {
            return Err(DecodeError::Invalid("it has the wrong magic number"));
        }
        bytes.advance(MAGIC.len());
        let term = Term(bytes.try_get_u64_le()?);
        let has_voted = bytes.try_get_u8()? == 1;
        let vote = NodeId(bytes.try_get_u64_le()?);
        let mut log = Log::new(take_meta(&mut bytes)?);
        log.hard_state = HardState { term, vote: has_voted.then_some(vote) };
        while bytes.has_remaining() {
            let entry = Entry {
                term: Term(bytes.try_get_u64_le()?),
                index: log.summary.last().index.next(),
                kind: EntryKind(bytes.try_get_u8()?),
                format: bytes.try_get_u8()?,
                request: take_request(&mut bytes)?,
                payload: take_bytes(&mut bytes)?,
            };
            log.summary.append(&entry)?;
            log.entries.push(entry);
        }
        Ok(log)
    }

    fn append(&mut self, entries: &[Entry]) -> Result<(), InvalidWrite> {
        let first = entries.first().ok_or(InvalidWrite::Empty)?;
        self.summary.check(entries)?;
        self.entries.truncate(self.count_to(first.index.prev()));
        for entry in entries {
            self.summary.append(entry)?;
            self.entries.push(entry.clone());
        }
        Ok(())
    }

    /// The number of entries up to an index, which must not be before the base.
    fn count_to(&self, index: Index) -> usize {
        index.distance_from(self.base.position.index) as usize
    }
}

fn put_request(out: &mut Vec<u8>, request: Option<RequestId>) {
    out.put_u8(request.is_some().into());
    if let Some(RequestId { node, incarnation, counter }) = request {
        out.put_u64_le(node.0);
        out.put_u64_le(incarnation.0);
        out.put_u64_le(counter);
    }
}

fn take_request(bytes: &mut Bytes) -> Result<Option<RequestId>, TryGetError> {
    if bytes.try_get_u8()? == 0 {
        return Ok(None);
    }
    Ok(Some(RequestId {
        node: NodeId(bytes.try_get_u64_le()?),
        incarnation: Incarnation(bytes.try_get_u64_le()?),
        counter: bytes.try_get_u64_le()?,
    }))
}
