//! The `json` format: one value per line, byte for byte as etcdctl prints it.
//!
//! Each [`GoStruct`] lists the fields of the Go struct that etcdctl encodes, with the same names
//! and in the same order. Bytes are encoded in base64.
//!
//! Most structs omit fields with a zero value. The lease and watch responses omit nothing, because
//! etcdctl encodes the Go client's own structs for them, and not the protobuf messages.

use std::io;

use balsa_proto::etcdserverpb::{self as pb, response_op};
use balsa_proto::{authpb, mvccpb};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde::Serialize;
use serde_json::ser::Formatter;

use super::{AuthContent, AuthResponse, Health, Response};

/// Formats a response. `hex` affects only the ids in a list of members.
pub(crate) fn render(response: &Response, hex: bool) -> Vec<u8> {
    match response {
        Response::Put(response) => line(response),
        Response::Get(response) => line(response),
        Response::Del(response) => line(response),
        Response::Txn(response) => line(response),
        Response::Watch(response) => line(response),
        Response::LeaseGranted(response) => line(response),
        Response::LeaseRevoked(_, response) => {
            line(&anonymous(|object| object.unless_zero("header", &response.header)))
        }
        Response::LeaseRenewed(response) => line(response),
        Response::LeaseTime(time) => line(&time.response),
        Response::Leases(response) => line(response),
        Response::Members(list) => members(&list.header, &None, &list.members, hex),
        Response::Changed(change) => members(&change.header, &change.member, &change.members, hex),
        Response::Alarms(response) => line(response),
        Response::Auth(response) => line(response),
        // All fields of etcd's response are empty.
        Response::Moved(_) => line(&anonymous(|_| {})),
        Response::Health(list) => line(list),
        Response::Status(list) => line(list),
        Response::Hash(list) => line(list),
    }
}

/// Formats a response that lists the members. For `member add`, `added` is the new member, which is
/// also printed in a field of its own.
fn members(
    header: &Option<pb::ResponseHeader>,
    added: &Option<pb::Member>,
    members: &[pb::Member],
    hex: bool,
) -> Vec<u8> {
    line(&anonymous(|object| {
        if hex {
            object.field("header", &header.as_ref().map(Hex));
            object.unless_zero("member", &added.as_ref().map(Hex));
            object.field("members", &Array(&Vec::from_iter(members.iter().map(Hex))));
        } else {
            object.unless_zero("header", header);
            object.unless_zero("member", added);
            object.unless_zero("members", &Array(members));
        }
    }))
}

/// A value that Go encodes as an object.
trait GoStruct {
    fn write_fields(&self, object: &mut Object<'_>);
}

impl GoStruct for pb::ResponseHeader {
    fn write_fields(&self, object: &mut Object<'_>) {
        object.unless_zero("cluster_id", &self.cluster_id);
        object.unless_zero("member_id", &self.member_id);
        object.unless_zero("revision", &self.revision);
        object.unless_zero("raft_term", &self.raft_term);
    }
}

impl GoStruct for mvccpb::KeyValue {
    fn write_fields(&self, object: &mut Object<'_>) {
        object.unless_zero("key", &self.key);
        object.unless_zero("create_revision", &self.create_revision);
        object.unless_zero("mod_revision", &self.mod_revision);
        object.unless_zero("version", &self.version);
        object.unless_zero("value", &self.value);
        object.unless_zero("lease", &self.lease);
    }
}

impl GoStruct for pb::PutResponse {
    fn write_fields(&self, object: &mut Object<'_>) {
        object.unless_zero("header", &self.header);
        object.unless_zero("prev_kv", &self.prev_kv);
    }
}

impl GoStruct for pb::RangeResponse {
    fn write_fields(&self, object: &mut Object<'_>) {
        object.unless_zero("header", &self.header);
        object.unless_zero("kvs", &self.kvs);
        object.unless_zero("more", &self.more);
        object.unless_zero("count", &self.count);
    }
}

impl GoStruct for pb::DeleteRangeResponse {
    fn write_fields(&self, object: &mut Object<'_>) {
        object.unless_zero("header", &self.header);
        object.unless_zero("deleted", &self.deleted);
        object.unless_zero("prev_kvs", &self.prev_kvs);
    }
}

impl GoStruct for pb::TxnResponse {
    fn write_fields(&self, object: &mut Object<'_>) {
        object.unless_zero("header", &self.header);
        object.unless_zero("succeeded", &self.succeeded);
        object.unless_zero("responses", &self.responses);
    }
}

impl GoStruct for pb::ResponseOp {
    fn write_fields(&self, object: &mut Object<'_>) {
        use response_op::Response::{ResponseDeleteRange, ResponsePut, ResponseRange, ResponseTxn};

        let response = anonymous(|object| match &self.response {
            Some(ResponseRange(response)) => object.field("response_range", response),
            Some(ResponsePut(response)) => object.field("response_put", response),
            Some(ResponseDeleteRange(response)) => object.field("response_delete_range", response),
            Some(ResponseTxn(response)) => object.field("response_txn", response),
            None => {}
        });
        object.field("Response", &response);
    }
}

impl GoStruct for pb::WatchResponse {
    fn write_fields(&self, object: &mut Object<'_>) {
        object.field("Header", &self.header.unwrap_or_default());
        object.field("Events", &self.events);
        object.field("CompactRevision", &self.compact_revision);
        object.field("Canceled", &self.canceled);
        object.field("Created", &self.created);
        object.field("CancelReason", &self.cancel_reason);
    }
}

impl GoStruct for mvccpb::Event {
    fn write_fields(&self, object: &mut Object<'_>) {
        object.unless_zero("type", &self.r#type);
        object.unless_zero("kv", &self.kv);
        object.unless_zero("prev_kv", &self.prev_kv);
    }
}

impl GoStruct for pb::LeaseGrantResponse {
    fn write_fields(&self, object: &mut Object<'_>) {
        object.embed(&self.header);
        object.field("ID", &self.id);
        object.field("TTL", &self.ttl);
        object.field("Error", &self.error);
    }
}

impl GoStruct for pb::LeaseKeepAliveResponse {
    fn write_fields(&self, object: &mut Object<'_>) {
        object.embed(&self.header);
        object.field("ID", &self.id);
        object.field("TTL", &self.ttl);
    }
}

impl GoStruct for pb::LeaseTimeToLiveResponse {
    fn write_fields(&self, object: &mut Object<'_>) {
        object.embed(&self.header);
        object.field("id", &self.id);
        object.field("ttl", &self.ttl);
        object.field("granted-ttl", &self.granted_ttl);
        object.field("keys", &self.keys);
    }
}

impl GoStruct for pb::LeaseLeasesResponse {
    fn write_fields(&self, object: &mut Object<'_>) {
        object.embed(&self.header);
        object.field("leases", &Array(&self.leases));
    }
}

impl GoStruct for pb::LeaseStatus {
    fn write_fields(&self, object: &mut Object<'_>) {
        object.field("id", &self.id);
    }
}

impl GoStruct for pb::Member {
    fn write_fields(&self, object: &mut Object<'_>) {
        object.unless_zero("ID", &self.id);
        object.unless_zero("name", &self.name);
        object.unless_zero("peerURLs", &self.peer_ur_ls);
        object.unless_zero("clientURLs", &self.client_ur_ls);
        object.unless_zero("isLearner", &self.is_learner);
    }
}

/// Wraps a value for the output of `--hex`, in which the ids come first and are hexadecimal
/// strings.
struct Hex<'a, T>(&'a T);

impl GoStruct for Hex<'_, pb::ResponseHeader> {
    fn write_fields(&self, object: &mut Object<'_>) {
        object.field("cluster_id", &format!("{:x}", self.0.cluster_id));
        object.field("member_id", &format!("{:x}", self.0.member_id));
        pb::ResponseHeader { cluster_id: 0, member_id: 0, ..*self.0 }.write_fields(object);
    }
}

impl GoStruct for Hex<'_, pb::Member> {
    fn write_fields(&self, object: &mut Object<'_>) {
        object.field("ID", &format!("{:x}", self.0.id));
        pb::Member { id: 0, ..self.0.clone() }.write_fields(object);
    }
}

impl GoStruct for pb::AlarmResponse {
    fn write_fields(&self, object: &mut Object<'_>) {
        object.unless_zero("header", &self.header);
        object.unless_zero("alarms", &self.alarms);
    }
}

impl GoStruct for pb::AlarmMember {
    fn write_fields(&self, object: &mut Object<'_>) {
        object.unless_zero("memberID", &self.member_id);
        object.unless_zero("alarm", &self.alarm);
    }
}

impl GoStruct for AuthResponse {
    fn write_fields(&self, object: &mut Object<'_>) {
        object.unless_zero("header", &self.header);
        match &self.content {
            AuthContent::Done(_) => {}
            AuthContent::Status(enabled, revision) => {
                object.unless_zero("enabled", enabled);
                object.unless_zero("authRevision", revision);
            }
            AuthContent::Users(users) => object.unless_zero("users", users),
            AuthContent::Roles(roles) | AuthContent::User(_, roles) => {
                object.unless_zero("roles", roles)
            }
            AuthContent::Role(_, permissions) => object.unless_zero("perm", permissions),
        }
    }
}

impl GoStruct for authpb::Permission {
    fn write_fields(&self, object: &mut Object<'_>) {
        object.unless_zero("permType", &self.perm_type);
        object.unless_zero("key", &self.key);
        object.unless_zero("range_end", &self.range_end);
    }
}

impl GoStruct for Health {
    fn write_fields(&self, object: &mut Object<'_>) {
        object.field("endpoint", &self.endpoint);
        object.field("health", &self.error.is_none());
        object.field("took", &self.took.map(balsa_go_syntax::format_duration).unwrap_or_default());
        object.unless_zero("error", &self.error.clone().unwrap_or_default());
    }
}

impl GoStruct for (String, pb::StatusResponse) {
    fn write_fields(&self, object: &mut Object<'_>) {
        object.field("Endpoint", &self.0);
        object.field("Status", &self.1);
    }
}

impl GoStruct for pb::StatusResponse {
    fn write_fields(&self, object: &mut Object<'_>) {
        object.unless_zero("header", &self.header);
        object.unless_zero("version", &self.version);
        object.unless_zero("dbSize", &self.db_size);
        object.unless_zero("leader", &self.leader);
        object.unless_zero("raftIndex", &self.raft_index);
        object.unless_zero("raftTerm", &self.raft_term);
        object.unless_zero("raftAppliedIndex", &self.raft_applied_index);
        object.unless_zero("errors", &self.errors);
        object.unless_zero("dbSizeInUse", &self.db_size_in_use);
        object.unless_zero("isLearner", &self.is_learner);
        object.unless_zero("storageVersion", &self.storage_version);
        object.unless_zero("dbSizeQuota", &self.db_size_quota);
        object.unless_zero("downgradeInfo", &self.downgrade_info);
    }
}

impl GoStruct for pb::DowngradeInfo {
    fn write_fields(&self, object: &mut Object<'_>) {
        object.unless_zero("enabled", &self.enabled);
        object.unless_zero("targetVersion", &self.target_version);
    }
}

impl GoStruct for (String, pb::HashKvResponse) {
    fn write_fields(&self, object: &mut Object<'_>) {
        object.field("Endpoint", &self.0);
        object.field("HashKV", &self.1);
    }
}

impl GoStruct for pb::HashKvResponse {
    fn write_fields(&self, object: &mut Object<'_>) {
        object.unless_zero("header", &self.header);
        object.unless_zero("hash", &self.hash);
        object.unless_zero("compact_revision", &self.compact_revision);
        object.unless_zero("hash_revision", &self.hash_revision);
    }
}

/// Creates an anonymous struct, whose fields are written by `write_fields`.
fn anonymous(write_fields: impl Fn(&mut Object<'_>)) -> impl GoStruct {
    struct Anonymous<F>(F);

    impl<F: Fn(&mut Object<'_>)> GoStruct for Anonymous<F> {
        fn write_fields(&self, object: &mut Object<'_>) {
            self.0(object);
        }
    }

    Anonymous(write_fields)
}

/// Appends fields to a JSON object whose opening brace has been written.
struct Object<'a>(&'a mut Vec<u8>);

impl Object<'_> {
    /// Writes a field. Its name must need no escapes.
    fn field(&mut self, name: &'static str, value: &impl GoValue) {
        if self.0.last() != Some(&b'{') {
            self.0.push(b',');
        }
        self.0.push(b'"');
        self.0.extend_from_slice(name.as_bytes());
        self.0.extend_from_slice(b"\":");
        value.write(self.0);
    }

    /// Writes a field unless it has its zero value, like Go's tag `omitempty`.
    fn unless_zero(&mut self, name: &'static str, value: &impl GoValue) {
        if !value.is_zero() {
            self.field(name, value);
        }
    }

    /// Writes the fields of an embedded struct directly into this object, as Go does.
    fn embed(&mut self, embedded: &Option<impl GoStruct>) {
        if let Some(embedded) = embedded {
            embedded.write_fields(self);
        }
    }
}

/// A value as Go encodes it.
trait GoValue {
    fn write(&self, out: &mut Vec<u8>);

    /// Whether this is a zero value, which Go's tag `omitempty` leaves out.
    fn is_zero(&self) -> bool;
}

impl<T: GoStruct> GoValue for T {
    fn write(&self, out: &mut Vec<u8>) {
        out.push(b'{');
        self.write_fields(&mut Object(out));
        out.push(b'}');
    }

    fn is_zero(&self) -> bool {
        false
    }
}

/// Encodes an `Option` like a Go pointer.
impl<T: GoValue> GoValue for Option<T> {
    fn write(&self, out: &mut Vec<u8>) {
        match self {
            Some(value) => value.write(out),
            None => out.extend(b"null"),
        }
    }

    fn is_zero(&self) -> bool {
        self.is_none()
    }
}

/// Encodes a `Vec` like a Go slice. An empty `Vec` becomes `null`, because a Go slice that nothing
/// was appended to is nil.
impl<T: GoValue> GoValue for Vec<T> {
    fn write(&self, out: &mut Vec<u8>) {
        (!self.is_empty()).then_some(Array(self)).write(out);
    }

    fn is_zero(&self) -> bool {
        self.is_empty()
    }
}

/// A Go slice that is never nil, so an empty one becomes `[]`.
struct Array<'a, T>(&'a [T]);

impl<T: GoValue> GoValue for Array<'_, T> {
    fn write(&self, out: &mut Vec<u8>) {
        out.push(b'[');
        for (index, item) in self.0.iter().enumerate() {
            if index > 0 {
                out.push(b',');
            }
            item.write(out);
        }
        out.push(b']');
    }

    fn is_zero(&self) -> bool {
        self.0.is_empty()
    }
}

impl GoValue for Bytes {
    fn write(&self, out: &mut Vec<u8>) {
        // No character of base64 needs an escape.
        out.push(b'"');
        out.extend_from_slice(STANDARD.encode(self).as_bytes());
        out.push(b'"');
    }

    fn is_zero(&self) -> bool {
        self.is_empty()
    }
}

macro_rules! scalars {
    ($($scalar:ty),*) => {$(
        impl GoValue for $scalar {
            fn write(&self, out: &mut Vec<u8>) {
                write_scalar(self, out);
            }

            fn is_zero(&self) -> bool {
                *self == <$scalar>::default()
            }
        }
    )*};
}

scalars!(bool, i32, u32, i64, u64, String);

fn write_scalar(value: &impl Serialize, out: &mut Vec<u8>) {
    let mut serializer = serde_json::Serializer::with_formatter(out, GoFormatter);
    value.serialize(&mut serializer).expect("a Vec accepts every write");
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

/// Encodes a value, followed by a newline.
fn line(value: &impl GoValue) -> Vec<u8> {
    let mut line = Vec::new();
    value.write(&mut line);
    line.push(b'\n');
    line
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
        assert_eq!(text(line(&kv)), r#"{"key":"YQ==","mod_revision":7}"#);
        assert_eq!(text(render(&Response::Status(Vec::new()), false)), "null");
    }

    #[test]
    fn strings_are_safe_in_html() {
        assert_eq!(
            text(line(&"a<b>&\"\n\u{2028}".to_owned())),
            r#""a\u003cb\u003e\u0026\"\n\u2028""#
        );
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
        let list = vec![pb::Member { id: 26, name: "a".into(), ..Default::default() }];
        assert_eq!(
            text(members(&None, &None, &list, false)),
            r#"{"members":[{"ID":26,"name":"a"}]}"#
        );
        assert_eq!(
            text(members(&None, &None, &list, true)),
            r#"{"header":null,"members":[{"ID":"1a","name":"a"}]}"#
        );
    }
}
