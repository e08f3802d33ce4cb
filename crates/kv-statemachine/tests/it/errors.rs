//! Each error, with etcd's message.

use allocation_counter::measure;
use balsa_kv_statemachine::auth::needs_of_txn;
use balsa_kv_statemachine::{
    CompactRequest, Compare, CompareOperand, CompareResult, DeleteRangeRequest, KeyRange, KvError,
    LeaseId, MAX_TXN_DEPTH, MemberAttributes, Operation, PutRequest, RangeRequest, ReadError,
    RequestOp, Revision, SortOrder, SortTarget, TxnRequest, check_delete_range, check_put,
    check_range, check_txn,
};
use balsa_raft_core::{EntryKind, Membership, NodeId};
use balsa_raft_storage::{Keyspace, Mutation, StateStore};
use bytes::Bytes;

use crate::support::{Node, membership};

fn put(key: &'static str) -> RequestOp {
    RequestOp::Put(PutRequest::new(key, "v"))
}

fn delete(range: KeyRange) -> RequestOp {
    RequestOp::DeleteRange(DeleteRangeRequest { range, prev_kv: false })
}

fn then(success: Vec<RequestOp>) -> TxnRequest {
    TxnRequest { success, ..TxnRequest::default() }
}

fn nested(success: Vec<RequestOp>, failure: Vec<RequestOp>) -> RequestOp {
    RequestOp::Txn(TxnRequest { compare: Vec::new(), success, failure })
}

#[test]
fn empty_keys_are_rejected() {
    let empty = KeyRange::from_key("");
    let range = RangeRequest::new(empty.clone());
    assert_eq!(check_range(&range), Err(KvError::EmptyKey));
    assert_eq!(check_put(&PutRequest::new("", "v")), Err(KvError::EmptyKey));
    let request = DeleteRangeRequest { range: empty.clone(), prev_kv: false };
    assert_eq!(check_delete_range(&request), Err(KvError::EmptyKey));
    for op in [RequestOp::Range(range), put(""), delete(empty.clone())] {
        assert_eq!(check_txn(&then(vec![op.clone()]), 128), Err(KvError::EmptyKey));
        let failure = TxnRequest { failure: vec![nested(vec![op], vec![])], ..then(vec![]) };
        assert_eq!(check_txn(&failure, 128), Err(KvError::EmptyKey));
    }
    let compare =
        Compare { range: empty, result: CompareResult::Equal, operand: CompareOperand::Version(0) };
    let request = TxnRequest { compare: vec![compare], ..TxnRequest::default() };
    assert_eq!(check_txn(&request, 128), Err(KvError::EmptyKey));
    assert_eq!(KvError::EmptyKey.to_string(), "key is not provided");
}

#[test]
fn an_ignored_value_or_lease_must_not_be_given() {
    let request = PutRequest { ignore_value: true, ..PutRequest::new("k", "v") };
    assert_eq!(check_put(&request), Err(KvError::ValueProvided));
    let request = PutRequest { ignore_lease: true, lease: LeaseId(1), ..PutRequest::new("k", "v") };
    assert_eq!(check_put(&request), Err(KvError::LeaseProvided));
}

#[test]
fn an_ignored_value_or_lease_must_exist() {
    let mut node = Node::new();
    for request in [
        PutRequest { ignore_value: true, ..PutRequest::new("k", "") },
        PutRequest { ignore_lease: true, ..PutRequest::new("k", "v") },
    ] {
        let outcome = node.run(Operation::Put(request.clone())).outcome;
        assert_eq!(outcome, Err(KvError::KeyNotFound));
        let txn = then(vec![put("other"), RequestOp::Put(request)]);
        let outcome = node.run(Operation::Txn(txn)).outcome;
        assert_eq!(outcome, Err(KvError::KeyNotFound));
    }
    assert_eq!(node.view().revision(), 1, "a rejected transaction changes nothing");
}

#[test]
fn unknown_leases_are_rejected() {
    let mut node = Node::new();
    let request = PutRequest { lease: LeaseId(5), ..PutRequest::new("k", "v") };
    let outcome = node.run(Operation::Put(request.clone())).outcome;
    assert_eq!(outcome, Err(KvError::LeaseNotFound));
    let outcome = node.run(Operation::Txn(then(vec![put("a"), RequestOp::Put(request)]))).outcome;
    assert_eq!(outcome, Err(KvError::LeaseNotFound));
    assert_eq!(node.view().key_count(), 0);
}

/// The longest list of a transaction counts. Its length is subtracted from the limit for nested
/// transactions.
#[test]
fn operations_are_counted_as_etcd_counts_them() {
    let puts = |count: usize| -> Vec<RequestOp> {
        (0..count).map(|n| RequestOp::Put(PutRequest::new(format!("{n}"), "v"))).collect()
    };
    assert_eq!(check_txn(&then(puts(128)), 128), Ok(()));
    assert_eq!(check_txn(&then(puts(129)), 128), Err(KvError::TooManyOps));
    let failure = TxnRequest { failure: puts(129), ..TxnRequest::default() };
    assert_eq!(check_txn(&failure, 128), Err(KvError::TooManyOps));
    let both = TxnRequest { success: puts(128), failure: puts(128), compare: Vec::new() };
    assert_eq!(check_txn(&both, 128), Ok(()));
    let inner = |count| then(vec![nested(puts(count), vec![])]);
    assert_eq!(check_txn(&inner(127), 128), Ok(()));
    assert_eq!(check_txn(&inner(128), 128), Err(KvError::TooManyOps));
}

#[test]
fn nesting_is_bounded() {
    let deep = |depth: u32| (1..depth).fold(then(vec![]), |txn, _| then(vec![RequestOp::Txn(txn)]));
    assert_eq!(check_txn(&deep(MAX_TXN_DEPTH), 128), Ok(()));
    assert_eq!(check_txn(&deep(MAX_TXN_DEPTH + 1), 128), Err(KvError::TooManyOps));
    // A transaction of the maximum depth can be decoded from the log.
    let mut node = Node::new();
    assert!(node.run(Operation::Txn(deep(MAX_TXN_DEPTH))).outcome.is_ok());
}

#[test]
fn nesting_does_not_multiply_the_cost_of_checking_a_transaction() {
    let step = |number: u32| {
        let key = number.to_string();
        if number.is_multiple_of(2) {
            RequestOp::Put(PutRequest::new(key, ""))
        } else {
            delete(KeyRange::single(key))
        }
    };
    let allocated_bytes = |depth: u32| {
        let innermost = then((0..1000).map(step).collect());
        let txn = (1..depth).fold(innermost, |txn, _| then(vec![RequestOp::Txn(txn)]));
        let validation = measure(|| assert_eq!(check_txn(&txn, u64::MAX), Ok(())));
        let needs = measure(|| assert_eq!(needs_of_txn(&txn).len(), 1000));
        (validation.bytes_total, needs.bytes_total)
    };
    assert_eq!(allocated_bytes(MAX_TXN_DEPTH), allocated_bytes(1));
}

#[test]
fn keys_written_twice_are_rejected() {
    let rejected = [
        vec![put("k"), put("k")],
        vec![put("k"), delete(KeyRange::single("k"))],
        vec![delete(KeyRange::between("a", "z")), put("k")],
        vec![put("k"), nested(vec![put("k")], vec![])],
        vec![put("k"), nested(vec![], vec![put("k")])],
        vec![nested(vec![put("k")], vec![]), nested(vec![], vec![put("k")])],
        vec![delete(KeyRange::single("k")), nested(vec![put("k")], vec![])],
        vec![nested(vec![delete(KeyRange::prefix("k"))], vec![]), put("k1")],
        vec![nested(vec![delete(KeyRange::single("k"))], vec![]), nested(vec![put("k")], vec![])],
    ];
    for ops in rejected {
        assert_eq!(check_txn(&then(ops.clone()), 128), Err(KvError::DuplicateKey), "{ops:?}");
        // If the request is not checked before the proposal, every replica rejects it with the same
        // error.
        let outcome = Node::new().run(Operation::Txn(then(ops))).outcome;
        assert_eq!(outcome, Err(KvError::DuplicateKey));
    }
    let fine = [
        vec![put("k"), put("k1")],
        vec![delete(KeyRange::prefix("k")), delete(KeyRange::single("k"))],
        vec![put("k"), delete(KeyRange::between("a", "k"))],
        vec![nested(vec![put("k")], vec![put("k")])],
        vec![nested(vec![put("k")], vec![delete(KeyRange::single("k"))])],
        // etcd allows these.
        vec![put("k"), delete(KeyRange::from_key("a"))],
        vec![nested(vec![put("k")], vec![]), nested(vec![delete(KeyRange::single("k"))], vec![])],
    ];
    for ops in fine {
        assert_eq!(check_txn(&then(ops.clone()), 128), Ok(()), "{ops:?}");
    }
    let either = TxnRequest { success: vec![put("k")], failure: vec![put("k")], ..then(vec![]) };
    assert_eq!(check_txn(&either, 128), Ok(()));
}

#[test]
fn unknown_enum_numbers_are_rejected() {
    assert_eq!(SortOrder::from_number(3), None);
    assert_eq!(SortTarget::from_number(5), None);
    assert_eq!(SortTarget::from_number(-1), None);
    assert_eq!(CompareResult::from_number(4), None);
    assert_eq!(SortOrder::from_number(2), Some(SortOrder::Descend));
    assert_eq!(SortTarget::from_number(4), Some(SortTarget::Value));
    assert_eq!(CompareResult::from_number(3), Some(CompareResult::NotEqual));
}

#[test]
fn attributes_are_for_members_only() {
    let mut node = Node::new();
    let set = |member| Operation::SetMemberAttributes {
        member: NodeId(member),
        attributes: MemberAttributes {
            name: format!("node {member}"),
            client_urls: vec!["http://127.0.0.1:2379".to_owned()],
        },
    };
    assert_eq!(node.run(set(4)).outcome, Err(KvError::MemberNotFound));
    assert!(node.run(set(2)).outcome.is_ok());
    assert!(node.run(set(3)).outcome.is_ok());
    assert_eq!(node.view().revision(), 1);
    let names = |node: &Node| -> Vec<_> {
        let found = node.view().member_attributes().unwrap();
        found.into_iter().map(|(id, attributes)| (id.0, attributes.name)).collect()
    };
    assert_eq!(names(&node), [(2, "node 2".to_owned()), (3, "node 3".to_owned())]);
    // The attributes of a removed member are deleted.
    let mut smaller = membership();
    smaller.members.remove(&NodeId(2));
    smaller.voters.remove(&NodeId(2));
    smaller.removed.insert(NodeId(2));
    let entry = node.entry_of(EntryKind::MEMBERSHIP, Membership::FORMAT, smaller.encode());
    node.apply(&[entry]).unwrap();
    assert_eq!(node.machine.reader().view().applied(), node.view().applied());
    assert_eq!(names(&node), [(3, "node 3".to_owned())]);
    assert_eq!(names(&node.restart().unwrap()), [(3, "node 3".to_owned())]);
}

#[test]
fn entries_of_a_newer_version_stop_the_node() {
    let mut node = Node::new();
    let entry = node.entry_of(EntryKind::COMMAND, 200, Bytes::new());
    let error = node.apply(&[entry]).unwrap_err().to_string();
    assert!(error.contains("1@1") && error.contains("format 200"), "{error}");
    assert!(error.contains("upgrade this node"), "{error}");
    let mut node = Node::new();
    let entry = node.entry_of(EntryKind(9), 1, Bytes::new());
    let error = node.apply(&[entry]).unwrap_err().to_string();
    assert!(error.contains("upgrade this node"), "{error}");
}

#[test]
fn a_state_in_another_format_is_rejected() {
    for format in [0, balsa_kv_statemachine::FORMAT_VERSION + 1] {
        let node = Node::new();
        let other = Bytes::copy_from_slice(&format.to_be_bytes());
        let row = Mutation::Put(Keyspace(0), Bytes::from_static(b"version"), other);
        node.store.commit(vec![row]).unwrap();
        let error = node.restart().err().expect("open must fail").to_string();
        assert!(error.contains(&format!("format {format}")), "{error}");
        assert!(error.contains("run the version that wrote it"), "{error}");
    }
}

#[test]
fn the_error_for_a_corrupt_row_names_its_keyspace() {
    let mut node = Node::new();
    node.run(Operation::Put(PutRequest::new("k", "v")));
    let row = Mutation::Put(Keyspace(1), Bytes::from_static(b"k"), Bytes::from_static(b"\x80"));
    node.store.commit(vec![row]).unwrap();
    let node = node.restart().unwrap();
    let error = node.view().range(&RangeRequest::new(KeyRange::single("k"))).unwrap_err();
    let error = error.to_string();
    assert!(error.contains("latest") && error.contains("corrupt"), "{error}");
}

#[test]
fn a_transaction_that_writes_is_not_read_only() {
    let view = Node::new().view();
    let error = view.txn(&then(vec![put("k")])).unwrap_err();
    assert!(matches!(error, ReadError::NotReadOnly), "{error}");
    let hidden = TxnRequest { failure: vec![nested(vec![], vec![put("k")])], ..then(vec![]) };
    assert!(matches!(view.txn(&hidden), Err(ReadError::NotReadOnly)));
}

/// Members compare their hashes to find lost data.
#[test]
fn a_lost_or_altered_version_changes_the_hash() {
    const LATEST: Keyspace = Keyspace(1);
    const CHANGES: Keyspace = Keyspace(2);
    let hash_after = |damage: &dyn Fn(&Node) -> Vec<Mutation>| {
        let mut node = Node::new();
        node.run_all(["a", "b"].map(|key| Operation::Put(PutRequest::new(key, "v"))));
        node.store.commit(damage(&node)).unwrap();
        node.restart().unwrap().view().hash_kv(0).expect("compute hash").hash
    };
    let whole = hash_after(&|_| Vec::new());

    for (space, name) in [(LATEST, "latest"), (CHANGES, "changes")] {
        let last_row = |node: &Node| node.rows().into_iter().rfind(|row| row.0 == name).unwrap();
        let lost = hash_after(&|node| vec![Mutation::Delete(space, last_row(node).1)]);
        assert_ne!(lost, whole, "a row of {name} is lost");

        let altered = hash_after(&|node| {
            let (_, key, row) = last_row(node);
            vec![Mutation::Put(space, key, [&row[..], b"!"].concat().into())]
        });
        assert_ne!(altered, whole, "a value in {name} is altered");
    }
}

/// As in etcd, a negative revision includes no versions. History before it may be compacted.
#[test]
fn a_hash_at_a_negative_revision_reads_no_history() {
    let mut node = Node::new();
    node.run_all((0..2).map(|_| Operation::Put(PutRequest::new("a", "1"))));
    node.run(Operation::Compact(CompactRequest { revision: Revision(3) }));
    node.finish_compaction();
    node.run_all((0..70).map(|_| Operation::Put(PutRequest::new("a", "1"))));
    let hash = node.view().hash_kv(-1).expect("compute hash");
    assert_eq!((hash.hash, hash.hash_revision), (crc32c::crc32c(b"key"), Revision(-1)));
}
