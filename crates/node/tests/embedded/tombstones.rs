//! After a compaction, a scan of the key-value store on RocksDB skips no deleted rows.

use std::sync::Arc;

use balsa_kv_statemachine::backup::Exporter;
use balsa_kv_statemachine::{
    CompactRequest, DeleteRangeRequest, GrantLeaseRequest, KeyRange, KvStateMachine, KvView,
    LeaseId, Operation, PutRequest, RangeRequest, Revision, codec,
};
use balsa_raft_core::{Entry, EntryKind, Membership, NodeId, SnapshotMeta, Term};
use balsa_raft_storage::rocksdb::{RocksConfig, RocksState};
use balsa_raft_storage::testing::count_skipped_tombstones;
use balsa_raft_storage::{RawStateMachine, StateStore};
use balsa_testkit::wait::until_blocking;
use tempfile::TempDir;

#[test]
fn a_compaction_removes_the_tombstones_of_earlier_jobs() {
    // The deletes of the first number stay in the memtables, and those of the second are flushed.
    for jobs in [1_000, 12_000] {
        let directory = TempDir::new().expect("create temp dir");
        let store = open_store(&directory);
        let bootstrap = SnapshotMeta::bootstrap(Membership::default());
        let mut machine = KvStateMachine::open(Arc::clone(&store), bootstrap).expect("open");
        apply(&mut machine, Operation::Put(PutRequest::new("kept", "v")));

        // The second round finds the files of the first.
        for round in 0..2 {
            (1..=jobs).for_each(|job| run_job(&mut machine, round * jobs + job));
            let revision = Revision(machine.reader().view().revision());
            assert!(skipped_by_reads(&machine.reader().view(), revision) >= 1_000);

            apply(&mut machine, Operation::Put(PutRequest::new("kept", "v")));
            apply(&mut machine, Operation::Compact(CompactRequest { revision }));
            while machine.idle().expect("remove compacted rows") {}

            until_blocking("the tombstones to be gone", || {
                // A node does this after each check of its disk. Nothing is written meanwhile.
                store.keep_compactions_within(u64::MAX).expect("allow compactions");
                let skipped = skipped_by_reads(&machine.reader().view(), revision);
                if skipped <= 10 { Ok(()) } else { Err(format!("{skipped} of {jobs} jobs")) }
            });
        }
    }
}

fn open_store(directory: &TempDir) -> Arc<dyn StateStore> {
    let mut config = RocksConfig::new(NodeId(1), 1, 1);
    config.options.scanned_keyspaces = KvStateMachine::SCANNED_KEYSPACES.map(str::to_owned).into();
    let store = RocksState::open(directory.path(), &KvStateMachine::KEYSPACES, config);
    Arc::new(store.expect("open the store"))
}

/// Creates a key with a lease, and deletes both.
fn run_job(machine: &mut KvStateMachine, number: i64) {
    let lease = LeaseId(number);
    let key = format!("jobs/{number:06}");
    apply(machine, Operation::GrantLease(GrantLeaseRequest { lease, ttl_seconds: 60 }));
    apply(machine, Operation::Put(PutRequest { lease, ..PutRequest::new(key.clone(), "v") }));
    let range = KeyRange::single(key);
    apply(machine, Operation::DeleteRange(DeleteRangeRequest { range, prev_kv: false }));
    apply(machine, Operation::RevokeLease { lease });
}

fn apply(machine: &mut KvStateMachine, operation: Operation) {
    let entry = Entry {
        term: Term(1),
        index: machine.applied().position.index.next(),
        kind: EntryKind::COMMAND,
        format: codec::FORMAT,
        payload: codec::encode(&operation),
        request: None,
    };
    machine.apply(&[entry], &|_| false, &mut Vec::new()).expect("apply an entry");
}

/// The tombstones that lists of the empty queue and of the leases, a hash and a backup skip.
fn skipped_by_reads(view: &KvView, revision: Revision) -> u64 {
    let queue = RangeRequest::new(KeyRange::prefix("jobs/"));
    count_skipped_tombstones(|| {
        assert_eq!(view.range(&queue).expect("list the queue").count, 0);
        assert_eq!(view.range(&RangeRequest { revision, ..queue }).expect("list it").count, 0);
        assert_eq!(view.leases().count(), 0);
        view.hash_kv(0).expect("compute the hash");
        Exporter::measure(view.clone()).expect("measure a backup");
    })
}
