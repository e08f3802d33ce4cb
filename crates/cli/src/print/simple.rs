//! The `simple` format: short, human-readable text.

use balsa_go_syntax::{escape_hex, format_duration, quote};
use balsa_proto::authpb::{Permission, permission};
use balsa_proto::etcdserverpb::{
    AlarmMember, DeleteRangeResponse, PutResponse, RangeResponse, TxnResponse, WatchResponse,
    response_op,
};
use balsa_proto::mvccpb::KeyValue;

use super::{
    AuthContent, Health, LeaderTransfer, LeaseTime, MemberAction, MemberChange, Output, Response,
    alarm_name, event_type, table,
};
use crate::request::prefix_end;

/// Formats a response. Unhealthy endpoints are left out, because the command prints them to
/// standard error, using [`unhealthy`].
pub(crate) fn render(response: &Response, output: Output) -> Vec<u8> {
    let mut text = Vec::new();
    match response {
        Response::Put(response) => put(&mut text, response, output),
        Response::Get(response) => get(&mut text, response, output),
        Response::Del(response) => del(&mut text, response, output),
        Response::Txn(response) => txn(&mut text, response, output),
        Response::Watch(response) => changes(&mut text, response, output),
        Response::LeaseGranted(granted) => {
            let words = format!("lease {:016x} granted with TTL({}s)", granted.id, granted.ttl);
            line(&mut text, words.as_bytes());
        }
        Response::LeaseRevoked(id, _) => {
            line(&mut text, format!("lease {id:016x} revoked").as_bytes());
        }
        Response::LeaseRenewed(renewed) => {
            let words = format!("lease {:016x} keepalived with TTL({})", renewed.id, renewed.ttl);
            line(&mut text, words.as_bytes());
        }
        Response::LeaseTime(time) => lease_time(&mut text, time),
        Response::Leases(list) => {
            line(&mut text, format!("found {} leases", list.leases.len()).as_bytes());
            for lease in &list.leases {
                line(&mut text, format!("{:016x}", lease.id).as_bytes());
            }
        }
        Response::Members(list) => lists(&mut text, table::members(list)),
        Response::Changed(changed) => change(&mut text, changed),
        Response::Alarms(alarms) => {
            for AlarmMember { member_id, alarm } in &alarms.alarms {
                let words = format!("memberID:{member_id} alarm:{}", alarm_name(*alarm));
                line(&mut text, words.as_bytes());
            }
        }
        Response::Moved(LeaderTransfer { from, to, .. }) => {
            line(&mut text, format!("Leadership transferred from {from:x} to {to:x}").as_bytes());
        }
        Response::Auth(response) => {
            auth(&response.content).iter().for_each(|words| line(&mut text, words.as_bytes()))
        }
        Response::Health(list) => healthy(&mut text, list),
        Response::Status(list) => lists(&mut text, table::status(list)),
        Response::Hash(list) => lists(&mut text, table::hashes(list)),
    }

    text
}

/// The line for an unhealthy endpoint.
pub(crate) fn unhealthy(health: &Health, error: &str) -> String {
    let failed = health.probe.unwrap_or("failed to commit proposal");
    format!("{} is unhealthy: {failed}: {error}", health.endpoint)
}

/// Describes the key or the range of keys that a permission covers.
pub(crate) fn permitted_keys(key: &[u8], range_end: &[u8]) -> String {
    let key = String::from_utf8_lossy(key);
    match range_end {
        [] => key.into_owned(),
        [0] => format!("[{key}, <open ended>"),
        end => format!("[{key}, {})", String::from_utf8_lossy(end)),
    }
}

/// Formats a response about users or roles as lines of text.
fn auth(content: &AuthContent) -> Vec<String> {
    match content {
        AuthContent::Done(words) => vec![words.clone()],
        AuthContent::Status(is_enabled, revision) => vec![
            format!("Authentication Status: {is_enabled}"),
            format!("AuthRevision: {revision}"),
        ],
        AuthContent::Users(names) | AuthContent::Roles(names) => names.clone(),
        AuthContent::User(name, roles) => {
            let roles = roles.iter().fold("Roles:".to_owned(), |all, role| all + " " + role);
            vec![format!("User: {name}"), roles]
        }
        AuthContent::Role(name, permissions) => {
            let mut lines = vec![format!("Role {name}")];
            for (title, other) in
                [("KV Read:", permission::Type::Write), ("KV Write:", permission::Type::Read)]
            {
                lines.push(title.to_owned());
                lines.extend(
                    permissions
                        .iter()
                        .filter(|granted| granted.perm_type() != other)
                        .map(permission),
                );
            }
            lines
        }
    }
}

fn permission(Permission { key, range_end, .. }: &Permission) -> String {
    let keys = permitted_keys(key, range_end);
    if !key.is_empty() && prefix_end(key) == *range_end {
        format!("\t{keys} (prefix {})", String::from_utf8_lossy(key))
    } else {
        format!("\t{keys}")
    }
}

fn put(text: &mut Vec<u8>, response: &PutResponse, output: Output) {
    line(text, b"OK");
    if let Some(previous) = &response.prev_kv {
        key_value(text, previous, output);
    }
}

fn get(text: &mut Vec<u8>, response: &RangeResponse, output: Output) {
    response.kvs.iter().for_each(|kv| key_value(text, kv, output));
}

fn del(text: &mut Vec<u8>, response: &DeleteRangeResponse, output: Output) {
    line(text, response.deleted.to_string().as_bytes());
    response.prev_kvs.iter().for_each(|kv| key_value(text, kv, output));
}

fn txn(text: &mut Vec<u8>, response: &TxnResponse, output: Output) {
    line(text, if response.succeeded { b"SUCCESS" } else { b"FAILURE" });
    for operation in &response.responses {
        line(text, b"");
        match &operation.response {
            Some(response_op::Response::ResponsePut(response)) => put(text, response, output),
            Some(response_op::Response::ResponseRange(response)) => get(text, response, output),
            Some(response_op::Response::ResponseDeleteRange(response)) => {
                del(text, response, output)
            }
            Some(response_op::Response::ResponseTxn(response)) => txn(text, response, output),
            None => line(text, b"unexpected response without content"),
        }
    }
}

fn changes(text: &mut Vec<u8>, response: &WatchResponse, output: Output) {
    for event in &response.events {
        line(text, event_type(event).as_bytes());
        event.prev_kv.iter().chain(&event.kv).for_each(|kv| key_value(text, kv, output));
    }
}

fn lease_time(text: &mut Vec<u8>, time: &LeaseTime) {
    let LeaseTime { response, with_keys } = time;
    let id = response.id;
    let granted = response.granted_ttl;
    let remaining = response.ttl;
    if granted == 0 && remaining == -1 {
        return line(text, format!("lease {id:016x} already expired").as_bytes());
    }

    let words = format!("lease {id:016x} granted with TTL({granted}s), remaining({remaining}s)");
    let mut words = words.into_bytes();
    if *with_keys {
        words.extend_from_slice(b", attached keys([");
        words.extend_from_slice(&response.keys.join(&b' '));
        words.extend_from_slice(b"])");
    }

    line(text, &words);
}

/// Prints a membership change. For a new member, also prints the environment variables that it must
/// be started with.
fn change(text: &mut Vec<u8>, changed: &MemberChange) {
    let id = changed.id;
    let cluster = changed.header.as_ref().map_or(0, |header| header.cluster_id);
    let done = match &changed.action {
        MemberAction::Added { .. }
            if changed.member.as_ref().is_some_and(|member| member.is_learner) =>
        {
            "added as learner to"
        }
        MemberAction::Added { .. } => "added to",
        MemberAction::Removed => "removed from",
        MemberAction::Updated => "updated in",
        MemberAction::Promoted => "promoted in",
    };
    line(text, format!("Member {id:16x} {done} cluster {cluster:16x}").as_bytes());

    let MemberAction::Added { name, peer_urls } = &changed.action else { return };
    let entries = changed.members.iter().flat_map(|member| {
        let name = if member.id == id { name } else { &member.name };
        member.peer_ur_ls.iter().map(move |url| format!("{name}={url}"))
    });
    let cluster = entries.collect::<Vec<_>>().join(",");
    line(text, b"");
    for (variable, value) in [
        ("ETCD_NAME", name.as_str()),
        ("ETCD_INITIAL_CLUSTER", &cluster),
        ("ETCD_INITIAL_ADVERTISE_PEER_URLS", peer_urls),
        ("ETCD_INITIAL_CLUSTER_STATE", "existing"),
    ] {
        line(text, format!("{variable}={}", quote(value.as_bytes())).as_bytes());
    }
}

fn healthy(text: &mut Vec<u8>, list: &[Health]) {
    for health in list.iter().filter(|health| health.error.is_none()) {
        let took = health.took.map(format_duration).unwrap_or_default();
        let passed = health.probe.unwrap_or("successfully committed proposal");
        let words = format!("{} is healthy: {passed}: took = {took}", health.endpoint);
        line(text, words.as_bytes());
    }
}

fn lists(text: &mut Vec<u8>, rows: Vec<Vec<String>>) {
    rows.iter().for_each(|row| line(text, row.join(", ").as_bytes()));
}

fn key_value(text: &mut Vec<u8>, kv: &KeyValue, output: Output) {
    if !output.value_only {
        bytes(text, &kv.key, output.hex);
    }
    bytes(text, &kv.value, output.hex);
}

fn bytes(text: &mut Vec<u8>, bytes: &[u8], hex: bool) {
    if hex {
        line(text, escape_hex(bytes).as_bytes());
    } else {
        line(text, bytes);
    }
}

fn line(text: &mut Vec<u8>, words: &[u8]) {
    text.extend_from_slice(words);
    text.push(b'\n');
}
