//! Tests of corrupt logs, and the golden bytes of the format.

use std::sync::Arc;

use balsa_raft_core::{
    Entry, EntryKind, HardState, Incarnation, Index, LogId, Membership, NodeId, RequestId,
    SnapshotMeta, Term,
};
use bytes::Bytes;

use super::frame::SECTOR;
use super::{SegmentLog, SegmentLogFactory, SegmentsConfig};
use crate::error::StorageError;
use crate::files::Files;
use crate::log_factory::{LogDirectory, LogFactory};
use crate::log_store::{LogStore, LogWrite};
use crate::testing::{Failure, Outage, SimFiles};

/// The number of entries in the logs that are corrupted.
const ENTRIES: u64 = 1_000;
/// The number of entries per fsync.
const GROUP: u64 = 10;

/// The unit that many disks write and lose as a whole.
const BLOCK: u64 = 8 * SECTOR;

fn bootstrap() -> SnapshotMeta {
    SnapshotMeta::bootstrap(Membership::from_voters([NodeId(1), NodeId(2)]))
}

fn entry(index: u64) -> Entry {
    Entry {
        term: Term(1 + index / 300),
        index: Index(index),
        kind: EntryKind::COMMAND,
        format: 1,
        payload: Bytes::copy_from_slice(&index.to_le_bytes()),
        request: None,
    }
}

fn open(files: &SimFiles, seed: u64) -> Result<SegmentLog, StorageError> {
    let mut config = SegmentsConfig::new(NodeId(1), 7, seed, bootstrap());
    config.segment_bytes = 24 * 1024;
    SegmentLog::open(Arc::new(files.clone()), config)
}

/// A log with this many entries, after its process was killed.
fn written(entries: u64, has_marker: bool) -> SimFiles {
    let files = SimFiles::new(1);
    let mut store = open(&files, 1).unwrap();
    store
        .write(&[LogWrite::HardState(HardState { term: Term(1), vote: Some(NodeId(1)) })])
        .unwrap();
    for first in (1..=entries).step_by(GROUP as usize) {
        let last = entries.min(first + GROUP - 1);
        store.write(&[LogWrite::Append((first..=last).map(entry).collect())]).unwrap();
    }
    if has_marker {
        store.idle().unwrap();
    }
    drop(store);
    files.restart(Outage::Kill)
}

fn segments(files: &SimFiles) -> Vec<String> {
    let mut names = files.list("").unwrap();
    names.retain(|name| name.ends_with(".seg"));
    names
}

/// Corrupts each `step` bytes of every file in turn, and opens the log. Returns how often the log
/// was intact, was missing its last group, and was rejected.
fn damage_everywhere(
    files: &SimFiles,
    step: u64,
    damaged: impl Fn(&[u8]) -> Vec<u8>,
) -> (u64, u64, u64) {
    let mut whole = 0;
    let mut shorter = 0;
    let mut rejected = 0;
    for name in files.list("").unwrap() {
        let contents = files.contents(&name).unwrap();
        for (at, old) in (0..).step_by(step as usize).zip(contents.chunks(step as usize)) {
            let new = damaged(old);
            if new == old {
                continue;
            }
            let copy = files.fork();
            copy.damage(&name, at, &new).unwrap();
            let context = format!("byte {at} of {name}");
            let Ok(store) = open(&copy, 2) else {
                rejected += 1;
                continue;
            };
            let found = store.recovered();
            assert_eq!(found.hard_state.term, Term(1), "{context}: the hard state");
            match found.log.last().index.0 {
                ENTRIES => whole += 1,
                last if last == ENTRIES - GROUP => {
                    // If the whole frame is zeros, there is nothing to truncate.
                    let nothing = new.len() as u64 >= SECTOR;
                    assert!(found.cut_off_bytes > 0 || nothing, "{context}: not counted");
                    shorter += 1;
                }
                last => panic!("{context}: a log that ends at {last}"),
            }
            let last = found.log.last().index;
            for index in [Index(1), last] {
                let read = store.reader().read(index, index, u64::MAX).unwrap();
                assert_eq!(read, [entry(index.0)], "{context}");
            }
        }
    }
    (whole, shorter, rejected)
}

fn flipped(old: &[u8]) -> Vec<u8> {
    old.iter().map(|byte| byte ^ 0x10).collect()
}

fn zeroed(old: &[u8]) -> Vec<u8> {
    vec![0; old.len()]
}

#[test]
fn segments_double_up_to_the_configured_length() {
    let mut files = SimFiles::new(1);
    let mut config = SegmentsConfig::new(NodeId(1), 7, 1, bootstrap());
    config.segment_bytes = 10 << 20;

    // The growth continues after a restart.
    for index in 1..=4 {
        let mut store = SegmentLog::open(Arc::new(files.clone()), config.clone()).unwrap();
        let large = Entry { payload: vec![1; 3 << 20].into(), ..entry(index) };
        store.write(&[LogWrite::Append(vec![large])]).unwrap();
        drop(store);
        files = files.restart(Outage::Kill);
    }

    let lengths = segments(&files).into_iter().map(|name| files.contents(&name).unwrap().len());
    assert_eq!(lengths.collect::<Vec<_>>(), [4 << 20, 8 << 20, 10 << 20]);
}

#[test]
fn a_verifier_finds_the_damage_in_every_frame_that_a_start_reads() {
    const PURGED: u64 = 50 * GROUP;
    let files = written(ENTRIES, true);
    let mut store = open(&files, 2).unwrap();
    let reader = store.reader();
    let verify = || reader.verify_contents().unwrap().sum::<Result<u64, _>>();

    let mut overtaken = reader.verify_contents().unwrap();
    overtaken.next().unwrap().unwrap();
    let base = SnapshotMeta { position: entry(PURGED).position(), ..bootstrap() };
    store.write(&[LogWrite::Purge(base)]).unwrap();
    assert!(overtaken.all(|step| step.is_ok()), "a purge is no damage");
    verify().unwrap();

    let mut missed_by_reads = 0;
    for name in segments(&files) {
        let contents = files.contents(&name).unwrap();
        let used = contents.iter().rposition(|byte| *byte != 0).unwrap();
        for offset in (0..used).step_by(SECTOR as usize).filter(|at| contents[*at] != 0) {
            files.damage(&name, offset as u64, &[!contents[offset]]).unwrap();
            assert!(verify().is_err_and(|error| error.is_damage()), "{name} at {offset}");
            let read = reader.read(Index(PURGED + 1), Index(ENTRIES), u64::MAX);
            missed_by_reads += u64::from(read.is_ok());
            files.damage(&name, offset as u64, &[contents[offset]]).unwrap();
        }
    }
    assert!(missed_by_reads > segments(&files).len() as u64, "no purged frame was damaged");
}

#[test]
fn a_damaged_segment_is_dropped_once_its_purge_is_durable() {
    let mut outcomes = Vec::new();
    for operations in 1.. {
        let files = written(3 * GROUP, true);
        let mut store = open(&files, 2).unwrap();
        let damaged = segments(&files).remove(0);
        files.damage(&damaged, 2 * SECTOR + 100, b"bad").unwrap();
        assert!(
            store
                .reader()
                .read(Index(1), Index(GROUP), u64::MAX)
                .is_err_and(|error| error.is_damage())
        );

        let base = SnapshotMeta { position: entry(3 * GROUP).position(), ..bootstrap() };
        files.crash_at(Some(files.counters().operations + operations));
        if store.write(&[LogWrite::Purge(base.clone())]).is_ok() {
            break;
        }
        drop(store);

        let files = files.restart(Outage::PowerLoss);
        let was_left = segments(&files).contains(&damaged);
        let reopened = open(&files, 3).map(|store| store.recovered().log.base());
        assert_eq!(reopened.is_ok(), !segments(&files).contains(&damaged));
        outcomes
            .push((was_left, reopened.inspect(|found| assert_eq!(*found, base.position)).is_ok()));
    }
    assert!(outcomes.contains(&(true, false)) && outcomes.contains(&(true, true)), "{outcomes:?}");
}

#[test]
fn a_log_with_a_marker_is_never_shorter_after_damage() {
    damage_a_log_with_a_marker(61);
}

#[test]
#[ignore = "flips each byte separately; run by `make test-long`"]
fn a_log_with_a_marker_is_never_shorter_after_damage_long() {
    damage_a_log_with_a_marker(1);
}

fn damage_a_log_with_a_marker(flipped_bytes: u64) {
    let files = written(ENTRIES, true);
    assert!(segments(&files).len() > 2, "the log has several segments");
    for (step, damaged) in [(flipped_bytes, flipped as fn(&[u8]) -> Vec<u8>), (SECTOR, zeroed)] {
        let (whole, shorter, rejected) = damage_everywhere(&files, step, damaged);
        assert_eq!(shorter, 0, "the marker shows that the last group was synced");
        assert!(whole > 0 && rejected > 100, "whole {whole}, rejected {rejected}");
    }
}

#[test]
fn a_log_without_an_intact_marker_is_never_shorter_after_damage() {
    for has_marker in [true, false] {
        let files = written(ENTRIES, has_marker);
        for (step, damaged) in [(SECTOR, flipped as fn(&[u8]) -> Vec<u8>), (BLOCK, zeroed)] {
            let (whole, shorter, rejected) = damage_everywhere(&files, step, damaged);
            assert_eq!(shorter, 0, "another file shows that the last group was synced");
            assert!(whole > 0 && rejected > 10, "whole {whole}, rejected {rejected}");
        }
    }
}

/// Power failed before the kernel wrote back the marker and `progress`, which are not synced.
#[test]
fn without_marker_and_progress_a_damaged_log_is_shorter_by_one_group_at_most() {
    damage_a_log_without_marker_and_progress(61);
}

#[test]
#[ignore = "flips each byte separately; run by `make test-long`"]
fn without_marker_and_progress_a_damaged_log_is_shorter_by_one_group_at_most_long() {
    damage_a_log_without_marker_and_progress(1);
}

fn damage_a_log_without_marker_and_progress(flipped_bytes: u64) {
    let files = written(ENTRIES, false);
    files.remove("progress").unwrap();
    for (step, damaged) in [(flipped_bytes, flipped as fn(&[u8]) -> Vec<u8>), (SECTOR, zeroed)] {
        let (whole, shorter, rejected) = damage_everywhere(&files, step, damaged);
        let parts_of_frame = SECTOR.div_ceil(step);
        assert!((1..=parts_of_frame).contains(&shorter), "only within the last frame: {shorter}");
        assert!(whole + rejected > 100, "whole {whole}, rejected {rejected}");
    }
}

#[test]
fn an_error_names_file_byte_entry_and_advice() {
    let files = written(20, true);
    let name = &segments(&files)[0];
    // The header, then the hard state's frame, then entries 1 to 10.
    let offset = 2 * SECTOR + 60;
    files.damage(name, offset, b"bad").unwrap();
    let error = open(&files, 2).expect_err("a corrupt log is rejected").to_string();
    for part in [name.as_str(), "at byte 1024", "(entry 1)", "remove this member"] {
        assert!(error.contains(part), "{part:?} is missing in: {error}");
    }
}

#[test]
fn a_missing_segment_is_detected() {
    let names = segments(&written(ENTRIES, true));
    // The removal of the last segment cannot be detected.
    for name in &names[..names.len() - 1] {
        let files = written(ENTRIES, true);
        files.remove(name).unwrap();
        assert!(open(&files, 2).is_err(), "{name} is missing");
    }
}

#[test]
fn a_directory_that_lost_its_identity_is_not_mistaken_for_a_new_one() {
    for entries in [0, 5] {
        let files = written(entries, true);
        files.remove("identity").unwrap();
        assert!(open(&files, 2).is_err(), "with {entries} entries");
    }
}

#[test]
fn a_truncated_frame_is_overwritten_with_zeros() {
    let mut cut_off = 0;
    for seed in 0..60 {
        let files = SimFiles::new(seed);
        let mut store = open(&files, 1).unwrap();
        store.write(&[LogWrite::Append(vec![entry(1)])]).unwrap();
        // The power fails between the write and the sync of a frame of several sectors.
        let long = Entry { payload: Bytes::from(vec![9; 3_000]), ..entry(2) };
        files.crash_at(Some(files.counters().operations + 2));
        store.write(&[LogWrite::Append(vec![long])]).unwrap_err();
        drop(store);
        let files = files.restart(Outage::PowerLoss);
        let store = open(&files, 2).unwrap();
        if store.recovered().log.last().index == Index(2) {
            continue;
        }
        cut_off += u64::from(store.recovered().cut_off_bytes > 0);
        drop(store);
        let files = files.restart(Outage::PowerLoss);
        let contents = files.contents(&segments(&files)[0]).unwrap();
        let after = &contents[2 * SECTOR as usize..];
        assert!(after.iter().all(|byte| *byte == 0), "seed {seed}");
        assert_eq!(open(&files, 3).unwrap().recovered().cut_off_bytes, 0, "seed {seed}: again");
    }
    assert!(cut_off > 10, "{cut_off} were cut off");
}

/// Extends a log from `written` so that its process exited right after creating a new segment,
/// which holds only a header.
fn with_a_fresh_segment(files: &SimFiles, term: u64) -> SimFiles {
    let mut store = open(files, 9).unwrap();
    let count = segments(files).len();
    for index in ENTRIES + 1.. {
        let before = files.fork();
        let hard_state = LogWrite::HardState(HardState { term: Term(term), vote: None });
        store.write(&[hard_state, LogWrite::Append(vec![entry(index)])]).unwrap();
        if segments(files).len() > count {
            let name = segments(files)[count].clone();
            let header = files.contents(&name).unwrap()[..SECTOR as usize].to_vec();
            let length = files.contents(&name).unwrap().len() as u64;
            let before = before.restart(Outage::Kill);
            let fresh = before.create(&name).unwrap();
            fresh.preallocate(length).unwrap();
            fresh.write_at(0, &header).unwrap();
            return before;
        }
    }
    unreachable!("the writes fill the segment, and another one is created");
}

#[test]
fn a_later_segment_proves_that_the_frames_before_it_were_synced() {
    let files = with_a_fresh_segment(&written(ENTRIES, false), 5);
    open(&files.fork(), 2).unwrap();
    let [.., last, fresh] = &segments(&files)[..] else { panic!("several segments") };
    files.damage(fresh, 0, &[0; SECTOR as usize]).unwrap();
    open(&files.fork(), 2).expect("a segment whose creation did not finish is dropped");
    let contents = files.contents(last).unwrap();
    let end = contents.iter().rposition(|byte| *byte != 0).unwrap() as u64;
    files.damage(last, end, &[contents[end as usize] ^ 1]).unwrap();
    assert!(open(&files, 2).is_err(), "its name still proves that earlier frames were synced");
}

#[test]
fn a_segment_of_another_log_is_rejected() {
    let start = written(ENTRIES, false);
    let one = with_a_fresh_segment(&start.fork(), 5);
    let other = with_a_fresh_segment(&start.fork(), 6);
    let name = segments(&one).pop().unwrap();
    assert_eq!(segments(&other).pop(), Some(name.clone()), "the names are the same");
    one.damage(&name, 0, &other.contents(&name).unwrap()).unwrap();
    assert!(open(&one, 2).is_err(), "its hard state differs from that of the frames before it");
}

#[test]
fn a_directory_of_another_node_or_in_use_is_rejected() {
    let files = written(5, true);
    let rejected = |node, cluster| {
        let config = SegmentsConfig::new(NodeId(node), cluster, 3, bootstrap());
        match SegmentLog::open(Arc::new(files.clone()), config) {
            Err(StorageError::Rejected { directory, why }) => format!("{directory} {why}"),
            Err(error) => panic!("{error}"),
            Ok(_) => String::new(),
        }
    };
    assert!(rejected(2, 7).contains("node 1,"), "another node's");
    assert!(rejected(1, 8).contains("cluster 7"), "another cluster's");
    let open = open(&files, 2).unwrap();
    assert!(rejected(1, 7).contains("another process"), "in use");
    drop(open);
    assert_eq!(rejected(1, 7), "", "it is free again");
}

#[test]
fn after_a_full_disk_writes_are_rejected_and_nothing_is_lost() {
    let files = SimFiles::new(5);
    let mut store = open(&files, 1).unwrap();
    files.limit_space(Some(60 * 1024));
    let written =
        (1..).find(|index| store.write(&[LogWrite::Append(vec![entry(*index)])]).is_err());
    let failed_at = written.expect("the disk fills up");
    assert!(failed_at > 50, "the disk was full after only {failed_at} writes");
    files.limit_space(None);
    store.write(&[LogWrite::Append(vec![entry(failed_at)])]).unwrap_err();
    drop(store);
    let files = files.restart(Outage::PowerLoss);
    let store = open(&files, 2).unwrap();
    assert_eq!(store.recovered().log.last().index.0, failed_at - 1);
}

#[test]
fn purging_frees_space_and_keeps_hard_state_and_base() {
    let files = written(ENTRIES, true);
    let mut store = open(&files, 2).unwrap();
    let before = store.size_bytes();
    let meta = store.recovered().log.meta_at(Index(990)).unwrap();
    store.write(&[LogWrite::Purge(meta.clone())]).unwrap();
    assert!(store.size_bytes() < before / 2, "{} of {before}", store.size_bytes());
    assert!(segments(&files).len() <= 2);
    drop(store);
    let store = open(&files.restart(Outage::PowerLoss), 3).unwrap();
    assert_eq!(store.recovered().hard_state.vote, Some(NodeId(1)));
    assert_eq!(store.recovered().log.base(), meta.position);
    assert_eq!(store.recovered().log.last().index, Index(ENTRIES));
}

/// Fails each operation once. The next process sees the page cache, which may hold data that is not
/// on disk. Recovery must make that data durable.
#[test]
fn data_of_a_failed_sync_is_rewritten_during_recovery() {
    fail_each_operation(2);
}

#[test]
#[ignore = "more seeds; run by `make test-long`"]
fn data_of_a_failed_sync_is_rewritten_during_recovery_long() {
    fail_each_operation(6);
}

fn fail_each_operation(seeds: u64) {
    for seed in 0..seeds {
        for operation in 1.. {
            let files = SimFiles::new(seed * 1_000 + operation);
            let mut store = open(&files, 1).unwrap();
            files.fail_at(files.counters().operations + operation, Failure::Device);
            // Long enough for a second segment.
            let failed = (1..=60).find(|index| {
                let long = Entry { payload: Bytes::from(vec![9; 600]), ..entry(*index) };
                store.write(&[LogWrite::Append(vec![long])]).is_err()
            });
            if failed.is_none() {
                assert!(operation > 60, "seed {seed}: each operation failed once");
                break;
            }
            drop(store);
            let files = files.restart(Outage::Kill);
            let mut store = open(&files, 2).unwrap();
            let next = store.recovered().log.last().index.next();
            let after = files.fork();
            store.write(&[LogWrite::Append(vec![entry(next.0)])]).unwrap();
            for (files, last) in [(after, next.prev()), (files, next)] {
                let found = open(&files.restart(Outage::PowerLoss), 3);
                let found = found.unwrap_or_else(|error| panic!("seed {seed}: {error}"));
                let context = format!("seed {seed}, operation {operation} failed");
                assert_eq!(found.recovered().log.last().index, last, "{context}");
            }
        }
    }
}

#[test]
fn a_group_longer_than_a_segment_gets_a_longer_segment() {
    let files = SimFiles::new(1);
    let mut store = open(&files, 1).unwrap();
    let long = Entry { payload: Bytes::from(vec![9; 200_000]), ..entry(1) };
    store.write(&[LogWrite::Append(vec![long.clone(), entry(2)])]).unwrap();
    store.write(&[LogWrite::Append(vec![entry(3)])]).unwrap();
    drop(store);
    let store = open(&files, 2).unwrap();
    let read = store.reader().read(Index(1), Index(3), u64::MAX).unwrap();
    assert_eq!(read, [long, entry(2), entry(3)]);
}

fn state_at(index: u64) -> SnapshotMeta {
    SnapshotMeta { position: entry(index).position(), ..bootstrap() }
}

/// The entries that are salvaged after the state at `start`, and whether they are complete.
fn salvage(files: &SimFiles, start: u64) -> (Vec<Entry>, bool) {
    let directory = LogDirectory::open_read_only(Arc::new(files.clone())).unwrap().unwrap();
    let salvaged = SegmentLogFactory::default().salvage(&directory, &state_at(start));
    let salvaged = salvaged.unwrap().unwrap();

    let last = salvaged.log.recovered.log.last().index;
    let mut entries = Vec::new();
    while start + (entries.len() as u64) < last.0 {
        let next = Index(start + entries.len() as u64 + 1);
        entries.extend(salvaged.log.reader.read(next, last, u64::MAX).unwrap());
    }
    (entries, salvaged.is_complete)
}

#[test]
fn only_damage_after_the_state_shortens_a_salvaged_log() {
    const START: u64 = 505;
    let files = written(ENTRIES, true);
    let mut ends = Vec::new();
    for name in segments(&files) {
        let contents = files.contents(&name).unwrap();
        for (at, old) in (0..).step_by(SECTOR as usize).zip(contents.chunks(SECTOR as usize)) {
            let copy = files.fork();
            copy.damage(&name, at, &zeroed(old)).unwrap();
            let (entries, is_complete) = salvage(&copy, START);

            let last = START + entries.len() as u64;
            assert!(entries.into_iter().eq((START + 1..=last).map(entry)), "byte {at} of {name}");
            assert_eq!(is_complete, last == ENTRIES, "byte {at} of {name}");
            ends.extend((!is_complete).then_some(last));
        }
    }
    // Each group fills one sector.
    let groups = (START.next_multiple_of(GROUP)..ENTRIES).step_by(GROUP as usize);
    assert_eq!(ends, [START].into_iter().chain(groups).collect::<Vec<_>>());
}

#[test]
fn purged_entries_are_salvaged_while_their_segment_exists() {
    let files = written(ENTRIES, true);
    open(&files, 2).unwrap().write(&[LogWrite::Purge(state_at(800))]).unwrap();
    assert_eq!(salvage(&files, 700), ((701..=ENTRIES).map(entry).collect(), true));
    assert_eq!(salvage(&files, 100), (Vec::new(), false));
}

#[test]
fn a_salvage_crosses_a_lost_frame_only_within_a_term() {
    let later = |index| Entry { term: Term(2), ..entry(index) };
    let vote = LogWrite::HardState(HardState { term: Term(2), vote: None });
    let replacement = LogWrite::Append(vec![later(GROUP)]);
    for (lost, next, last) in
        [(vote, entry(GROUP + 1), GROUP + 1), (replacement, later(GROUP + 1), GROUP)]
    {
        let files = written(GROUP, false);
        let mut store = open(&files, 2).unwrap();
        let offset = store.end;
        store.write(&[lost]).unwrap();
        store.write(&[LogWrite::Append(vec![next])]).unwrap();
        drop(store);

        files.damage(&segments(&files)[0], offset, b"x").unwrap();
        assert_eq!(salvage(&files, 1), ((2..=last).map(entry).collect(), last > GROUP));
    }
}

#[test]
fn a_segment_header_ends_the_entries_that_a_lost_frame_has_discarded() {
    let files = written(GROUP, false);
    let mut store = open(&files, 2).unwrap();
    let offset = store.end;
    // One leader replaces the entries from 5 on, and the next brings back only the first of them.
    let replacement = Entry { term: Term(2), ..entry(5) };
    store.write(&[replacement, entry(5)].map(|entry| LogWrite::Append(vec![entry]))).unwrap();
    store.begin_segment(SECTOR).unwrap();
    drop(store);

    files.damage(&segments(&files)[0], offset, b"x").unwrap();
    assert_eq!(salvage(&files, 1), ((2..=5).map(entry).collect(), true));
}

/// If this test fails, this version cannot exchange data directories with released versions.
#[test]
fn the_format_is_pinned() {
    let files = SimFiles::new(1);
    let mut store = open(&files, 1).unwrap();
    let meta = SnapshotMeta { position: LogId::new(1, 1), ..bootstrap() };
    let request = RequestId { node: NodeId(2), incarnation: Incarnation(7), counter: 3 };
    let forwarded = Entry { request: Some(request), ..entry(2) };
    store
        .write(&[
            LogWrite::HardState(HardState { term: Term(1), vote: Some(NodeId(2)) }),
            LogWrite::Append(vec![entry(1), forwarded]),
            LogWrite::Purge(meta),
        ])
        .unwrap();
    store.idle().unwrap();
    drop(store);
    let name = &segments(&files)[0];
    assert_eq!(name, GOLDEN_NAME);
    assert_eq!(hex(&files.contents("identity").unwrap()), GOLDEN_IDENTITY);
    let contents = files.contents(name).unwrap();
    assert_eq!(contents.len(), 24 * 1024);
    let sectors: Vec<_> = contents.chunks(SECTOR as usize).map(hex).collect();
    assert_eq!(sectors[..3], GOLDEN_SECTORS, "header, frame, marker");
    assert!(sectors[3..].iter().all(String::is_empty), "zeros after them");
}

/// Hexadecimal digits, without the zeros at the end.
fn hex(bytes: &[u8]) -> String {
    let length = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
    bytes[..length].iter().map(|byte| format!("{byte:02x}")).collect()
}

const GOLDEN_NAME: &str = "0000000000000001-853b559647364cea.seg";

const GOLDEN_IDENTITY: &str =
    "42414c534144495201000000c510c70f6daff2b301000000000000000700000000000000d5a50aeb";

const GOLDEN_SECTORS: [&str; 3] = [
    "42414c534153454701000000bd000000c510c70f6daff2b3ea4c364796553b85010000000000000000600000\
     0000000000000000000000000000000000000000000000000000000000000000000000000000000000000000\
     00000000000000000000000000014f0000000200000001000000000000000000000000000000000000000002\
     0000000000000000000000000000000000000000020000000100000000000000020000000000000000000000\
     000000000000000000f406a9d2",
    "4246524dd2000000ea4c364796553b850100000000000000000000000000000000000000bcc4908f01010000\
     0000000000010200000000000000020200000001000000000000000100000000000000010100080000000100\
     0000000000000100000000000000020000000000000001010102000000000000000700000000000000030000\
     00000000000800000002000000000000000301000000000000000100000000000000014f0000000200000001\
     0000000000000000000000000000000000000000020000000000000000000000000000000000000000020000\
     0001000000000000000200000000000000000000000000000000000000002284ff5d",
    "4249444c00000000ea4c364796553b85010000000000000001000000000000002284ff5d3783fd81c74b6748",
];
