//! The rows of etcd's database; see [`backup`](crate::backup) for the layout. The `read_*`
//! functions return `None` for an invalid row.

use balsa_proto::{authpb, mvccpb};
use balsa_raft_core::NodeId;
use bytes::{Buf, BufMut, Bytes};
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint, int64};

use super::auth::{permission_message, read_permission};
use crate::mvcc::rows::{Change, ChangeRow, Value, Version};
use crate::types::alarm::{Alarm, AlarmKind};
use crate::types::auth::{AuthStatus, User};
use crate::types::ids::LeaseId;
use crate::types::limits::MAX_LEASE_TTL_SECONDS;
use crate::types::limits::MAX_REVISION;
use crate::types::permissions::{Access, Permission, Role};
use crate::types::request::GrantLeaseRequest;
use crate::types::response::KeyValue;

/// Encodes the key under which etcd's database stores a change.
pub(crate) fn change(at: Change, is_deletion: bool) -> Bytes {
    let mut key = Vec::with_capacity(17 + usize::from(is_deletion));
    put_change(&mut key, at, is_deletion);
    key.into()
}

/// Like [`change`], but appends the encoded key to `out`.
pub(crate) fn put_change(out: &mut Vec<u8>, at: Change, is_deletion: bool) {
    out.put_i64(at.main);
    out.put_u8(b'_');
    out.put_u64(at.sub.into());
    out.extend(is_deletion.then_some(b't'));
}

/// Decodes a row key of etcd's database. Returns the change's revision and sub-revision, and
/// whether the change is a deletion.
pub(crate) fn read_change(mut key: &[u8]) -> Option<(Change, bool)> {
    let main = key.try_get_i64().ok()?;
    let separator = key.try_get_u8().ok()?;
    let sub = u32::try_from(key.try_get_u64().ok()?).ok().filter(|sub| *sub < u32::MAX)?;
    let is_valid = main >= 0 && separator == b'_' && matches!(key, b"" | b"t");
    is_valid.then_some((Change { main, sub }, key == b"t"))
}

/// Encodes the row that etcd's database stores for a put.
pub(crate) fn key_value(kv: KeyValue) -> Bytes {
    mvccpb::KeyValue::from(kv).encode_to_vec().into()
}

/// Appends the row that [`key_value`] or [`deletion`] would return for a change, whose value must
/// have been loaded. The generated message cannot do this, because it has to own the key and value.
pub(crate) fn put_key_value(out: &mut Vec<u8>, change: &ChangeRow<&[u8]>) {
    let put_bytes = |out: &mut Vec<u8>, tag, bytes: &[u8]| {
        if !bytes.is_empty() {
            encode_key(tag, WireType::LengthDelimited, out);
            encode_varint(bytes.len() as u64, out);
            out.extend_from_slice(bytes);
        }
    };
    let put_number = |out: &mut Vec<u8>, tag, number: i64| {
        if number != 0 {
            int64::encode(tag, &number, out);
        }
    };

    put_bytes(out, 1, change.key);
    let Some(version) = &change.written else { return };
    let Value::Inline(value) = version.value else { unreachable!("the value has been loaded") };
    put_number(out, 2, version.create);
    put_number(out, 3, version.written.main);
    put_number(out, 4, version.version);
    put_bytes(out, 5, value);
    put_number(out, 6, version.lease.0);
}

/// The length of the row that [`key_value`] would return, in bytes.
pub(crate) fn key_value_length(kv: KeyValue) -> usize {
    mvccpb::KeyValue::from(kv).encoded_len()
}

/// Encodes the row that etcd's database stores for the deletion of `key`.
pub(crate) fn deletion(key: &Bytes) -> Bytes {
    key_value(KeyValue { key: key.clone(), ..KeyValue::default() })
}

/// Decodes a row of etcd's `key` bucket. Returns the change's revision and sub-revision, the key
/// that was changed, and the new version (`None` for a deletion).
pub(crate) fn read_key_row(row_key: &[u8], row: Bytes) -> Option<(Change, Bytes, Option<Version>)> {
    let (at, is_deletion) = read_change(row_key)?;
    let mvccpb::KeyValue { key, create_revision: create, mod_revision, version, value, lease } =
        Message::decode(row).ok()?;

    // A slice would pin its whole page in memory.
    let key = Bytes::copy_from_slice(&key);

    if is_deletion || key.is_empty() {
        return Some((at, key, None));
    }

    let is_valid = mod_revision == at.main
        && (1..=mod_revision).contains(&create)
        && (1..MAX_REVISION).contains(&version);
    is_valid.then_some((
        at,
        key,
        Some(Version {
            create,
            written: at,
            version,
            lease: LeaseId(lease),
            value: Value::Inline(value),
        }),
    ))
}

/// etcd's `leasepb.Lease`, without the remaining time.
#[derive(Message)]
struct LeaseRow {
    #[prost(int64, tag = "1")]
    id: i64,
    #[prost(int64, tag = "2")]
    ttl: i64,
}

/// `etcdserverpb.AlarmMember`, which is the key of an alarm's row. The value is empty.
#[derive(Message)]
struct AlarmRow {
    #[prost(uint64, tag = "1")]
    member: u64,
    #[prost(uint32, tag = "2")]
    kind: u32,
}

pub(crate) fn alarm(alarm: Alarm) -> Bytes {
    AlarmRow { member: alarm.member.0, kind: alarm.kind.0 }.encode_to_vec().into()
}

pub(crate) fn read_alarm(key: &[u8]) -> Option<Alarm> {
    let AlarmRow { member, kind } = Message::decode(key).ok()?;
    Some(Alarm { kind: AlarmKind(kind), member: NodeId(member) })
}

/// The key and the value of a lease's row.
pub(crate) fn lease(id: LeaseId, ttl_seconds: i64) -> (Bytes, Bytes) {
    let row = LeaseRow { id: id.0, ttl: ttl_seconds };
    (id.0.to_be_bytes().to_vec().into(), row.encode_to_vec().into())
}

/// Decodes a lease. etcd 3.1 and earlier had no maximum TTL, so a longer one is reduced to that.
pub(crate) fn read_lease(row: &[u8]) -> Option<GrantLeaseRequest> {
    let LeaseRow { id, ttl } = Message::decode(row).ok()?;
    Some(GrantLeaseRequest { lease: LeaseId(id), ttl_seconds: ttl.min(MAX_LEASE_TTL_SECONDS) })
}

/// Decodes the authentication status from the `authEnabled` and `authRevision` rows.
pub(crate) fn read_auth_status(
    enabled: Option<Bytes>,
    revision: Option<Bytes>,
) -> Option<AuthStatus> {
    let revision = revision.map_or(Ok(1), |mut row| row.try_get_u64()).ok()?.max(1);
    let is_enabled = enabled.is_some_and(|row| row[..] == [1]);
    (revision < MAX_REVISION as u64).then_some(AuthStatus { is_enabled, revision, disabled_at: 0 })
}

pub(crate) fn user(name: &str, user: &User) -> Vec<u8> {
    let message = authpb::User {
        name: name.to_owned().into(),
        password: user.password_hash.clone().unwrap_or_default(),
        roles: user.roles.iter().cloned().collect(),
        options: Some(authpb::UserAddOptions { no_password: user.password_hash.is_none() }),
    };
    message.encode_to_vec()
}

/// Decodes a user and its name.
///
/// etcd does not record when a password was set, so this function treats the password as set at
/// `auth_revision`, the backup's latest auth revision. Tokens from before that revision are
/// therefore rejected.
pub(crate) fn read_user(row: &[u8], auth_revision: u64) -> Option<(String, User)> {
    let authpb::User { name, password, roles, options } = Message::decode(row).ok()?;
    let user = User {
        password_hash: (!options.is_some_and(|options| options.no_password)).then_some(password),
        password_set_at: auth_revision,
        roles: roles.into_iter().collect(),
    };
    Some((String::from_utf8(name.into()).ok()?, user))
}

pub(crate) fn role(name: &str, role: &Role) -> Vec<u8> {
    let key_permission = role.permissions().iter().map(permission_message).collect();
    authpb::Role { name: name.to_owned().into(), key_permission }.encode_to_vec()
}

/// Decodes a role's name and permissions.
///
/// Permissions that grant nothing, such as a permission with an empty key, are dropped.
///
/// etcd may store several permissions for the same range. They are merged here, because revoking a
/// range in Balsa removes only the first matching permission.
pub(crate) fn read_role(row: &[u8]) -> Option<(String, Vec<Permission>)> {
    let authpb::Role { name, key_permission } = Message::decode(row).ok()?;

    let mut permissions: Vec<Permission> = Vec::new();
    let known = key_permission.iter().filter_map(|message| read_permission(Some(message)).ok());

    for new in known.filter(|new| !new.range.key.is_empty() && !new.range.is_empty()) {
        match permissions.iter_mut().find(|other| other.range == new.range) {
            Some(other) if other.access != new.access => other.access = Access::ReadWrite,
            Some(_) => {}
            None => permissions.push(new),
        }
    }

    Some((String::from_utf8(name.into()).ok()?, permissions))
}

/// A decoded record of etcd's write-ahead log (WAL).
pub(crate) enum WalRecord {
    /// Identifies the member that owns the WAL, and that member's cluster.
    Owner { member: u64, cluster: u64 },
    Entry {
        term: u64,
        index: u64,
        /// Whether the entry may change keys, leases, users or members.
        is_write: bool,
    },
    /// A record of a snapshot. `term` is the term of the last entry that the snapshot covers.
    Snapshot { term: u64 },
}

/// etcd's `walpb.Record`, without the checksum.
#[derive(Message)]
struct RecordMessage {
    #[prost(int64, tag = "1")]
    kind: i64,
    #[prost(bytes = "vec", tag = "3")]
    data: Vec<u8>,
}

/// etcd's `etcdserverpb.Metadata`.
#[derive(Message)]
struct MetadataMessage {
    #[prost(uint64, tag = "1")]
    member: u64,
    #[prost(uint64, tag = "2")]
    cluster: u64,
}

/// The term in etcd's `walpb.Snapshot`.
#[derive(Message)]
struct SnapshotMessage {
    #[prost(uint64, tag = "2")]
    term: u64,
}

/// etcd's `raftpb.Entry`, without its type.
#[derive(Message)]
struct EntryMessage {
    #[prost(uint64, tag = "2")]
    term: u64,
    #[prost(uint64, tag = "3")]
    index: u64,
    #[prost(bytes = "vec", tag = "4")]
    data: Vec<u8>,
}

/// A request of etcd's API v2, `etcdserverpb.Request`.
#[derive(Message)]
struct V2Request {
    #[prost(string, tag = "2")]
    method: String,
    #[prost(string, tag = "3")]
    path: String,
}

/// Whether an entry may be a write. A new leader appends an empty entry. etcd 3.4 also logs its
/// health checks, and each member's URLs and version below `/0/`, without recording in its database
/// that it has applied them.
fn is_write(data: &[u8]) -> bool {
    let Ok(V2Request { method, path }) = Message::decode(data) else { return true };
    match method.as_str() {
        "QGET" | "SYNC" => false,
        "PUT" => !path.starts_with("/0/"),
        _ => !data.is_empty(),
    }
}

/// Decodes a record of etcd's WAL. Returns `None` if it is invalid, and `Some(None)` if it has a
/// type that [`WalRecord`] does not cover.
pub(crate) fn read_wal_record(record: &[u8]) -> Option<Option<WalRecord>> {
    let RecordMessage { kind, data } = Message::decode(record).ok()?;

    Some(match kind {
        1 => {
            let MetadataMessage { member, cluster } = Message::decode(&data[..]).ok()?;
            Some(WalRecord::Owner { member, cluster })
        }
        2 => {
            let EntryMessage { term, index, data } = Message::decode(&data[..]).ok()?;
            Some(WalRecord::Entry { term, index, is_write: is_write(&data) })
        }
        5 => {
            let SnapshotMessage { term } = Message::decode(&data[..]).ok()?;
            Some(WalRecord::Snapshot { term })
        }
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::request::KeyRange;

    #[test]
    fn a_lease_from_before_the_maximum_ttl_is_restored() {
        let (_, row) = lease(LeaseId(1), 20_000_000_000);
        assert_eq!(read_lease(&row).map(|lease| lease.ttl_seconds), Some(MAX_LEASE_TTL_SECONDS));
    }

    #[test]
    fn the_housekeeping_of_etcd_3_4_is_not_a_write() {
        for (method, path, writes) in [
            ("", "", false),
            ("QGET", "", false),
            ("PUT", "/0/members/8e9e05c52164694d/attributes", false),
            ("PUT", "/1/key", true),
            ("DELETE", "/1/key", true),
        ] {
            let request = V2Request { method: method.into(), path: path.into() };
            assert_eq!(is_write(&request.encode_to_vec()), writes, "{method} {path}");
        }
        // A put of API v3, and a change of the members.
        assert!(is_write(b"\x22\x03\x0a\x01a") && is_write(b"\x08\x01\x10\x00"));
    }

    #[test]
    fn etcd_permissions_are_merged_by_range_without_granting_more() {
        let permission = |perm_type, key: &'static str, end: &'static str| authpb::Permission {
            perm_type,
            key: key.into(),
            range_end: end.into(),
        };
        let key_permission = vec![
            permission(0, "a", "b"),
            permission(1, "a", "b"),
            permission(7, "c", ""),
            permission(2, "z", "d"),
            permission(2, "", "\0"),
        ];
        let row = authpb::Role { name: "app".into(), key_permission }.encode_to_vec();
        let merged = Permission { access: Access::ReadWrite, range: KeyRange::between("a", "b") };
        assert_eq!(read_role(&row), Some(("app".to_owned(), vec![merged])));
    }
}
