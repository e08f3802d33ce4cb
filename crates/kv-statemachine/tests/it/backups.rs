//! A store restored from a backup behaves like the original.

use std::io::Cursor;

use balsa_kv_statemachine::backup::{Exporter, import};
use balsa_kv_statemachine::{HashKv, HashPart, KvView, Operation, PutRequest};
use balsa_raft_core::Random;

use crate::support::{Node, membership, random};

pub(crate) fn export(view: &KvView) -> Vec<u8> {
    let export = Exporter::measure(view.clone()).unwrap();
    let mut file = Vec::new();
    export.write(&mut file).unwrap();
    assert_eq!(file.len() as u64, export.size_bytes());
    file
}

pub(crate) fn restored(file: &[u8], revision_bump: u64) -> Node {
    let mut node = Node::new();
    let imported = import(Cursor::new(file), node.store.clone(), membership(), revision_bump);
    let imported = imported.expect("the backup is valid");
    node.machine = imported.machine;
    assert_eq!(imported.state_hash, node.view().state_hash().unwrap());
    node.restart().expect("open store")
}

fn hash_in_parts(view: &KvView, revision: i64, parts: u8) -> Option<HashKv> {
    let hashes = (0..parts).map(|part| view.hash_part(revision, part, parts).ok());
    let hashes: Vec<HashPart> = hashes.collect::<Option<_>>()?;
    hashes.into_iter().reduce(HashPart::join).map(HashPart::finish)
}

/// Avoids alarms, which are not backed up, and commands that refer to log indexes.
fn operation(rng: &mut Random, revision: i64) -> Operation {
    match random::operation(rng, revision) {
        Operation::Alarm(_) | Operation::RenewLease { .. } | Operation::LeaseTime(_) => {
            Operation::Put(random::put(rng))
        }
        Operation::Compact(_) if !rng.one_in(5) => Operation::Put(random::put(rng)),
        operation => operation,
    }
}

#[test]
fn a_restored_store_behaves_like_the_original() {
    compare_with_restored_stores(12);
}

#[test]
#[ignore = "more seeds; run by `make test-long`"]
fn a_restored_store_behaves_like_the_original_long() {
    compare_with_restored_stores(300);
}

fn compare_with_restored_stores(seeds: u64) {
    for seed in 0..seeds {
        let mut rng = Random::new(seed);
        let mut original = Node::new();
        // This often leaves the removal of compacted history unfinished.
        original.machine.set_removal_pace(1);
        let mut copy = restored(&export(&original.view()), 0);
        for step in 0..200 {
            let at = format!("seed {seed} step {step}");
            let operation = operation(&mut rng, original.view().revision());
            assert_eq!(copy.run(operation.clone()), original.run(operation), "{at}");
            if rng.one_in(20) {
                let source = if rng.one_in(2) { &original } else { &copy };
                copy = restored(&export(&source.view()), 0);
                copy.assert_sizes_match_rows(&at);
            }
            let request = random::range(&mut rng, original.view().revision());
            let [found, expected] = [&copy, &original].map(|node| {
                let view = node.view();
                let leases = view.leases().map(Result::unwrap);
                let leases = leases.map(|lease| {
                    (
                        lease.id,
                        lease.ttl(),
                        view.lease_keys(lease.id).map(Result::unwrap).collect::<Vec<_>>(),
                    )
                });
                let hash = view.hash_kv(request.revision.0).ok();
                assert_eq!(
                    hash_in_parts(&view, request.revision.0, 1 + step as u8 % 5),
                    hash,
                    "{at}"
                );
                (view.range(&request).ok(), hash, leases.collect::<Vec<_>>())
            });
            assert_eq!(found, expected, "{at}: {request:?}");
        }
    }
}

#[test]
fn a_bumped_store_has_only_the_latest_versions() {
    let mut rng = Random::new(1);
    let mut original = Node::new();
    original.run_all((0..200).map(|_| Operation::Put(random::put(&mut rng))));
    let before = original.view();
    let copy = restored(&export(&original.view()), 1000);
    let bumped = before.revision() + 1000;
    assert_eq!((copy.view().revision(), copy.view().compact_revision()), (bumped, bumped));
    assert_eq!(copy.view().key_count(), before.key_count());
    let versions = copy.rows().into_iter().filter(|(space, ..)| *space == "changes");
    assert_eq!(versions.count() as u64, before.key_count());
    assert_eq!(restored(&export(&copy.view()), 0).view().revision(), bumped);
}

#[test]
fn measuring_reads_one_row_for_each_change() {
    let mut node = Node::new();
    let put = |number: usize| PutRequest::new(format!("k{}", number % 10), vec![b'v'; number]);
    node.run_all((0..500).map(put).map(Operation::Put));

    let before = node.store.reads();
    Exporter::measure(node.view()).unwrap();
    let rows = node.store.reads() - before;
    assert!(rows < 510, "{rows} rows");
}

#[test]
fn measuring_can_be_cancelled() {
    let mut node = Node::new();
    let mut rng = Random::new(1);
    node.run_all((0..10).map(|_| Operation::Put(random::put(&mut rng))));
    assert!(Exporter::measure(node.view().cancellable(|| true)).is_err());
}
