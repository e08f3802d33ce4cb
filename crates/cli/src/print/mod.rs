//! Formats responses: one module for each format.

mod fields;
mod json;
mod simple;
mod table;

pub(crate) use balsa_go_syntax::table;
pub(crate) use balsa_health::format_size;
pub(crate) use simple::{permitted_keys, unhealthy};

use std::time::Duration;

use balsa_go_syntax::{escape_hex, quote};
use balsa_proto::authpb::Permission;
use balsa_proto::etcdserverpb::{
    AlarmResponse, AlarmType, DeleteRangeResponse, HashKvResponse, LeaseGrantResponse,
    LeaseKeepAliveResponse, LeaseLeasesResponse, LeaseRevokeResponse, LeaseTimeToLiveResponse,
    Member, MemberListResponse, PutResponse, RangeResponse, ResponseHeader, StatusResponse,
    TxnResponse, WatchResponse,
};
use balsa_proto::mvccpb::Event;
use balsa_proto::mvccpb::event::EventType;
use prost::Message;

use crate::failure::{ExitKind, Failure};

/// The output formats.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
    /// Short, human-readable text.
    Simple,
    /// One JSON value on a line.
    Json,
    /// A table, for lists of members and endpoints.
    Table,
    /// `"Name" : value`, one field per line.
    Fields,
    /// The response in protobuf, for `--write-out=protobuf`.
    Protobuf,
}

impl Format {
    /// Parses the name of a format.
    ///
    /// # Errors
    /// The name is unknown.
    pub(crate) fn parse(name: &str) -> Result<Format, Failure> {
        match name {
            "simple" => Ok(Format::Simple),
            "json" => Ok(Format::Json),
            "table" => Ok(Format::Table),
            "fields" => Ok(Format::Fields),
            "protobuf" => Ok(Format::Protobuf),
            _ => Err(Failure::new(ExitKind::BadFeature, "unsupported output format")
                .with_hint("--write-out takes simple, json, table, fields or protobuf")),
        }
    }
}

/// A format and its options.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Output {
    /// The format.
    pub format: Format,
    /// Whether to use hexadecimal: for keys and values in the `simple` format, and for ids in the
    /// `json` and `fields` formats.
    pub hex: bool,
    /// Whether the `simple` format prints values without their keys.
    pub value_only: bool,
}

/// The health of one endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Health {
    /// The endpoint as the user gave it.
    pub endpoint: String,
    /// The duration of the request. `None` if no request was sent.
    pub took: Option<Duration>,
    /// The error. `None` if the endpoint is healthy.
    pub error: Option<String>,
    /// The path of the HTTP probe that was asked, if no request was made through the API.
    pub probe: Option<&'static str>,
}

/// A completed membership change.
#[derive(Clone, Debug)]
pub(crate) struct MemberChange {
    /// The id of the changed member.
    pub id: u64,
    /// What was changed.
    pub action: MemberAction,
    /// The header of the response.
    pub header: Option<ResponseHeader>,
    /// The member, if it was added.
    pub member: Option<Member>,
    /// All members after the change.
    pub members: Vec<Member>,
    /// The response in protobuf, for `--write-out=protobuf`.
    pub protobuf: Vec<u8>,
}

/// The kind of a membership change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum MemberAction {
    /// The member was added, with the name and the URLs that the user gave.
    Added {
        /// The name.
        name: String,
        /// The URLs, separated by commas.
        peer_urls: String,
    },
    /// The member was removed.
    Removed,
    /// The member's URLs were replaced.
    Updated,
    /// The member was promoted from learner to voter.
    Promoted,
}

/// The name of an alarm type, or its number if the type is unknown.
fn alarm_name(number: i32) -> String {
    AlarmType::try_from(number)
        .map_or_else(|_| number.to_string(), |kind| kind.as_str_name().into())
}

/// The remaining TTL of a lease, for `lease timetolive`.
#[derive(Clone, Debug)]
pub(crate) struct LeaseTime {
    /// The response.
    pub response: LeaseTimeToLiveResponse,
    /// Whether the keys were requested.
    pub with_keys: bool,
}

/// The name of an event's type.
pub(crate) fn event_type(event: &Event) -> &'static str {
    match EventType::try_from(event.r#type) {
        Ok(EventType::Put) => "PUT",
        Ok(EventType::Delete) => "DELETE",
        Err(_) => "UNKNOWN",
    }
}

/// A leader transfer.
#[derive(Clone, Debug)]
pub(crate) struct LeaderTransfer {
    /// The previous leader.
    pub from: u64,
    /// The new leader.
    pub to: u64,
    /// The response in protobuf, for `--write-out=protobuf`.
    pub protobuf: Vec<u8>,
}

/// A response about users or roles.
#[derive(Clone, Debug)]
pub(crate) struct AuthResponse {
    /// The header of the response.
    pub header: Option<ResponseHeader>,
    /// The body of the response.
    pub content: AuthContent,
    /// The response in protobuf, for `--write-out=protobuf`.
    pub protobuf: Vec<u8>,
}

/// The body of a response about users or roles.
#[derive(Clone, Debug)]
pub(crate) enum AuthContent {
    /// A change was made, described by this message.
    Done(String),
    /// Whether authentication is enabled, and the auth revision.
    Status(bool, u64),
    /// The names of all users.
    Users(Vec<String>),
    /// The names of all roles.
    Roles(Vec<String>),
    /// A user and its roles.
    User(String, Vec<String>),
    /// A role and its permissions.
    Role(String, Vec<Permission>),
}

impl Output {
    /// For the commands that etcdctl lacks.
    ///
    /// # Errors
    /// The format is neither `simple` nor `json`.
    pub(crate) fn require_simple_or_json(&self) -> Result<(), Failure> {
        match self.format {
            Format::Simple | Format::Json => Ok(()),
            Format::Table => Err(unsupported("table")),
            Format::Fields => Err(unsupported("fields")),
            Format::Protobuf => Err(unsupported("protobuf")),
        }
    }

    /// Formats bytes for the terminal. Anything but printable text is quoted and escaped, so that a
    /// result takes one line and cannot contain terminal control sequences.
    pub(crate) fn display(&self, bytes: &[u8]) -> String {
        match str::from_utf8(bytes) {
            _ if self.hex => escape_hex(bytes),
            Ok(text) if !text.starts_with('"') && !text.contains(char::is_control) => {
                text.to_owned()
            }
            _ => quote(bytes),
        }
    }

    /// Rejects the format `table`. A command that cannot print a table calls this first, so that it
    /// fails before it changes anything or waits.
    ///
    /// # Errors
    /// The format is `table`.
    pub(crate) fn reject_table(&self) -> Result<(), Failure> {
        match self.format {
            Format::Table => Err(unsupported("table")),
            _ => Ok(()),
        }
    }

    /// Rejects the formats that cannot print the result of a membership change or a leader
    /// transfer. A command calls this before it sends its request.
    ///
    /// # Errors
    /// The format is `fields` or `table`.
    pub(crate) fn require_format_for_change(&self) -> Result<(), Failure> {
        match self.format {
            Format::Simple | Format::Json | Format::Protobuf => Ok(()),
            Format::Fields => Err(unsupported("fields")),
            Format::Table => Err(unsupported("table")),
        }
    }
}

/// The response to a command.
#[derive(Clone, Debug)]
pub(crate) enum Response {
    /// `put`.
    Put(PutResponse),
    /// `get`.
    Get(RangeResponse),
    /// `del`.
    Del(DeleteRangeResponse),
    /// `txn`.
    Txn(TxnResponse),
    /// `watch`: a batch of events, or a notification.
    Watch(WatchResponse),
    /// `lease grant`.
    LeaseGranted(LeaseGrantResponse),
    /// `lease revoke`, with the lease ID.
    LeaseRevoked(i64, LeaseRevokeResponse),
    /// `lease keep-alive`.
    LeaseRenewed(LeaseKeepAliveResponse),
    /// `lease timetolive`.
    LeaseTime(LeaseTime),
    /// `lease list`.
    Leases(LeaseLeasesResponse),
    /// `member list`.
    Members(MemberListResponse),
    /// `member add` and the other membership changes.
    Changed(MemberChange),
    /// `alarm list` and `alarm disarm`.
    Alarms(AlarmResponse),
    /// `auth`, `user` and `role`.
    Auth(AuthResponse),
    /// `move-leader`.
    Moved(LeaderTransfer),
    /// `endpoint health`, per endpoint.
    Health(Vec<Health>),
    /// `endpoint status`, per endpoint.
    Status(Vec<(String, StatusResponse)>),
    /// `endpoint hashkv`, per endpoint.
    Hash(Vec<(String, HashKvResponse)>),
}

impl Response {
    /// Formats the response. The result is bytes, since keys and values are bytes.
    ///
    /// # Errors
    /// The format does not support this response.
    pub(crate) fn render(&self, output: Output) -> Result<Vec<u8>, Failure> {
        match output.format {
            Format::Simple => Ok(simple::render(self, output)),
            Format::Json => Ok(json::render(self, output.hex)),
            Format::Fields => fields::render(self, output.hex)
                .map(String::into_bytes)
                .ok_or_else(|| unsupported("fields")),
            Format::Protobuf => encode(self).ok_or_else(|| unsupported("protobuf")),
            Format::Table => {
                table::render(self).map(String::into_bytes).ok_or_else(|| unsupported("table"))
            }
        }
    }
}

/// The failure for a format that a command does not support.
pub(crate) fn unsupported(format: &str) -> Failure {
    Failure::new(ExitKind::BadFeature, format!("{format} not supported as output format"))
}

/// Encodes the response as protobuf. Returns `None` for per-endpoint lists, for which the API has
/// no message.
fn encode(response: &Response) -> Option<Vec<u8>> {
    match response {
        Response::Put(response) => Some(response.encode_to_vec()),
        Response::Get(response) => Some(response.encode_to_vec()),
        Response::Del(response) => Some(response.encode_to_vec()),
        Response::Txn(response) => Some(response.encode_to_vec()),
        // etcdctl omits the same fields.
        Response::Watch(response) => Some(
            WatchResponse { watch_id: 0, cancel_reason: String::new(), ..response.clone() }
                .encode_to_vec(),
        ),
        Response::LeaseGranted(response) => Some(response.encode_to_vec()),
        Response::LeaseRevoked(_, response) => Some(response.encode_to_vec()),
        Response::LeaseRenewed(response) => Some(response.encode_to_vec()),
        Response::LeaseTime(time) => Some(time.response.encode_to_vec()),
        Response::Leases(response) => Some(response.encode_to_vec()),
        Response::Members(list) => Some(list.encode_to_vec()),
        Response::Changed(changed) => Some(changed.protobuf.clone()),
        Response::Alarms(alarms) => Some(alarms.encode_to_vec()),
        Response::Auth(response) => Some(response.protobuf.clone()),
        Response::Moved(moved) => Some(moved.protobuf.clone()),
        Response::Health(_) | Response::Status(_) | Response::Hash(_) => None,
    }
}
