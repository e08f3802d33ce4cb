//! Asks one endpoint for its part of a report.
//!
//! The HTTP pages need no login, and a member serves them even before it is ready. They are
//! therefore fetched independently of the gRPC connection.

use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::time::Duration;

use balsa_proto::balsa::monitor::v1::{MembersRequest, TimelineRequest};
use balsa_proto::etcdserverpb::{Member, StatusRequest};
use http_body_util::{BodyExt as _, Limited};
use hyper::http::{Request, StatusCode};
use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage};
use serde_json::{Value, json};
use tokio::time::timeout;
use tonic::body::Body;
use tonic::codegen::Service as _;
use tonic::{Code, Response, Status};

use crate::commands::{member, status};
use crate::connection::{Connection, fetch_page};
use crate::failure::Failure;
use crate::settings::Settings;

/// The files that come from the gRPC connection.
const CALL_FILES: [&str; 6] = [
    "status.json",
    "members.json",
    "cluster.json",
    "timeline.json",
    "slow-requests.json",
    "settings.json",
];

/// The maximum size of a member's settings.
const MAX_SETTINGS_BYTES: usize = 1 << 20;
/// How much of the body of an HTTP error is quoted, in characters.
const MAX_REASON_CHARS: usize = 200;

const NOT_OFFERED: &str = "the server does not offer this";

/// The text of a file, or why it is missing.
type Contents = Result<String, String>;

/// What one member has provided.
#[derive(Default)]
pub(super) struct Findings {
    pub endpoint: String,
    /// The member's id, if it is known.
    pub id: Option<u64>,
    /// The member's name; empty if it is unknown.
    pub name: String,
    /// The members of the cluster, as far as this member has listed them.
    pub members: Vec<Member>,
    pub files: BTreeMap<&'static str, Contents>,
}

impl Findings {
    /// The findings for a member that could not be asked.
    pub(super) fn failed(id: u64, endpoint: &str, why: &str) -> Findings {
        let files = BTreeMap::from([("status.json", Err(why.to_owned()))]);
        Findings { endpoint: endpoint.to_owned(), id: Some(id), files, ..Findings::default() }
    }

    pub(super) fn has_responded(&self) -> bool {
        self.files.values().any(Result::is_ok)
    }

    /// What the report calls the member.
    pub(super) fn label(&self) -> String {
        match self.id {
            _ if !self.name.is_empty() => self.name.escape_debug().to_string(),
            Some(id) if self.endpoint.is_empty() => format!("{id:x}"),
            _ => self.endpoint.clone(),
        }
    }

    /// Adds the files that another endpoint of the same member has provided.
    pub(super) fn merge(&mut self, mut other: Findings) {
        if !self.has_responded() && other.has_responded() {
            std::mem::swap(self, &mut other);
        }
        self.members.append(&mut other.members);
        for (name, contents) in other.files {
            if contents.is_ok() && self.files.get(name).is_none_or(Result::is_err) {
                self.files.insert(name, contents);
            }
        }
    }

    /// One line for each reason why files are missing.
    pub(super) fn missing(&self) -> Vec<String> {
        let mut by_reason = BTreeMap::<&str, Vec<&str>>::new();
        for (name, contents) in &self.files {
            if let Err(why) = contents {
                by_reason.entry(why).or_default().push(name);
            }
        }

        let label = self.label();
        if !self.has_responded() {
            let reasons: Vec<&str> = by_reason.into_keys().collect();
            return vec![format!("{label}: everything: {}", reasons.join("; "))];
        }
        by_reason
            .iter()
            .map(|(why, names)| format!("{label}: {}: {why}", names.join(", ")))
            .collect()
    }
}

/// Without a quorum, a probe responds only when its read has timed out, by default after 7 seconds.
const MIN_PROBE_TIMEOUT: Duration = Duration::from_secs(10);

/// Asks an endpoint for all files.
pub(super) async fn collect(settings: &Settings, endpoint: &str) -> Findings {
    let page = |path| fetch(settings, endpoint, path, &[StatusCode::OK]);
    // The response of a failed probe says what is wrong.
    let command_timeout = settings.command_timeout.max(MIN_PROBE_TIMEOUT);
    let patient = Settings { command_timeout, ..settings.clone() };
    let probe =
        |path| fetch(&patient, endpoint, path, &[StatusCode::OK, StatusCode::SERVICE_UNAVAILABLE]);

    let (mut findings, version, metrics, variables, health, readiness) = tokio::join!(
        call_all(settings, endpoint),
        page("/version"),
        page("/metrics"),
        page("/debug/vars"),
        probe("/health"),
        probe("/readyz?verbose"),
    );

    let raft = variables.and_then(|variables| raft_status(&variables));
    let id = raft.as_ref().ok().and_then(|raft| u64::from_str_radix(raft["id"].as_str()?, 16).ok());
    findings.id = findings.id.or(id);
    endpoint.clone_into(&mut findings.endpoint);
    findings.files.extend([
        ("version.json", version),
        ("metrics.txt", metrics),
        ("raft.json", raft.map(|raft| format!("{raft:#}\n"))),
        ("health.json", health),
        ("readyz.txt", readiness),
    ]);
    findings
}

/// Takes the Raft status out of `/debug/vars`. The rest must stay out of the report, because etcd
/// shows its command line there.
fn raft_status(variables: &str) -> Result<Value, String> {
    let variables: Value = serde_json::from_str(variables).map_err(|_| "the page is not JSON")?;
    let status = variables.get("raft.status").filter(|status| status.is_object());
    status.cloned().ok_or_else(|| NOT_OFFERED.to_owned())
}

/// Returns the body of a page, if its status is one of `accepted`.
async fn fetch(
    settings: &Settings,
    endpoint: &str,
    path: &str,
    accepted: &[StatusCode],
) -> Contents {
    let page = fetch_page(settings, endpoint, path).await?;
    let parsed = page.strip_prefix("HTTP/").and_then(|page| {
        let status = page.split(' ').nth(1)?.parse().ok()?;
        Some((status, page.split_once("\r\n\r\n")?.1))
    });
    match parsed {
        Some((status, body)) if accepted.contains(&status) => Ok(body.to_owned()),
        Some((status, body)) => Err(http_failure(status, body)),
        None => Err("the port serves no HTTP pages".to_owned()),
    }
}

fn http_failure(status: StatusCode, body: &str) -> String {
    // etcd's gRPC server responds with 415 to a request for a page.
    if status == StatusCode::NOT_FOUND || status == StatusCode::UNSUPPORTED_MEDIA_TYPE {
        return NOT_OFFERED.to_owned();
    }
    let line = body.lines().next().unwrap_or_default();
    let line: String = line.chars().filter(|c| !c.is_control()).take(MAX_REASON_CHARS).collect();
    if line.is_empty() { status.to_string() } else { line }
}

/// Gets the [`CALL_FILES`].
async fn call_all(settings: &Settings, endpoint: &str) -> Findings {
    let config = settings.connection();
    let open = async { Ok(Connection::open(&config, endpoint).await?) };
    let mut connection = match within(settings, open).await {
        Ok(connection) => connection,
        Err(why) => {
            let files = CALL_FILES.map(|name| (name, Err(why.clone()))).into();
            return Findings { files, ..Findings::default() };
        }
    };

    // If the login fails, go on: the server may need none, or accept the client's certificate.
    let login =
        within(settings, status::log_in_if_leader_is_known(&mut connection, settings)).await;

    let (status, list, cluster, timeline, flags) = tokio::join!(
        call(settings, async { connection.maintenance().status(StatusRequest {}).await }),
        within(settings, member::list_all(connection.clone(), false)),
        call(settings, async { connection.monitor().members(MembersRequest {}).await }),
        call(settings, async { connection.monitor().timeline(TimelineRequest::default()).await }),
        timeout(settings.command_timeout, fetch_settings(connection.clone())),
    );

    let id = status.as_ref().ok().and_then(|status| Some(status.header.as_ref()?.member_id));
    let members = list.as_ref().map(|list| list.members.clone()).unwrap_or_default();
    let is_limited = cluster.as_ref().is_ok_and(|cluster| !cluster.is_root);

    let mut timeline = to_json("balsa.monitor.v1.TimelineResponse", timeline);
    let slow_requests = match &mut timeline {
        Ok(_) if is_limited => Err("only the role root may see them".to_owned()),
        Ok(timeline) => {
            let requests = timeline.as_object_mut().and_then(|all| all.remove("slowRequests"));
            Ok(requests.unwrap_or(json!([])))
        }
        Err(why) => Err(why.clone()),
    };

    let contents = [
        to_json("etcdserverpb.StatusResponse", status),
        to_json("etcdserverpb.MemberListResponse", list),
        to_json("balsa.monitor.v1.MembersResponse", cluster),
        timeline,
        slow_requests,
        flags.unwrap_or_else(|_| Err(describe(&Failure::deadline()))),
    ];
    let contents = contents.map(|json| match (json, &login) {
        (Ok(json), _) => Ok(format!("{json:#}\n")),
        (Err(why), Err(login)) if why != NOT_OFFERED => Err(format!("the login failed: {login}")),
        (Err(why), _) => Err(why),
    });
    let files = CALL_FILES.into_iter().zip(contents).collect();
    Findings { id, members, files, ..Findings::default() }
}

/// Fetches a member's settings. This page is requested on the gRPC connection, because only there
/// does a certificate identify a user.
async fn fetch_settings(mut connection: Connection) -> Result<Value, String> {
    let request = Request::get("/debug/settings").body(Body::empty()).expect("the path is valid");
    let response = connection.call(request).await.map_err(|error| error.to_string())?;

    let status = response.status();
    let body = Limited::new(response.into_body(), MAX_SETTINGS_BYTES).collect().await;
    let body = body.map_err(|error| error.to_string())?.to_bytes();
    if status != StatusCode::OK {
        return Err(http_failure(status, &String::from_utf8_lossy(&body)));
    }
    serde_json::from_slice(&body).map_err(|_| NOT_OFFERED.to_owned())
}

/// Waits for a gRPC call, within the command timeout.
async fn call<T>(
    settings: &Settings,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, String> {
    match within(settings, async { Ok(call.await) }).await? {
        Ok(response) => Ok(response.into_inner()),
        Err(status) if status.code() == Code::Unimplemented => Err(NOT_OFFERED.to_owned()),
        Err(status) => Err(describe(&status.into())),
    }
}

async fn within<T>(
    settings: &Settings,
    step: impl Future<Output = Result<T, Failure>>,
) -> Result<T, String> {
    let outcome = timeout(settings.command_timeout, step).await;
    outcome.unwrap_or_else(|_| Err(Failure::deadline())).map_err(|failure| describe(&failure))
}

fn describe(failure: &Failure) -> String {
    failure.message().to_owned()
}

/// Converts a response of the protobuf type `name` to JSON.
fn to_json(name: &str, response: Result<impl Message, String>) -> Result<Value, String> {
    static TYPES: LazyLock<DescriptorPool> = LazyLock::new(|| {
        DescriptorPool::decode(balsa_proto::FILE_DESCRIPTOR_SET)
            .expect("decode the built-in descriptors")
    });

    let descriptor = TYPES.get_message_by_name(name).expect("the type is built in");
    let mut message = DynamicMessage::new(descriptor);
    message.transcode_from(&response?).map_err(|error| error.to_string())?;
    serde_json::to_value(message).map_err(|error| error.to_string())
}
