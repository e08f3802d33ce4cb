//! Simulates a power loss by discarding all unsynced data from a node's files.
//!
//! After `kill -9`, unsynced data is still in the page cache, so nothing is lost. The library
//! `syncs.c` therefore records every write and every sync in a journal. [`lose_power`] replays the
//! journal: it truncates each file to its size at the last completed sync, and zeroes the unsynced
//! ranges before that point.
//!
//! That covers RocksDB too, which appends with `write` and syncs with `fdatasync` or `fsync`.
//! `sync_file_range` promises nothing, and does not count as a sync. Directory entries are never
//! lost here; the simulated disk of `balsa_raft_storage` does that for the segments.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, OpenOptions};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::time::UNIX_EPOCH;

/// A record has five 8-byte fields: kind, inode, creation time, offset, length. In a sync record,
/// the last two are the file size and the sync's number.
const FIELDS: usize = 5;

const WRITE: u64 = 1;
const SYNC_BEGIN: u64 = 2;
const SYNC_END: u64 = 3;

/// Inode, and creation time in Unix nanoseconds. Both are needed because inodes are reused.
type FileId = (u64, u64);

/// The writes and syncs of one file.
#[derive(Debug, Default)]
struct FileWrites {
    /// Written ranges that no completed sync covers.
    unsynced: Vec<Range<u64>>,
    /// The file size at the start of the last completed sync.
    durable_size: u64,
    /// In-flight syncs by number, each with the file size and the number of unsynced ranges when it
    /// started.
    begun: BTreeMap<u64, (u64, usize)>,
}

/// What a power loss found in the files that hold the Raft log: the segments, or RocksDB's WAL.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Loss {
    /// Bytes that were truncated or zeroed.
    pub bytes: u64,
    /// Completed syncs of files that still exist.
    pub syncs: u64,
}

/// Discards all unsynced data from the files under `data`, according to the journals in `journals`,
/// and deletes the journals. The nodes must be stopped.
pub(crate) fn lose_power(data: &Path, journals: &Path) -> io::Result<Loss> {
    // A restarted node syncs what its previous process left unsynced, so the journals must be read
    // in the order in which their processes started.
    let paths = fs::read_dir(journals)?.map(|journal| Ok(journal?.path()));
    let paths = paths.collect::<io::Result<BTreeSet<_>>>()?;

    let mut histories = BTreeMap::new();
    let mut syncs = BTreeMap::new();
    for path in paths {
        read(&fs::read(&path)?, &mut histories, &mut syncs);
        fs::remove_file(path)?;
    }
    let mut loss = Loss::default();
    visit(data, &mut |path| {
        let facts = fs::metadata(path)?;
        let id = file_id(&facts)?;
        let Some(history) = histories.get(&id) else { return Ok(()) };
        let bytes = remove_unsynced(path, facts.len(), history)?;
        if holds_log(path) {
            loss.bytes += bytes;
            loss.syncs += syncs.get(&id).copied().unwrap_or_default();
        }
        Ok(())
    })?;
    Ok(loss)
}

fn file_id(facts: &fs::Metadata) -> io::Result<FileId> {
    let born = facts.created()?.duration_since(UNIX_EPOCH).map_err(io::Error::other)?;
    Ok((facts.ino(), u64::try_from(born.as_nanos()).map_err(io::Error::other)?))
}

fn holds_log(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "seg" || extension == "log")
        && path.ancestors().any(|directory| directory.ends_with("member/log"))
}

/// Reads a journal, and counts the completed syncs of each file. The last record may be torn if the
/// process was killed while writing it.
fn read(
    journal: &[u8],
    histories: &mut BTreeMap<FileId, FileWrites>,
    syncs: &mut BTreeMap<FileId, u64>,
) {
    for record in journal.chunks_exact(FIELDS * 8) {
        let number = |at: usize| {
            let bytes = record[at * 8..at * 8 + 8].try_into().expect("field has 8 bytes");
            u64::from_ne_bytes(bytes)
        };
        let id = (number(1), number(2));
        let offset = number(3);
        let length = number(4);
        let history: &mut FileWrites = histories.entry(id).or_default();
        match number(0) {
            WRITE => history.unsynced.push(offset..offset + length),
            SYNC_BEGIN => {
                history.begun.insert(length, (offset, history.unsynced.len()));
            }
            SYNC_END => {
                history.complete_sync(length);
                *syncs.entry(id).or_default() += 1;
            }
            kind => panic!("a record of kind {kind}: syncs.c and this file disagree"),
        }
    }
}

impl FileWrites {
    /// Completes a sync: all ranges written before it began are durable and removed from
    /// `unsynced`. The counts of other unfinished syncs are reduced accordingly.
    fn complete_sync(&mut self, number: u64) {
        let (size, covered) =
            self.begun.remove(&number).expect("completed sync has a start record");
        self.durable_size = self.durable_size.max(size);
        self.unsynced.drain(..covered);
        for (_, waiting) in self.begun.values_mut() {
            *waiting = waiting.saturating_sub(covered);
        }
    }
}

/// Discards a file's unsynced data. Returns the number of bytes lost.
fn remove_unsynced(path: &Path, size: u64, history: &FileWrites) -> io::Result<u64> {
    if history.unsynced.is_empty() {
        return Ok(0);
    }
    let file = OpenOptions::new().write(true).open(path)?;
    let kept = size.min(history.durable_size);
    file.set_len(kept)?;
    let mut removed = size - kept;
    for range in &history.unsynced {
        let end = range.end.min(kept);
        let length = usize::try_from(end.saturating_sub(range.start)).map_err(io::Error::other)?;
        file.write_all_at(&vec![0; length], range.start)?;
        removed += length as u64;
    }
    Ok(removed)
}

fn visit(directory: &Path, see: &mut impl FnMut(&Path) -> io::Result<()>) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let kind = entry.file_type()?;
        if kind.is_dir() {
            visit(&entry.path(), see)?;
        } else if kind.is_file() {
            see(&entry.path())?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(kind: u64, offset: u64, length: u64) -> Vec<u8> {
        [kind, 7, 8, offset, length].iter().flat_map(|number| number.to_ne_bytes()).collect()
    }

    fn history(records: &[Vec<u8>]) -> FileWrites {
        let mut histories = BTreeMap::new();
        let mut syncs = BTreeMap::new();
        read(&records.concat(), &mut histories, &mut syncs);
        histories.remove(&(7, 8)).expect("history of the file")
    }

    #[test]
    fn only_data_written_before_a_sync_began_is_durable() {
        let history = history(&[
            record(WRITE, 0, 10),
            record(SYNC_BEGIN, 10, 1),
            record(WRITE, 10, 5),
            record(SYNC_BEGIN, 15, 2),
            record(WRITE, 15, 1),
            record(SYNC_END, 10, 1),
            record(SYNC_END, 15, 2),
            record(WRITE, 3, 2),
            record(SYNC_BEGIN, 16, 3),
            record(WRITE, 0, 0)[..7].to_vec(),
        ]);
        assert_eq!(history.unsynced, [15..16, 3..5]);
        assert_eq!(history.durable_size, 15);
    }

    #[test]
    fn a_later_process_syncs_what_an_earlier_one_wrote() {
        let data = tempfile::tempdir().expect("create temp dir");
        let journals = tempfile::tempdir().expect("create temp dir");

        // Several files, since a directory may list any two journals in order by chance.
        for number in 0..16 {
            let path = data.path().join(number.to_string());
            fs::write(&path, b"abcd").expect("write file");
            let (inode, born) = file_id(&fs::metadata(&path).expect("stat")).expect("file id");
            let record = |kind, offset, length| [kind, inode, born, offset, length];
            let first = vec![record(WRITE, 0, 4)];
            let second = vec![record(SYNC_BEGIN, 4, 1), record(SYNC_END, 4, 1)];
            for (process, records) in [first, second].into_iter().enumerate() {
                let bytes: Vec<_> =
                    records.into_iter().flatten().flat_map(u64::to_ne_bytes).collect();
                let journal = journals.path().join(format!("{process}-{number}"));
                fs::write(journal, bytes).expect("write journal");
            }
        }

        lose_power(data.path(), journals.path()).expect("simulate power loss");
        for number in 0..16 {
            assert_eq!(fs::read(data.path().join(number.to_string())).expect("read"), b"abcd");
        }
    }

    #[test]
    fn the_unsynced_end_is_cut_off_and_unsynced_ranges_are_zeroed() {
        let directory = tempfile::tempdir().expect("create temp dir");
        let path = directory.path().join("file");
        fs::write(&path, b"abcdefgh").expect("write file");
        let history =
            FileWrites { unsynced: vec![2..4, 5..8], durable_size: 6, begun: BTreeMap::new() };
        assert_eq!(remove_unsynced(&path, 8, &history).expect("remove unsynced data"), 5);
        assert_eq!(fs::read(&path).expect("read file"), b"ab\0\0e\0");
    }
}
