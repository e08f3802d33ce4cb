//! The encoding of commands in the log.

use balsa_kv_statemachine::auth::{AuthChange, Caller};
use balsa_kv_statemachine::codec::{FORMAT, decode, encode, encode_as, requests};
use balsa_kv_statemachine::standby::{
    ArchivePosition, Cutover, KeyChange, Replay, RevisionChanges, StandbyCommand, Verification,
};
use balsa_kv_statemachine::{
    CompactRequest, Compare, CompareOperand, CompareResult, DeleteRangeRequest, GrantLeaseRequest,
    KeyRange, KvError, LeaseId, LeaseTimeEvent, LeaseTimeRequest, MemberAttributes, Operation,
    PutRequest, RangeRequest, RequestOp, Revision, TxnRequest,
};
use balsa_proto::balsa::kv::v1 as wire;
use balsa_proto::etcdserverpb as etcd;
use balsa_raft_core::{Entry, EntryKind, Index, NodeId, Random, Term};
use bytes::Bytes;
use prost::Message as _;

use crate::support::random;

fn entry(format: u8, payload: Bytes) -> Entry {
    let term = Term(3);
    let index = Index(7);
    let kind = EntryKind::COMMAND;
    Entry { term, index, kind, format, payload, request: None }
}

#[test]
fn commands_round_trip() {
    let mut commands = vec![
        Operation::Compact(CompactRequest { revision: Revision(-3) }),
        Operation::BumpRevision { to: 0 },
        Operation::SetMemberAttributes {
            member: NodeId(u64::MAX),
            attributes: MemberAttributes {
                name: "a".to_owned(),
                client_urls: vec!["http://a:2379".to_owned(), String::new()],
            },
        },
        Operation::Put(PutRequest::default()),
    ];
    commands.extend(standby_commands().map(|command| Operation::Standby(Box::new(command))));
    let mut rng = Random::new(1);
    for _ in 0..500 {
        commands.push(random::operation(&mut rng, 10));
        commands.push(Operation::Auth(random::auth_change(&mut rng)));
    }
    for command in commands {
        let caller = random::caller(&mut rng, 10);
        let decoded = decode(&entry(FORMAT, encode_as(&caller, &command)));
        assert_eq!(decoded.expect("decode entry"), Ok((caller, command)));
    }
}

#[test]
fn unknown_formats_and_operations_stop_the_node() {
    let put = encode(&Operation::Put(PutRequest::new("a", "b")));
    let error = decode(&entry(3, put)).unwrap_err().to_string();
    assert!(error.contains("7@3") && error.contains("format 3"), "{error}");
    assert!(error.contains("upgrade this node"), "{error}");
    // Field 99, which is not an operation.
    let error = decode(&entry(FORMAT, Bytes::from_static(&[0x9a, 6, 0]))).unwrap_err().to_string();
    assert!(error.contains("operation") && error.contains("upgrade this node"), "{error}");
    // An empty transaction step: a newer version may have put a field there.
    let success = vec![etcd::RequestOp { request: None }];
    let txn = etcd::TxnRequest { success, ..Default::default() };
    let operation = Some(wire::command::Operation::Txn(txn));
    let command = wire::Command { operation, caller: None };
    let error = decode(&entry(FORMAT, command.encode_to_vec().into())).unwrap_err().to_string();
    assert!(error.contains("a part") && error.contains("upgrade this node"), "{error}");
}

/// A put of the key "k" with field 1000, which no version defines yet.
const NEWER_PUT: &[u8] = b"\x0a\x01k\xc0\x3e\x07";

/// Only known fields get from a client into the log.
#[test]
fn a_field_that_is_unknown_here_never_enters_the_log() {
    let put = etcd::PutRequest::decode(NEWER_PUT).expect("unknown fields are skipped");
    let operation = Operation::Put(requests::put(put));
    assert_eq!(operation, Operation::Put(PutRequest::new("k", "")));
    let payload = encode(&operation);
    assert_eq!(payload, &b"\x12\x03\x0a\x01k"[..]);

    // The same put as the only step of a transaction.
    let txn = [&b"\x12\x08\x12\x06"[..], NEWER_PUT].concat();
    let txn = etcd::TxnRequest::decode(&txn[..]).expect("unknown fields are skipped");
    let txn = requests::client_txn(txn, 1).expect("decode transaction");
    let payload = encode(&Operation::Txn(txn));
    assert_eq!(payload, &b"\x22\x07\x12\x05\x12\x03\x0a\x01k"[..]);
}

/// A newer version wrote the entry, and replicas of that version apply it.
#[test]
fn unknown_parts_of_known_operations_stop_the_node() {
    let rejected = |payload: Vec<u8>| {
        let error = decode(&entry(FORMAT, payload.into())).unwrap_err().to_string();
        assert!(error.contains("of its operation is not known"), "{error}");
        assert!(error.contains("upgrade this node"), "{error}");
    };
    rejected([&b"\x12\x06"[..], NEWER_PUT].concat());
    let compare = |target, result| etcd::TxnRequest {
        compare: vec![etcd::Compare { target, result, ..Default::default() }],
        ..Default::default()
    };
    let range = etcd::RangeRequest { sort_order: 3, ..Default::default() };
    let range = Some(etcd::request_op::Request::RequestRange(range));
    let success = vec![etcd::RequestOp { request: range }];
    let range = etcd::TxnRequest { success, ..Default::default() };
    for txn in [compare(5, 0), compare(0, 4), range] {
        let operation = Some(wire::command::Operation::Txn(txn));
        rejected(wire::Command { operation, caller: None }.encode_to_vec());
    }
}

#[test]
fn a_malformed_payload_is_an_error_reply() {
    let mut rng = Random::new(2);
    for _ in 0..2000 {
        let good = encode(&random::operation(&mut rng, 10));
        let mut bytes = good.to_vec();
        let at = rng.below(bytes.len() as u64) as usize;
        bytes[at] ^= 1 << rng.below(8);
        bytes.truncate(bytes.len() - rng.below(2) as usize);
        // Any result is fine, as long as decoding does not panic.
        let _response = decode(&entry(FORMAT, bytes.into()));
    }
    let decoded = decode(&entry(FORMAT, Bytes::from_static(b"\xff"))).expect("decode entry");
    assert_eq!(decoded, Err(KvError::BadCommand));
}

/// Existing logs contain these bytes, so they must never change.
#[test]
fn golden_bytes() {
    let put = Operation::Put(PutRequest { prev_kv: true, ..PutRequest::new("k", "v") });
    let hex: String = encode(&put).iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(hex, "12080a016b1201762001");
    assert_eq!(encode(&Operation::BumpRevision { to: 7 }), &b"\x80\x01\x07"[..]);
    let promote = Operation::Standby(Box::new(StandbyCommand::Promote(Revision(7))));
    assert_eq!(encode(&promote), &b"\x8a\x01\x02\x40\x07"[..]);
}

fn standby_commands() -> impl Iterator<Item = StandbyCommand> {
    let revision = Revision(5);
    let lease = LeaseId(-2);
    let leases = vec![GrantLeaseRequest { lease, ttl_seconds: 3 }];
    let change = KeyChange {
        key: "k".into(),
        create_revision: revision,
        version: 4,
        value: "v".into(),
        lease,
    };
    let replay = Replay {
        position: ArchivePosition { source_cluster: 1, generation: 2, segment: 3, time_ms: 4 },
        leases: leases.clone(),
        revisions: vec![RevisionChanges { revision, changes: vec![change] }],
        archive: String::new(),
    };

    [
        StandbyCommand::Replay(replay),
        StandbyCommand::SetLeases(leases.clone()),
        StandbyCommand::Compact(revision),
        StandbyCommand::MarkVerified(Verification { revision, time_ms: 6 }),
        StandbyCommand::MarkDiverged("why".to_owned()),
        StandbyCommand::PrepareCutover(
            Cutover { revision, source_endpoints: vec!["a".into()] },
            leases,
        ),
        StandbyCommand::CancelCutover,
        StandbyCommand::Promote(revision),
        StandbyCommand::ForcePromote { revision_bump: 0 },
    ]
    .into_iter()
}

/// Like [`golden_bytes`], for leases.
#[test]
fn golden_bytes_of_leases() {
    let time = |event| Operation::LeaseTime(LeaseTimeRequest { term: Term(3), event });
    let index = Index(300);
    let commands = [
        (
            Operation::GrantLease(GrantLeaseRequest { lease: LeaseId(7), ttl_seconds: 60 }),
            "4204083c1007",
        ),
        (Operation::RevokeLease { lease: LeaseId(7) }, "4a020807"),
        (Operation::RenewLease { lease: LeaseId(7), granted_at: index }, "5205080710ac02"),
        (
            time(LeaseTimeEvent::Expired { lease: LeaseId(7), renewed_at: index }),
            "5a0908031205080710ac02",
        ),
        (time(LeaseTimeEvent::Ticked { ticks: 2 }), "5a0408031802"),
    ];
    for (command, expected) in commands {
        let hex: String = encode(&command).iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex, expected, "{command:?}");
        let decoded = decode(&entry(FORMAT, encode(&command))).expect("decode command");
        assert_eq!(decoded, Ok((Caller::Anonymous, command)));
    }
}

/// Like [`golden_bytes`], for callers and users.
#[test]
fn golden_bytes_of_callers() {
    let enable = Operation::Auth(AuthChange::SetEnabled(true));
    assert_eq!(encode_as(&Caller::Node, &enable), &b"\x62\x02\x08\x01\x70\x01"[..]);
    let user = Caller::User { name: "u".to_owned(), auth_revision: Some(7) };
    let login = Operation::Login { token_hash: "h".into() };
    assert_eq!(encode_as(&user, &login), &b"\x6a\x01h\x7a\x05\x0a\x01u\x10\x07"[..]);
}

/// Like [`golden_bytes`], for all parts of a transaction.
#[test]
fn golden_bytes_of_a_transaction() {
    let compare = Compare {
        range: KeyRange::between("k", "l"),
        result: CompareResult::NotEqual,
        operand: CompareOperand::Version(0),
    };
    let range = RangeRequest { keys_only: true, ..RangeRequest::new(KeyRange::single("k")) };
    let delete = DeleteRangeRequest { range: KeyRange::single("k"), prev_kv: true };
    let txn = TxnRequest {
        compare: vec![compare],
        success: vec![RequestOp::Range(range), RequestOp::Txn(TxnRequest::default())],
        failure: vec![RequestOp::DeleteRange(delete)],
    };
    let payload = encode(&Operation::Txn(txn));
    let hex: String = payload.iter().map(|byte| format!("{byte:02x}")).collect();
    let compare = "0a0b08031a016b20008204016c";
    let steps = "12070a050a016b4001".to_owned() + "12022200" + "1a071a050a016b1801";
    assert_eq!(hex, "2223".to_owned() + compare + &steps);
}
