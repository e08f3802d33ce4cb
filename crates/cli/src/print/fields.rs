//! The `fields` format: all fields of a response, one per line, as `"Name" : value`.

use std::fmt::{Display, Write};

use balsa_go_syntax::{format_duration, quote};
use balsa_proto::etcdserverpb::{
    AlarmResponse, DeleteRangeResponse, HashKvResponse, LeaseTimeToLiveResponse,
    MemberListResponse, PutResponse, RangeResponse, ResponseHeader, StatusResponse, TxnResponse,
    WatchResponse, response_op,
};
use balsa_proto::mvccpb::KeyValue;

use super::{AuthContent, AuthResponse, Health, Response, alarm_name, event_type};

/// Formats a response. `None` if the format does not support it. `hex` affects ids, not keys and
/// values.
pub(crate) fn render(response: &Response, hex: bool) -> Option<String> {
    let mut fields = Fields { text: String::new(), hex };
    match response {
        Response::Put(response) => fields.put(response),
        Response::Get(response) => fields.get(response),
        Response::Del(response) => fields.del(response),
        Response::Txn(response) => fields.txn(response),
        Response::Watch(response) => fields.changes(response),
        Response::LeaseGranted(granted) => {
            fields.lease(granted.header.as_ref(), granted.id, granted.ttl);
        }
        Response::LeaseRevoked(_, response) => fields.header(response.header.as_ref()),
        Response::LeaseRenewed(renewed) => {
            fields.lease(renewed.header.as_ref(), renewed.id, renewed.ttl);
        }
        Response::LeaseTime(time) => fields.lease_time(&time.response),
        Response::Leases(list) => {
            fields.header(list.header.as_ref());
            list.leases.iter().for_each(|lease| fields.lease_id("ID", lease.id));
        }
        Response::Members(list) => fields.members(list),
        Response::Alarms(alarms) => fields.alarms(alarms),
        Response::Auth(response) => fields.auth(response)?,
        Response::Changed(_) | Response::Moved(_) => return None,
        Response::Health(list) => list.iter().for_each(|health| fields.health(health)),
        Response::Status(list) => {
            list.iter().for_each(|(endpoint, status)| fields.status(endpoint, status))
        }
        Response::Hash(list) => {
            list.iter().for_each(|(endpoint, hash)| fields.hash(endpoint, hash))
        }
    }

    Some(fields.text)
}

struct Fields {
    text: String,
    hex: bool,
}

impl Fields {
    fn put(&mut self, response: &PutResponse) {
        self.header(response.header.as_ref());
        if let Some(previous) = &response.prev_kv {
            self.key_value("Prev", previous);
        }
    }

    /// Formats a response about users or roles. Returns `None` for the responses that etcdctl
    /// cannot print in this format.
    fn auth(&mut self, response: &AuthResponse) -> Option<()> {
        self.header(response.header.as_ref());
        match &response.content {
            AuthContent::Done(_) => {}
            AuthContent::Roles(names) => {
                self.text += "\"Roles\" :";
                self.text.extend(names.iter().map(|name| format!(" {}", quote(name.as_bytes()))));
                self.text += "\n";
            }
            AuthContent::Role(_, permissions) => {
                for permission in permissions {
                    self.field("PermType", format!(" {}", permission.perm_type().as_str_name()));
                    self.quoted("Key", &permission.key);
                    self.quoted("RangeEnd", &permission.range_end);
                }
            }
            AuthContent::Status(..) | AuthContent::Users(_) | AuthContent::User(..) => return None,
        }
        Some(())
    }

    fn get(&mut self, response: &RangeResponse) {
        self.header(response.header.as_ref());
        response.kvs.iter().for_each(|kv| self.key_value("", kv));
        self.field("More", response.more);
        self.field("Count", response.count);
    }

    fn del(&mut self, response: &DeleteRangeResponse) {
        self.header(response.header.as_ref());
        self.field("Deleted", response.deleted);
        response.prev_kvs.iter().for_each(|kv| self.key_value("Prev", kv));
    }

    fn txn(&mut self, response: &TxnResponse) {
        self.header(response.header.as_ref());
        self.field("Succeeded", response.succeeded);
        for operation in &response.responses {
            match &operation.response {
                Some(response_op::Response::ResponsePut(response)) => self.put(response),
                Some(response_op::Response::ResponseRange(response)) => self.get(response),
                Some(response_op::Response::ResponseDeleteRange(response)) => self.del(response),
                Some(response_op::Response::ResponseTxn(response)) => self.txn(response),
                None => self.quoted("Unknown", b"<nil>"),
            }
        }
    }

    fn changes(&mut self, response: &WatchResponse) {
        self.header(response.header.as_ref());
        for event in &response.events {
            self.field("Type", event_type(event));
            if let Some(previous) = &event.prev_kv {
                self.key_value("Prev", previous);
            }
            self.key_value("", &event.kv.clone().unwrap_or_default());
        }
    }

    fn lease(&mut self, header: Option<&ResponseHeader>, id: i64, ttl: i64) {
        self.header(header);
        self.lease_id("ID", id);
        self.field("TTL", ttl);
    }

    fn lease_time(&mut self, response: &LeaseTimeToLiveResponse) {
        self.lease(response.header.as_ref(), response.id, response.ttl);
        self.field("GrantedTTL", response.granted_ttl);
        response.keys.iter().for_each(|key| self.quoted("Key", key));
    }

    fn members(&mut self, list: &MemberListResponse) {
        self.header(list.header.as_ref());
        for member in &list.members {
            self.id("ID", member.id);
            self.quoted("Name", member.name.as_bytes());
            member.peer_ur_ls.iter().for_each(|url| self.quoted("PeerURL", url.as_bytes()));
            member.client_ur_ls.iter().for_each(|url| self.quoted("ClientURL", url.as_bytes()));
            self.field("IsLearner", member.is_learner);
            self.end();
        }
    }

    fn alarms(&mut self, alarms: &AlarmResponse) {
        self.header(alarms.header.as_ref());
        for raised in &alarms.alarms {
            self.id("MemberID", raised.member_id);
            self.field("AlarmType", alarm_name(raised.alarm));
            self.end();
        }
    }

    fn health(&mut self, health: &Health) {
        self.quoted("Endpoint", health.endpoint.as_bytes());
        self.field("Health", health.error.is_none());
        self.field("Took", health.took.map(format_duration).unwrap_or_default());
        self.field("Error", health.error.as_deref().unwrap_or_default());
        self.end();
    }

    fn status(&mut self, endpoint: &str, status: &StatusResponse) {
        let downgrade = status.downgrade_info.clone().unwrap_or_default();
        self.header(status.header.as_ref());
        self.quoted("Version", status.version.as_bytes());
        self.quoted("StorageVersion", status.storage_version.as_bytes());
        self.field("DBSize", status.db_size);
        self.field("DBSizeInUse", status.db_size_in_use);
        self.field("DBSizeQuota", status.db_size_quota);
        self.field("Leader", status.leader);
        self.field("IsLearner", status.is_learner);
        self.field("RaftIndex", status.raft_index);
        self.field("RaftTerm", status.raft_term);
        self.field("RaftAppliedIndex", status.raft_applied_index);
        self.field("Errors", format_args!("[{}]", status.errors.join(" ")));
        self.quoted("Endpoint", endpoint.as_bytes());
        self.quoted("DowngradeTargetVersion", downgrade.target_version.as_bytes());
        self.field("DowngradeEnabled", downgrade.enabled);
        self.end();
    }

    fn hash(&mut self, endpoint: &str, hash: &HashKvResponse) {
        self.header(hash.header.as_ref());
        self.quoted("Endpoint", endpoint.as_bytes());
        self.field("Hash", hash.hash);
        self.field("HashRevision", hash.hash_revision);
        self.end();
    }

    fn header(&mut self, header: Option<&ResponseHeader>) {
        let header = header.cloned().unwrap_or_default();
        self.id("ClusterID", header.cluster_id);
        self.id("MemberID", header.member_id);
        // Responses that do not concern keys have no revision.
        if header.revision > 0 {
            self.field("Revision", header.revision);
        }
        self.field("RaftTerm", header.raft_term);
    }

    fn key_value(&mut self, prefix: &str, kv: &KeyValue) {
        self.quoted(format_args!("{prefix}Key"), &kv.key);
        self.field(format_args!("{prefix}CreateRevision"), kv.create_revision);
        self.field(format_args!("{prefix}ModRevision"), kv.mod_revision);
        self.field(format_args!("{prefix}Version"), kv.version);
        self.quoted(format_args!("{prefix}Value"), &kv.value);
        self.lease_id(format_args!("{prefix}Lease"), kv.lease);
    }

    /// The id of a lease. In hexadecimal it is padded with zeros, unlike other ids.
    fn lease_id(&mut self, name: impl Display, id: i64) {
        if self.hex {
            self.field(name, format_args!("{id:016x}"));
        } else {
            self.field(name, id);
        }
    }

    fn id(&mut self, name: impl Display, id: u64) {
        if self.hex {
            self.field(name, format_args!("{id:x}"));
        } else {
            self.field(name, id);
        }
    }

    fn quoted(&mut self, name: impl Display, value: &[u8]) {
        self.field(name, quote(value));
    }

    fn field(&mut self, name: impl Display, value: impl Display) {
        writeln!(self.text, "\"{name}\" : {value}").expect("writing to a String cannot fail");
    }

    /// Adds the empty line after each element of a list.
    fn end(&mut self) {
        self.text.push('\n');
    }
}
