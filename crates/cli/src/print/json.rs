//! The `json` format: one value per line, byte for byte as etcdctl prints it.
//!
//! Each struct here mirrors the Go struct that etcdctl encodes, with the same names and order of
//! fields. Most omit fields with a zero value, and bytes are base64. The lease and watch responses
//! are structs of Go's client rather than messages of the API, and omit nothing.

use std::io;

use balsa_proto::etcdserverpb::{self as pb, response_op};
use balsa_proto::{authpb, mvccpb};
use base64::display::Base64Display;
use base64::engine::general_purpose::STANDARD;
use serde::{Serialize, Serializer};
use serde_json::ser::Formatter;

use super::{AuthContent, AuthResponse, Health, Response};

/// Formats a response. `hex` affects only the ids in a list of members.
pub(crate) fn render(response: &Response, hex: bool) -> Vec<u8> {
    match response {
        Response::Put(response) => line(PutResponse::from(response)),
        Response::Get(response) => line(RangeResponse::from(response)),
        Response::Del(response) => line(DeleteResponse::from(response)),
        Response::Txn(response) => line(TxnResponse::from(response)),
        Response::Watch(response) => line(WatchResponse::from(response)),
        Response::LeaseGranted(response) => line(LeaseGrantResponse::from(response)),
        Response::LeaseRevoked(_, response) => {
            line(EmptyResponse { header: response.header.as_ref().map(Header::from) })
        }
        Response::LeaseRenewed(response) => line(KeepAliveResponse::from(response)),
        Response::LeaseTime(time) => line(TimeToLiveResponse::from(&time.response)),
        Response::Leases(response) => line(LeasesResponse::from(response)),
        Response::Members(list) => members(list.header.as_ref(), None, &list.members, hex),
        Response::Changed(change) => {
            members(change.header.as_ref(), change.member.as_ref(), &change.members, hex)
        }
        Response::Alarms(response) => line(AlarmResponse::from(response)),
        Response::Auth(response) => line(AuthDetails::from(response)),
        // All fields of etcd's response are empty.
        Response::Moved(_) => line(EmptyResponse { header: None }),
        Response::Health(list) => line(null_if_empty(convert::<_, EndpointHealth>(list))),
        Response::Status(list) => line(null_if_empty(convert::<_, EndpointStatus>(list))),
        Response::Hash(list) => line(null_if_empty(convert::<_, EndpointHash>(list))),
    }
}

/// Formats a list of members, with the added member if there is one.
fn members(
    header: Option<&pb::ResponseHeader>,
    added: Option<&pb::Member>,
    members: &[pb::Member],
    hex: bool,
) -> Vec<u8> {
    if hex {
        line(HexMembersResponse {
            header: header.map(HexHeader::from),
            member: added.map(HexMember::from),
            members: convert(members),
        })
    } else {
        line(MembersResponse {
            header: header.map(Header::from),
            member: added.map(Member::from),
            members: convert(members),
        })
    }
}

#[derive(Default, Serialize)]
struct Header {
    #[serde(skip_serializing_if = "is_zero")]
    cluster_id: u64,
    #[serde(skip_serializing_if = "is_zero")]
    member_id: u64,
    #[serde(skip_serializing_if = "is_zero")]
    revision: i64,
    #[serde(skip_serializing_if = "is_zero")]
    raft_term: u64,
}

impl From<&pb::ResponseHeader> for Header {
    fn from(header: &pb::ResponseHeader) -> Self {
        Header {
            cluster_id: header.cluster_id,
            member_id: header.member_id,
            revision: header.revision,
            raft_term: header.raft_term,
        }
    }
}

#[derive(Serialize)]
struct KeyValue<'a> {
    #[serde(skip_serializing_if = "Base64::is_empty")]
    key: Base64<'a>,
    #[serde(skip_serializing_if = "is_zero")]
    create_revision: i64,
    #[serde(skip_serializing_if = "is_zero")]
    mod_revision: i64,
    #[serde(skip_serializing_if = "is_zero")]
    version: i64,
    #[serde(skip_serializing_if = "Base64::is_empty")]
    value: Base64<'a>,
    #[serde(skip_serializing_if = "is_zero")]
    lease: i64,
}

impl<'a> From<&'a mvccpb::KeyValue> for KeyValue<'a> {
    fn from(kv: &'a mvccpb::KeyValue) -> Self {
        KeyValue {
            key: Base64(&kv.key),
            create_revision: kv.create_revision,
            mod_revision: kv.mod_revision,
            version: kv.version,
            value: Base64(&kv.value),
            lease: kv.lease,
        }
    }
}

#[derive(Serialize)]
struct EmptyResponse {
    #[serde(skip_serializing_if = "Option::is_none")]
    header: Option<Header>,
}

#[derive(Serialize)]
struct PutResponse<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    header: Option<Header>,
    #[serde(skip_serializing_if = "Option::is_none")]
    prev_kv: Option<KeyValue<'a>>,
}

impl<'a> From<&'a pb::PutResponse> for PutResponse<'a> {
    fn from(response: &'a pb::PutResponse) -> Self {
        PutResponse {
            header: response.header.as_ref().map(Header::from),
            prev_kv: response.prev_kv.as_ref().map(KeyValue::from),
        }
    }
}

#[derive(Serialize)]
struct RangeResponse<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    header: Option<Header>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    kvs: Vec<KeyValue<'a>>,
    #[serde(skip_serializing_if = "is_zero")]
    more: bool,
    #[serde(skip_serializing_if = "is_zero")]
    count: i64,
}

impl<'a> From<&'a pb::RangeResponse> for RangeResponse<'a> {
    fn from(response: &'a pb::RangeResponse) -> Self {
        RangeResponse {
            header: response.header.as_ref().map(Header::from),
            kvs: convert(&response.kvs),
            more: response.more,
            count: response.count,
        }
    }
}

#[derive(Serialize)]
struct DeleteResponse<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    header: Option<Header>,
    #[serde(skip_serializing_if = "is_zero")]
    deleted: i64,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    prev_kvs: Vec<KeyValue<'a>>,
}

impl<'a> From<&'a pb::DeleteRangeResponse> for DeleteResponse<'a> {
    fn from(response: &'a pb::DeleteRangeResponse) -> Self {
        DeleteResponse {
            header: response.header.as_ref().map(Header::from),
            deleted: response.deleted,
            prev_kvs: convert(&response.prev_kvs),
        }
    }
}

#[derive(Serialize)]
struct TxnResponse<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    header: Option<Header>,
    #[serde(skip_serializing_if = "is_zero")]
    succeeded: bool,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    responses: Vec<ResponseOp<'a>>,
}

impl<'a> From<&'a pb::TxnResponse> for TxnResponse<'a> {
    fn from(response: &'a pb::TxnResponse) -> Self {
        TxnResponse {
            header: response.header.as_ref().map(Header::from),
            succeeded: response.succeeded,
            responses: convert(&response.responses),
        }
    }
}

#[derive(Serialize)]
struct ResponseOp<'a> {
    #[serde(rename = "Response")]
    response: OpResponse<'a>,
}

#[derive(Serialize)]
enum OpResponse<'a> {
    #[serde(rename = "response_range")]
    Range(RangeResponse<'a>),
    #[serde(rename = "response_put")]
    Put(PutResponse<'a>),
    #[serde(rename = "response_delete_range")]
    Delete(DeleteResponse<'a>),
    #[serde(rename = "response_txn")]
    Txn(TxnResponse<'a>),
    #[serde(untagged)]
    Unknown {},
}

impl<'a> From<&'a pb::ResponseOp> for ResponseOp<'a> {
    fn from(operation: &'a pb::ResponseOp) -> Self {
        use response_op::Response::{ResponseDeleteRange, ResponsePut, ResponseRange, ResponseTxn};

        let response = match &operation.response {
            Some(ResponseRange(response)) => OpResponse::Range(response.into()),
            Some(ResponsePut(response)) => OpResponse::Put(response.into()),
            Some(ResponseDeleteRange(response)) => OpResponse::Delete(response.into()),
            Some(ResponseTxn(response)) => OpResponse::Txn(response.into()),
            None => OpResponse::Unknown {},
        };
        ResponseOp { response }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct WatchResponse<'a> {
    header: Header,
    events: Option<Vec<Event<'a>>>,
    compact_revision: i64,
    canceled: bool,
    created: bool,
    cancel_reason: &'a str,
}

impl<'a> From<&'a pb::WatchResponse> for WatchResponse<'a> {
    fn from(response: &'a pb::WatchResponse) -> Self {
        WatchResponse {
            header: response.header.as_ref().map(Header::from).unwrap_or_default(),
            events: null_if_empty(convert(&response.events)),
            compact_revision: response.compact_revision,
            canceled: response.canceled,
            created: response.created,
            cancel_reason: &response.cancel_reason,
        }
    }
}

#[derive(Serialize)]
struct Event<'a> {
    #[serde(skip_serializing_if = "is_zero")]
    r#type: i32,
    #[serde(skip_serializing_if = "Option::is_none")]
    kv: Option<KeyValue<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    prev_kv: Option<KeyValue<'a>>,
}

impl<'a> From<&'a mvccpb::Event> for Event<'a> {
    fn from(event: &'a mvccpb::Event) -> Self {
        Event {
            r#type: event.r#type,
            kv: event.kv.as_ref().map(KeyValue::from),
            prev_kv: event.prev_kv.as_ref().map(KeyValue::from),
        }
    }
}

#[derive(Serialize)]
struct LeaseGrantResponse<'a> {
    #[serde(flatten)]
    header: Option<Header>,
    #[serde(rename = "ID")]
    id: i64,
    #[serde(rename = "TTL")]
    ttl: i64,
    #[serde(rename = "Error")]
    error: &'a str,
}

impl<'a> From<&'a pb::LeaseGrantResponse> for LeaseGrantResponse<'a> {
    fn from(response: &'a pb::LeaseGrantResponse) -> Self {
        LeaseGrantResponse {
            header: response.header.as_ref().map(Header::from),
            id: response.id,
            ttl: response.ttl,
            error: &response.error,
        }
    }
}

#[derive(Serialize)]
struct KeepAliveResponse {
    #[serde(flatten)]
    header: Option<Header>,
    #[serde(rename = "ID")]
    id: i64,
    #[serde(rename = "TTL")]
    ttl: i64,
}

impl From<&pb::LeaseKeepAliveResponse> for KeepAliveResponse {
    fn from(response: &pb::LeaseKeepAliveResponse) -> Self {
        KeepAliveResponse {
            header: response.header.as_ref().map(Header::from),
            id: response.id,
            ttl: response.ttl,
        }
    }
}

#[derive(Serialize)]
struct TimeToLiveResponse<'a> {
    #[serde(flatten)]
    header: Option<Header>,
    id: i64,
    ttl: i64,
    #[serde(rename = "granted-ttl")]
    granted_ttl: i64,
    keys: Option<Vec<Base64<'a>>>,
}

impl<'a> From<&'a pb::LeaseTimeToLiveResponse> for TimeToLiveResponse<'a> {
    fn from(response: &'a pb::LeaseTimeToLiveResponse) -> Self {
        TimeToLiveResponse {
            header: response.header.as_ref().map(Header::from),
            id: response.id,
            ttl: response.ttl,
            granted_ttl: response.granted_ttl,
            keys: null_if_empty(response.keys.iter().map(|key| Base64(key)).collect()),
        }
    }
}

#[derive(Serialize)]
struct LeasesResponse {
    #[serde(flatten)]
    header: Option<Header>,
    leases: Vec<Lease>,
}

impl From<&pb::LeaseLeasesResponse> for LeasesResponse {
    fn from(response: &pb::LeaseLeasesResponse) -> Self {
        LeasesResponse {
            header: response.header.as_ref().map(Header::from),
            leases: response.leases.iter().map(|lease| Lease { id: lease.id }).collect(),
        }
    }
}

#[derive(Serialize)]
struct Lease {
    id: i64,
}

#[derive(Serialize)]
struct MembersResponse<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    header: Option<Header>,
    #[serde(skip_serializing_if = "Option::is_none")]
    member: Option<Member<'a>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    members: Vec<Member<'a>>,
}

#[derive(Serialize)]
struct Member<'a> {
    #[serde(rename = "ID", skip_serializing_if = "is_zero")]
    id: u64,
    #[serde(skip_serializing_if = "str::is_empty")]
    name: &'a str,
    #[serde(rename = "peerURLs", skip_serializing_if = "<[_]>::is_empty")]
    peer_urls: &'a [String],
    #[serde(rename = "clientURLs", skip_serializing_if = "<[_]>::is_empty")]
    client_urls: &'a [String],
    #[serde(rename = "isLearner", skip_serializing_if = "is_zero")]
    is_learner: bool,
}

impl<'a> From<&'a pb::Member> for Member<'a> {
    fn from(member: &'a pb::Member) -> Self {
        Member {
            id: member.id,
            name: &member.name,
            peer_urls: &member.peer_ur_ls,
            client_urls: &member.client_ur_ls,
            is_learner: member.is_learner,
        }
    }
}

/// The form of [`MembersResponse`] for `--hex`.
#[derive(Serialize)]
struct HexMembersResponse<'a> {
    header: Option<HexHeader>,
    #[serde(skip_serializing_if = "Option::is_none")]
    member: Option<HexMember<'a>>,
    members: Vec<HexMember<'a>>,
}

#[derive(Serialize)]
struct HexHeader {
    cluster_id: Hex,
    member_id: Hex,
    #[serde(skip_serializing_if = "is_zero")]
    revision: i64,
    #[serde(skip_serializing_if = "is_zero")]
    raft_term: u64,
}

impl From<&pb::ResponseHeader> for HexHeader {
    fn from(header: &pb::ResponseHeader) -> Self {
        HexHeader {
            cluster_id: Hex(header.cluster_id),
            member_id: Hex(header.member_id),
            revision: header.revision,
            raft_term: header.raft_term,
        }
    }
}

#[derive(Serialize)]
struct HexMember<'a> {
    #[serde(rename = "ID")]
    id: Hex,
    /// Its own id is zero, and so omitted.
    #[serde(flatten)]
    rest: Member<'a>,
}

impl<'a> From<&'a pb::Member> for HexMember<'a> {
    fn from(member: &'a pb::Member) -> Self {
        HexMember { id: Hex(member.id), rest: Member { id: 0, ..member.into() } }
    }
}

#[derive(Serialize)]
struct AlarmResponse {
    #[serde(skip_serializing_if = "Option::is_none")]
    header: Option<Header>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    alarms: Vec<Alarm>,
}

impl From<&pb::AlarmResponse> for AlarmResponse {
    fn from(response: &pb::AlarmResponse) -> Self {
        AlarmResponse {
            header: response.header.as_ref().map(Header::from),
            alarms: convert(&response.alarms),
        }
    }
}

#[derive(Serialize)]
struct Alarm {
    #[serde(rename = "memberID", skip_serializing_if = "is_zero")]
    member_id: u64,
    #[serde(skip_serializing_if = "is_zero")]
    alarm: i32,
}

impl From<&pb::AlarmMember> for Alarm {
    fn from(alarm: &pb::AlarmMember) -> Self {
        Alarm { member_id: alarm.member_id, alarm: alarm.alarm }
    }
}

/// Any response about users or roles. Each kind sets its own fields, and the others are omitted.
#[derive(Default, Serialize)]
struct AuthDetails<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    header: Option<Header>,
    #[serde(skip_serializing_if = "is_zero")]
    enabled: bool,
    #[serde(rename = "authRevision", skip_serializing_if = "is_zero")]
    auth_revision: u64,
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    users: &'a [String],
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    roles: &'a [String],
    #[serde(skip_serializing_if = "Vec::is_empty")]
    perm: Vec<Permission<'a>>,
}

impl<'a> From<&'a AuthResponse> for AuthDetails<'a> {
    fn from(response: &'a AuthResponse) -> Self {
        let header = response.header.as_ref().map(Header::from);
        let empty = AuthDetails { header, ..AuthDetails::default() };

        match &response.content {
            AuthContent::Done(_) => empty,
            &AuthContent::Status(enabled, auth_revision) => {
                AuthDetails { enabled, auth_revision, ..empty }
            }
            AuthContent::Users(users) => AuthDetails { users, ..empty },
            AuthContent::Roles(roles) | AuthContent::User(_, roles) => {
                AuthDetails { roles, ..empty }
            }
            AuthContent::Role(_, permissions) => {
                AuthDetails { perm: convert(permissions), ..empty }
            }
        }
    }
}

#[derive(Serialize)]
struct Permission<'a> {
    #[serde(rename = "permType", skip_serializing_if = "is_zero")]
    perm_type: i32,
    #[serde(skip_serializing_if = "Base64::is_empty")]
    key: Base64<'a>,
    #[serde(skip_serializing_if = "Base64::is_empty")]
    range_end: Base64<'a>,
}

impl<'a> From<&'a authpb::Permission> for Permission<'a> {
    fn from(permission: &'a authpb::Permission) -> Self {
        Permission {
            perm_type: permission.perm_type,
            key: Base64(&permission.key),
            range_end: Base64(&permission.range_end),
        }
    }
}

#[derive(Serialize)]
struct EndpointHealth<'a> {
    endpoint: &'a str,
    health: bool,
    took: String,
    #[serde(skip_serializing_if = "str::is_empty")]
    error: &'a str,
}

impl<'a> From<&'a Health> for EndpointHealth<'a> {
    fn from(health: &'a Health) -> Self {
        EndpointHealth {
            endpoint: &health.endpoint,
            health: health.error.is_none(),
            took: health.took.map(balsa_go_syntax::format_duration).unwrap_or_default(),
            error: health.error.as_deref().unwrap_or_default(),
        }
    }
}

#[derive(Serialize)]
struct EndpointStatus<'a> {
    #[serde(rename = "Endpoint")]
    endpoint: &'a str,
    #[serde(rename = "Status")]
    status: StatusResponse<'a>,
}

impl<'a> From<&'a (String, pb::StatusResponse)> for EndpointStatus<'a> {
    fn from((endpoint, status): &'a (String, pb::StatusResponse)) -> Self {
        EndpointStatus { endpoint, status: status.into() }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct StatusResponse<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    header: Option<Header>,
    #[serde(skip_serializing_if = "str::is_empty")]
    version: &'a str,
    #[serde(skip_serializing_if = "is_zero")]
    db_size: i64,
    #[serde(skip_serializing_if = "is_zero")]
    leader: u64,
    #[serde(skip_serializing_if = "is_zero")]
    raft_index: u64,
    #[serde(skip_serializing_if = "is_zero")]
    raft_term: u64,
    #[serde(skip_serializing_if = "is_zero")]
    raft_applied_index: u64,
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    errors: &'a [String],
    #[serde(skip_serializing_if = "is_zero")]
    db_size_in_use: i64,
    #[serde(skip_serializing_if = "is_zero")]
    is_learner: bool,
    #[serde(skip_serializing_if = "str::is_empty")]
    storage_version: &'a str,
    #[serde(skip_serializing_if = "is_zero")]
    db_size_quota: i64,
    #[serde(skip_serializing_if = "Option::is_none")]
    downgrade_info: Option<DowngradeInfo<'a>>,
}

impl<'a> From<&'a pb::StatusResponse> for StatusResponse<'a> {
    fn from(status: &'a pb::StatusResponse) -> Self {
        StatusResponse {
            header: status.header.as_ref().map(Header::from),
            version: &status.version,
            db_size: status.db_size,
            leader: status.leader,
            raft_index: status.raft_index,
            raft_term: status.raft_term,
            raft_applied_index: status.raft_applied_index,
            errors: &status.errors,
            db_size_in_use: status.db_size_in_use,
            is_learner: status.is_learner,
            storage_version: &status.storage_version,
            db_size_quota: status.db_size_quota,
            downgrade_info: status.downgrade_info.as_ref().map(DowngradeInfo::from),
        }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct DowngradeInfo<'a> {
    #[serde(skip_serializing_if = "is_zero")]
    enabled: bool,
    #[serde(skip_serializing_if = "str::is_empty")]
    target_version: &'a str,
}

impl<'a> From<&'a pb::DowngradeInfo> for DowngradeInfo<'a> {
    fn from(info: &'a pb::DowngradeInfo) -> Self {
        DowngradeInfo { enabled: info.enabled, target_version: &info.target_version }
    }
}

#[derive(Serialize)]
struct EndpointHash<'a> {
    #[serde(rename = "Endpoint")]
    endpoint: &'a str,
    #[serde(rename = "HashKV")]
    hash: HashResponse,
}

impl<'a> From<&'a (String, pb::HashKvResponse)> for EndpointHash<'a> {
    fn from((endpoint, hash): &'a (String, pb::HashKvResponse)) -> Self {
        EndpointHash { endpoint, hash: hash.into() }
    }
}

#[derive(Serialize)]
struct HashResponse {
    #[serde(skip_serializing_if = "Option::is_none")]
    header: Option<Header>,
    #[serde(skip_serializing_if = "is_zero")]
    hash: u32,
    #[serde(skip_serializing_if = "is_zero")]
    compact_revision: i64,
    #[serde(skip_serializing_if = "is_zero")]
    hash_revision: i64,
}

impl From<&pb::HashKvResponse> for HashResponse {
    fn from(response: &pb::HashKvResponse) -> Self {
        HashResponse {
            header: response.header.as_ref().map(Header::from),
            hash: response.hash,
            compact_revision: response.compact_revision,
            hash_revision: response.hash_revision,
        }
    }
}

/// Bytes, serialized as a base64 string.
struct Base64<'a>(&'a [u8]);

impl Base64<'_> {
    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl Serialize for Base64<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&Base64Display::new(self.0, &STANDARD))
    }
}

/// An id, serialized as a hexadecimal string.
struct Hex(u64);

impl Serialize for Hex {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&format_args!("{:x}", self.0))
    }
}

/// Writes compact JSON. As in Go, characters that are special in HTML or JavaScript are escaped.
struct GoFormatter;

impl Formatter for GoFormatter {
    fn write_string_fragment<W>(&mut self, writer: &mut W, fragment: &str) -> io::Result<()>
    where
        W: ?Sized + io::Write,
    {
        let bytes = fragment.as_bytes();
        let mut written = 0;

        for (at, character) in fragment.char_indices() {
            if matches!(character, '<' | '>' | '&' | '\u{2028}' | '\u{2029}') {
                writer.write_all(&bytes[written..at])?;
                write!(writer, "\\u{:04x}", u32::from(character))?;
                written = at + character.len_utf8();
            }
        }

        writer.write_all(&bytes[written..])
    }
}

/// Serializes a value, followed by a newline.
fn line(value: impl Serialize) -> Vec<u8> {
    let mut line = Vec::new();
    let mut serializer = serde_json::Serializer::with_formatter(&mut line, GoFormatter);
    value.serialize(&mut serializer).expect("all keys are strings, and a Vec accepts every write");

    line.push(b'\n');
    line
}

fn convert<'a, T, U: From<&'a T>>(items: &'a [T]) -> Vec<U> {
    items.iter().map(U::from).collect()
}

/// Go encodes a slice that nothing was appended to as `null`.
fn null_if_empty<T>(items: Vec<T>) -> Option<Vec<T>> {
    (!items.is_empty()).then_some(items)
}

/// Whether Go's `omitempty` omits this number or boolean.
fn is_zero<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(line: Vec<u8>) -> String {
        let text = String::from_utf8(line).expect("JSON is UTF-8");
        text.strip_suffix('\n').expect("the line is terminated").to_owned()
    }

    #[test]
    fn zero_values_are_omitted() {
        let kv = mvccpb::KeyValue { key: "a".into(), mod_revision: 7, ..Default::default() };
        assert_eq!(text(line(KeyValue::from(&kv))), r#"{"key":"YQ==","mod_revision":7}"#);
        assert_eq!(text(render(&Response::Status(Vec::new()), false)), "null");
    }

    #[test]
    fn strings_are_safe_in_html() {
        assert_eq!(text(line("a<b>&\"\n\u{2028}")), r#""a\u003cb\u003e\u0026\"\n\u2028""#);
    }

    #[test]
    fn lease_responses_inline_their_header() {
        let header = Some(pb::ResponseHeader { revision: 3, ..Default::default() });
        let response = pb::LeaseKeepAliveResponse { header, id: 1, ttl: 0 };
        let json = text(render(&Response::LeaseRenewed(response), false));
        assert_eq!(json, r#"{"revision":3,"ID":1,"TTL":0}"#);
    }

    #[test]
    fn a_member_has_one_id_in_either_base() {
        let list = [pb::Member { id: 26, name: "a".into(), ..Default::default() }];
        assert_eq!(
            text(members(None, None, &list, false)),
            r#"{"members":[{"ID":26,"name":"a"}]}"#
        );
        assert_eq!(
            text(members(None, None, &list, true)),
            r#"{"header":null,"members":[{"ID":"1a","name":"a"}]}"#
        );
    }
}
