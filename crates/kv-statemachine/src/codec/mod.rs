//! Encodes and decodes the commands in the Raft log.
//!
//! A command is a protobuf message of the `balsa.kv.v1` package, in an entry of format [`FORMAT`].
//! Commands embed etcd's own request messages, which [`requests`] decodes for both the log and the
//! API. No other module in this crate uses generated types.
//!
//! The log may contain commands that a newer release has written. If a payload has a format or a
//! field that this release does not know, the node stops, because its state would otherwise diverge
//! from the other replicas. A payload that is not valid protobuf is different: it fails in the same
//! way on every replica, so the command just gets an error as its reply.

pub mod auth;
pub(crate) mod backup;
pub mod requests;
pub mod standby;

use balsa_kv_types::codec::{delete_range_message, put_message, txn_message};
use balsa_proto::balsa::kv::v1 as wire;
use balsa_proto::etcdserverpb as etcd;
use balsa_raft_core::{Entry, Index, NodeId, Term};
use balsa_raft_storage::StorageError;
use bytes::Bytes;
use prost::Message;

use crate::mvcc::rows::Version;
use crate::types::alarm::{Alarm, AlarmAction, AlarmKind, AlarmRequest, AlarmSource};
use crate::types::auth::Caller;
use crate::types::error::KvError;
use crate::types::ids::{LeaseId, Revision};
use crate::types::request::{
    CompactRequest, LeaseTimeEvent, LeaseTimeRequest, MemberAttributes, Operation,
};

/// The format of the payloads that [`encode`] returns, for [`Entry::format`].
pub const FORMAT: u8 = 1;

/// How many bytes a key and its version add to an encoded `RangeResponse` of etcd. The size is
/// computed without reading the key's value.
pub(crate) fn listed_bytes(key: &Bytes, version: &Version) -> u64 {
    // A field consists of a tag, a length and the content. All tags here fit in one byte.
    let field_bytes = |length: usize| 1 + prost::length_delimiter_len(length) + length;

    let without_value = balsa_proto::mvccpb::KeyValue {
        key: key.clone(),
        create_revision: version.create,
        mod_revision: version.written.main,
        version: version.version,
        value: Bytes::new(),
        lease: version.lease.0,
    };

    let value_bytes = match version.value_bytes() {
        0 => 0,
        length => field_bytes(length),
    };
    field_bytes(without_value.encoded_len() + value_bytes) as u64
}

/// Encodes an operation as the payload of a log entry, on behalf of an anonymous caller.
pub fn encode(operation: &Operation) -> Bytes {
    encode_as(&Caller::Anonymous, operation)
}

/// Encodes an operation as the payload of a log entry, on behalf of `caller`.
pub fn encode_as(caller: &Caller, operation: &Operation) -> Bytes {
    let operation = Some(operation_message(operation));
    let caller = auth::caller_message(caller);
    wire::Command { operation, caller }.encode_to_vec().into()
}

/// Decodes the command in an entry.
///
/// A payload that is not valid protobuf yields `Ok(Err(_))`. Every node gets that same error, and
/// uses it as the reply to the command.
///
/// # Errors
///
/// If the format, the operation or part of the operation is unknown. The node must be upgraded.
pub fn decode(entry: &Entry) -> Result<Result<(Caller, Operation), KvError>, StorageError> {
    if entry.format != FORMAT {
        return Err(unknown(entry, &format!("command format {} is", entry.format)));
    }

    decode_payload(&entry.payload).map_err(|what| unknown(entry, what))
}

/// Like [`decode`], for a payload in [`FORMAT`]. The outer error names the part of the command that
/// this release does not know.
pub(crate) fn decode_payload(
    payload: &Bytes,
) -> Result<Result<(Caller, Operation), KvError>, &'static str> {
    let Ok(command) = wire::Command::decode(payload.clone()) else {
        return Ok(Err(KvError::BadCommand));
    };

    // The decoder silently skips unknown fields, so detect them by comparing the lengths.
    if command.operation.is_some() && command.encoded_len() != payload.len() {
        return Err("a field of its operation is");
    }

    match command.operation {
        None => Err("its operation is"),
        // This release never proposes a command that it cannot decode, so a failure means that a
        // newer release wrote the command.
        Some(operation) => read_operation(operation)
            .map(|operation| Ok((auth::read_caller(command.caller), operation)))
            .map_err(|_| "a part of its operation is"),
    }
}

/// Whether an entry's command is a put, a delete or a transaction.
///
/// Unlike [`decode`], this takes constant time. It reads only the payload's first byte, which is
/// the protobuf tag of the operation.
pub(crate) fn is_about_keys(entry: &Entry) -> bool {
    entry.format == FORMAT && matches!(entry.payload.first().map(|tag| tag >> 3), Some(2..=4))
}

/// The error for an entry written by a newer version.
pub(crate) fn unknown(entry: &Entry, what: &str) -> StorageError {
    StorageError::Rejected {
        directory: format!("log entry {}", entry.position()),
        why: format!(
            "{what} not known to this version, and other members may have applied the entry: \
             upgrade this node. If no version can apply the entry, export the data up to index {} \
             (https://github.com/balsa-kv/balsa/blob/main/docs/operations/lost-quorum.md#an-entry-that-no-member-can-apply)",
            entry.index.prev()
        ),
    }
}

/// Converts an operation to its protobuf message. Equal operations must produce equal messages, in
/// every release.
fn operation_message(operation: &Operation) -> wire::command::Operation {
    use wire::command::Operation as Wire;
    match operation {
        Operation::Put(request) => Wire::Put(put_message(request)),
        Operation::DeleteRange(request) => Wire::DeleteRange(delete_range_message(request)),
        Operation::Txn(request) => Wire::Txn(txn_message(request)),
        Operation::Compact(request) => {
            Wire::Compact(etcd::CompactionRequest { revision: request.revision.0, physical: false })
        }
        Operation::BumpRevision { to } => Wire::BumpRevision(*to),
        Operation::SetMemberAttributes { member, attributes } => {
            Wire::SetMemberAttributes(wire::SetMemberAttributesRequest {
                member: member.0,
                name: attributes.name.clone(),
                client_urls: attributes.client_urls.clone(),
            })
        }
        Operation::Alarm(request) => Wire::Alarm(alarm_message(request)),
        Operation::GrantLease(request) => Wire::GrantLease(etcd::LeaseGrantRequest {
            id: request.lease.0,
            ttl: request.ttl_seconds,
        }),
        Operation::RevokeLease { lease } => {
            Wire::RevokeLease(etcd::LeaseRevokeRequest { id: lease.0 })
        }
        Operation::RenewLease { lease, granted_at } => {
            Wire::RenewLease(wire::RenewLeaseRequest { lease: lease.0, granted: granted_at.0 })
        }
        Operation::LeaseTime(request) => Wire::LeaseTime(lease_time_message(request)),
        Operation::Auth(change) => Wire::Auth(auth::change_message(change)),
        Operation::Login { token_hash } => Wire::Login(token_hash.clone()),
        Operation::Standby(command) => Wire::Standby(standby::command_message(command)),
    }
}

fn alarm_message(request: &AlarmRequest) -> wire::AlarmRequest {
    wire::AlarmRequest {
        clear: request.action == AlarmAction::Clear,
        kind: request.alarm.kind.0,
        member: request.alarm.member.0,
        by_operator: request.source == AlarmSource::Operator,
    }
}

fn lease_time_message(request: &LeaseTimeRequest) -> wire::LeaseTimeRequest {
    use wire::lease_time_request::{Event, Expired};
    let event = match request.event {
        LeaseTimeEvent::Expired { lease, renewed_at } => {
            Event::Expired(Expired { lease: lease.0, renewed: renewed_at.0 })
        }
        LeaseTimeEvent::Ticked { ticks } => Event::Ticks(ticks),
    };
    wire::LeaseTimeRequest { term: request.term.0, event: Some(event) }
}

fn read_operation(operation: wire::command::Operation) -> Result<Operation, KvError> {
    use wire::command::Operation as Wire;
    Ok(match operation {
        Wire::Put(request) => Operation::Put(requests::put(request)),
        Wire::DeleteRange(request) => Operation::DeleteRange(requests::delete_range(request)),
        Wire::Txn(request) => Operation::Txn(requests::logged_txn(request)?),
        Wire::Compact(request) => {
            Operation::Compact(CompactRequest { revision: Revision(request.revision) })
        }
        Wire::BumpRevision(to) => Operation::BumpRevision { to },
        Wire::SetMemberAttributes(request) => Operation::SetMemberAttributes {
            member: NodeId(request.member),
            attributes: MemberAttributes { name: request.name, client_urls: request.client_urls },
        },
        Wire::Alarm(request) => Operation::Alarm(read_alarm(&request)),
        Wire::GrantLease(request) => Operation::GrantLease(requests::grant_lease(&request)),
        Wire::RevokeLease(request) => Operation::RevokeLease { lease: LeaseId(request.id) },
        Wire::RenewLease(request) => Operation::RenewLease {
            lease: LeaseId(request.lease),
            granted_at: Index(request.granted),
        },
        Wire::LeaseTime(request) => Operation::LeaseTime(read_lease_time(request)?),
        Wire::Auth(change) => Operation::Auth(auth::read_change(change)?),
        Wire::Login(token_hash) => Operation::Login { token_hash },
        Wire::Standby(command) => {
            Operation::Standby(Box::new(standby::read_command(command).ok_or(KvError::BadCommand)?))
        }
    })
}

fn read_lease_time(request: wire::LeaseTimeRequest) -> Result<LeaseTimeRequest, KvError> {
    use wire::lease_time_request::Event;
    let event = match request.event.ok_or(KvError::BadCommand)? {
        Event::Expired(expired) => LeaseTimeEvent::Expired {
            lease: LeaseId(expired.lease),
            renewed_at: Index(expired.renewed),
        },
        Event::Ticks(ticks) => LeaseTimeEvent::Ticked { ticks },
    };
    Ok(LeaseTimeRequest { term: Term(request.term), event })
}

fn read_alarm(request: &wire::AlarmRequest) -> AlarmRequest {
    AlarmRequest {
        action: if request.clear { AlarmAction::Clear } else { AlarmAction::Raise },
        alarm: Alarm { kind: AlarmKind(request.kind), member: NodeId(request.member) },
        source: if request.by_operator { AlarmSource::Operator } else { AlarmSource::Member },
    }
}
