//! The `json` format: one value per line, with the API's field names.
//!
//! As in the Go client's encoding, zero-valued fields are omitted, and bytes are base64.

use balsa_go_syntax::format_duration;
use balsa_proto::etcdserverpb::{
    DeleteRangeResponse, HashKvResponse, LeaseTimeToLiveResponse, Member, PutResponse,
    RangeResponse, ResponseHeader, StatusResponse, TxnResponse, WatchResponse, response_op,
};
use balsa_proto::mvccpb::{Event, KeyValue};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use super::{AuthContent, AuthResponse, Health, Response};

/// Formats a response. `hex` affects only the ids in a list of members.
pub fn render(response: &Response, hex: bool) -> String {
    let value = match response {
        Response::Put(response) => put(response),
        Response::Get(response) => range(response),
        Response::Del(response) => delete(response),
        Response::Txn(response) => txn(response),
        Response::Watch(response) => watch(response),
        Response::LeaseGranted(granted) => begin_with_header_fields(granted.header.as_ref())
            .raw("ID", &granted.id.to_string())
            .raw("TTL", &granted.ttl.to_string())
            .raw("Error", &string(&granted.error))
            .end(),
        Response::LeaseRevoked(_, response) => {
            Object::new().optional("header", response.header.as_ref().map(header)).end()
        }
        Response::LeaseRenewed(renewed) => begin_with_header_fields(renewed.header.as_ref())
            .raw("ID", &renewed.id.to_string())
            .raw("TTL", &renewed.ttl.to_string())
            .end(),
        Response::LeaseTime(time) => lease_time(&time.response),
        Response::Leases(list) => {
            let leases = list.leases.iter();
            let leases = leases.map(|lease| Object::new().raw("id", &lease.id.to_string()).end());
            begin_with_header_fields(list.header.as_ref())
                .raw("leases", &array(&leases.collect::<Vec<_>>()))
                .end()
        }
        Response::Members(list) => members(list.header.as_ref(), None, &list.members, hex),
        Response::Changed(changed) => {
            members(changed.header.as_ref(), changed.member.as_ref(), &changed.members, hex)
        }
        Response::Alarms(alarms) => {
            let raised = alarms.alarms.iter().map(|raised| {
                Object::new()
                    .number("memberID", raised.member_id)
                    .number("alarm", raised.alarm)
                    .end()
            });
            let response_header = alarms.header.as_ref().map(header);
            Object::new().optional("header", response_header).list("alarms", raised).end()
        }
        Response::Auth(response) => auth(response),
        // All fields of etcd's response are empty.
        Response::Moved(_) => Object::new().end(),
        Response::Health(list) => nullable(list.iter().map(health)),
        Response::Status(list) => nullable(
            list.iter().map(|(endpoint, value)| with_endpoint(endpoint, "Status", status(value))),
        ),
        Response::Hash(list) => nullable(
            list.iter().map(|(endpoint, value)| with_endpoint(endpoint, "HashKV", hash(value))),
        ),
    };
    value + "\n"
}

/// A JSON object under construction. Each method except `raw` omits fields with a zero value.
struct Object(String);

impl Object {
    fn new() -> Object {
        Object("{".to_owned())
    }

    fn number<N: Into<i128>>(self, name: &str, value: N) -> Object {
        let value = value.into();
        if value == 0 { self } else { self.raw(name, &value.to_string()) }
    }

    fn flag(self, name: &str, value: bool) -> Object {
        if value { self.raw(name, "true") } else { self }
    }

    fn text(self, name: &str, value: &str) -> Object {
        if value.is_empty() { self } else { self.raw(name, &string(value)) }
    }

    fn bytes(self, name: &str, value: &[u8]) -> Object {
        if value.is_empty() { self } else { self.raw(name, &string(&STANDARD.encode(value))) }
    }

    fn list(self, name: &str, values: impl Iterator<Item = String>) -> Object {
        let values: Vec<String> = values.collect();
        if values.is_empty() { self } else { self.raw(name, &array(&values)) }
    }

    fn optional(self, name: &str, value: Option<String>) -> Object {
        match value {
            Some(value) => self.raw(name, &value),
            None => self,
        }
    }

    fn raw(mut self, name: &str, value: &str) -> Object {
        if self.0.len() > 1 {
            self.0.push(',');
        }
        self.0 += &string(name);
        self.0.push(':');
        self.0 += value;
        self
    }

    fn end(self) -> String {
        self.0 + "}"
    }
}

fn auth(response: &AuthResponse) -> String {
    let object = Object::new().optional("header", response.header.as_ref().map(header));
    let object = match &response.content {
        AuthContent::Done(_) => object,
        AuthContent::Status(is_enabled, revision) => {
            object.flag("enabled", *is_enabled).number("authRevision", *revision)
        }
        AuthContent::Users(names) => object.list("users", names.iter().map(|name| string(name))),
        AuthContent::Roles(names) | AuthContent::User(_, names) => {
            object.list("roles", names.iter().map(|name| string(name)))
        }
        AuthContent::Role(_, permissions) => {
            let permissions = permissions.iter().map(|it| {
                let object = Object::new().number("permType", it.perm_type);
                object.bytes("key", &it.key).bytes("range_end", &it.range_end).end()
            });
            object.list("perm", permissions)
        }
    };
    object.end()
}

fn put(response: &PutResponse) -> String {
    Object::new()
        .optional("header", response.header.as_ref().map(header))
        .optional("prev_kv", response.prev_kv.as_ref().map(key_value))
        .end()
}

fn range(response: &RangeResponse) -> String {
    Object::new()
        .optional("header", response.header.as_ref().map(header))
        .list("kvs", response.kvs.iter().map(key_value))
        .flag("more", response.more)
        .number("count", response.count)
        .end()
}

fn delete(response: &DeleteRangeResponse) -> String {
    Object::new()
        .optional("header", response.header.as_ref().map(header))
        .number("deleted", response.deleted)
        .list("prev_kvs", response.prev_kvs.iter().map(key_value))
        .end()
}

fn txn(response: &TxnResponse) -> String {
    let operations = response.responses.iter().map(|operation| {
        let content = match &operation.response {
            Some(response_op::Response::ResponseRange(response)) => {
                Object::new().raw("response_range", &range(response))
            }
            Some(response_op::Response::ResponsePut(response)) => {
                Object::new().raw("response_put", &put(response))
            }
            Some(response_op::Response::ResponseDeleteRange(response)) => {
                Object::new().raw("response_delete_range", &delete(response))
            }
            Some(response_op::Response::ResponseTxn(response)) => {
                Object::new().raw("response_txn", &txn(response))
            }
            None => Object::new(),
        };
        Object::new().raw("Response", &content.end()).end()
    });
    Object::new()
        .optional("header", response.header.as_ref().map(header))
        .flag("succeeded", response.succeeded)
        .list("responses", operations)
        .end()
}

/// In etcdctl, this response is a Go struct, not a message of the API. So its fields have their Go
/// names, and none is omitted.
fn watch(response: &WatchResponse) -> String {
    Object::new()
        .raw("Header", &response.header.as_ref().map_or_else(|| "{}".to_owned(), header))
        .raw("Events", &nullable(response.events.iter().map(event)))
        .raw("CompactRevision", &response.compact_revision.to_string())
        .raw("Canceled", &response.canceled.to_string())
        .raw("Created", &response.created.to_string())
        .raw("CancelReason", &string(&response.cancel_reason))
        .end()
}

fn event(event: &Event) -> String {
    Object::new()
        .number("type", event.r#type)
        .optional("kv", event.kv.as_ref().map(key_value))
        .optional("prev_kv", event.prev_kv.as_ref().map(key_value))
        .end()
}

/// Starts an object with the header's fields inlined rather than nested under `header`. All lease
/// responses but one have this form.
fn begin_with_header_fields(header: Option<&ResponseHeader>) -> Object {
    header.map_or_else(Object::new, header_fields)
}

fn lease_time(response: &LeaseTimeToLiveResponse) -> String {
    begin_with_header_fields(response.header.as_ref())
        .raw("id", &response.id.to_string())
        .raw("ttl", &response.ttl.to_string())
        .raw("granted-ttl", &response.granted_ttl.to_string())
        .raw("keys", &nullable(response.keys.iter().map(|key| string(&STANDARD.encode(key)))))
        .end()
}

/// A list of members, with the added member if there is one.
fn members(
    response_header: Option<&ResponseHeader>,
    added: Option<&Member>,
    list: &[Member],
    hex: bool,
) -> String {
    if !hex {
        return Object::new()
            .optional("header", response_header.map(header))
            .optional("member", added.map(member))
            .list("members", list.iter().map(member))
            .end();
    }
    let response_header = response_header.map_or_else(|| "null".to_owned(), hex_header);
    Object::new()
        .raw("header", &response_header)
        .optional("member", added.map(hex_member))
        .raw("members", &array(&list.iter().map(hex_member).collect::<Vec<_>>()))
        .end()
}

fn member(member: &Member) -> String {
    with_member_fields(Object::new().number("ID", member.id), member)
}

fn hex_member(member: &Member) -> String {
    with_member_fields(Object::new().raw("ID", &string(&format!("{:x}", member.id))), member)
}

fn with_member_fields(object: Object, member: &Member) -> String {
    object
        .text("name", &member.name)
        .list("peerURLs", member.peer_ur_ls.iter().map(|url| string(url)))
        .list("clientURLs", member.client_ur_ls.iter().map(|url| string(url)))
        .flag("isLearner", member.is_learner)
        .end()
}

fn health(health: &Health) -> String {
    Object::new()
        .raw("endpoint", &string(&health.endpoint))
        .raw("health", &health.error.is_none().to_string())
        .raw("took", &string(&health.took.map(format_duration).unwrap_or_default()))
        .text("error", health.error.as_deref().unwrap_or_default())
        .end()
}

fn with_endpoint(endpoint: &str, name: &str, value: String) -> String {
    Object::new().raw("Endpoint", &string(endpoint)).raw(name, &value).end()
}

fn status(status: &StatusResponse) -> String {
    let downgrade = status.downgrade_info.as_ref().map(|info| {
        Object::new()
            .flag("enabled", info.enabled)
            .text("targetVersion", &info.target_version)
            .end()
    });
    Object::new()
        .optional("header", status.header.as_ref().map(header))
        .text("version", &status.version)
        .number("dbSize", status.db_size)
        .number("leader", status.leader)
        .number("raftIndex", status.raft_index)
        .number("raftTerm", status.raft_term)
        .number("raftAppliedIndex", status.raft_applied_index)
        .list("errors", status.errors.iter().map(|error| string(error)))
        .number("dbSizeInUse", status.db_size_in_use)
        .flag("isLearner", status.is_learner)
        .text("storageVersion", &status.storage_version)
        .number("dbSizeQuota", status.db_size_quota)
        .optional("downgradeInfo", downgrade)
        .end()
}

fn hash(hash: &HashKvResponse) -> String {
    Object::new()
        .optional("header", hash.header.as_ref().map(header))
        .number("hash", hash.hash)
        .number("compact_revision", hash.compact_revision)
        .number("hash_revision", hash.hash_revision)
        .end()
}

fn header(header: &ResponseHeader) -> String {
    header_fields(header).end()
}

fn header_fields(header: &ResponseHeader) -> Object {
    Object::new()
        .number("cluster_id", header.cluster_id)
        .number("member_id", header.member_id)
        .number("revision", header.revision)
        .number("raft_term", header.raft_term)
}

fn hex_header(header: &ResponseHeader) -> String {
    Object::new()
        .raw("cluster_id", &string(&format!("{:x}", header.cluster_id)))
        .raw("member_id", &string(&format!("{:x}", header.member_id)))
        .number("revision", header.revision)
        .number("raft_term", header.raft_term)
        .end()
}

fn key_value(kv: &KeyValue) -> String {
    Object::new()
        .bytes("key", &kv.key)
        .number("create_revision", kv.create_revision)
        .number("mod_revision", kv.mod_revision)
        .number("version", kv.version)
        .bytes("value", &kv.value)
        .number("lease", kv.lease)
        .end()
}

/// A list that is `null` if it is empty.
fn nullable(values: impl Iterator<Item = String>) -> String {
    let values: Vec<String> = values.collect();
    if values.is_empty() { "null".to_owned() } else { array(&values) }
}

fn array(values: &[String]) -> String {
    format!("[{}]", values.join(","))
}

/// A JSON string. As in Go, characters that are special in HTML are escaped.
fn string(text: &str) -> String {
    let quoted = serde_json::Value::from(text).to_string();
    let mut escaped = String::with_capacity(quoted.len());
    for character in quoted.chars() {
        match character {
            '<' | '>' | '&' | '\u{2028}' | '\u{2029}' => {
                escaped += &format!("\\u{:04x}", u32::from(character))
            }
            other => escaped.push(other),
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zero_values_are_omitted() {
        let kv = KeyValue { key: "a".into(), mod_revision: 7, ..KeyValue::default() };
        assert_eq!(key_value(&kv), r#"{"key":"YQ==","mod_revision":7}"#);
        assert_eq!(render(&Response::Status(Vec::new()), false), "null\n");
    }

    #[test]
    fn strings_are_safe_in_html() {
        assert_eq!(string("a<b>&\"\n\u{2028}"), r#""a\u003cb\u003e\u0026\"\n\u2028""#);
    }
}
