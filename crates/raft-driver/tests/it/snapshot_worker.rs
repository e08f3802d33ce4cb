//! Tests of the snapshot worker.

use std::sync::Arc;

use balsa_raft_core::{Event, Membership, NodeId, SnapshotMeta};
use balsa_raft_driver::queues::{ApplyItem, Output, PreparedSnapshot, SnapshotInbox};
use balsa_raft_driver::snapshot_worker::SnapshotWorker;
use balsa_raft_storage::{RawStateMachine, SnapshotStore};
use balsa_testkit::journal::Journal;

use crate::support::disks::{Disks, take_snapshot};
use crate::support::entry;

fn open() -> (Journal, Arc<dyn SnapshotStore>) {
    let bootstrap = SnapshotMeta::bootstrap(Membership::from_voters([NodeId(1)]));
    let stores = Disks::new(1, bootstrap).open();
    (*stores.machine, stores.snapshots)
}

fn apply(machine: &mut Journal, first: u64, last: u64) {
    let entries: Vec<_> = (first..=last).map(|index| entry(1, index, "text")).collect();
    machine.apply(&entries, &|_| true, &mut Vec::new()).expect("apply entries");
}

/// Lets a worker write the prepared snapshot.
fn write(job: PreparedSnapshot, store: &Arc<dyn SnapshotStore>) -> Output<()> {
    let mut worker = SnapshotWorker::new(Arc::clone(store));
    let mut inbox = SnapshotInbox::default();
    assert!(!worker.has_work(&inbox));
    inbox.prepared.push_back(job);
    assert!(worker.has_work(&inbox));
    let mut out = Output::new();
    worker.run(&mut inbox, &mut out);
    assert!(!worker.has_work(&inbox));
    out
}

#[test]
fn a_snapshot_is_written_and_announced_to_the_apply_worker() {
    let (mut machine, store) = open();
    apply(&mut machine, 1, 20);
    let job = machine.prepare_snapshot().expect("prepare snapshot");
    let out = write(PreparedSnapshot(job), &store);
    let meta = machine.applied();
    assert_eq!(out.apply, [ApplyItem::SnapshotWritten(meta.clone().into())]);
    assert_eq!(store.newest(), Some(meta));
}

#[test]
fn a_snapshot_older_than_the_newest_one_does_not_replace_it() {
    let (mut machine, store) = open();
    apply(&mut machine, 1, 5);
    let older = machine.prepare_snapshot().expect("prepare snapshot");
    apply(&mut machine, 6, 20);
    let newest = take_snapshot(&mut machine, store.as_ref());
    let out = write(PreparedSnapshot(older), &store);
    assert_eq!(out.completions, [Event::SnapshotFailed]);
    assert_eq!(store.newest(), Some(newest));
}
