//! `status`: shows whether the cluster is [healthy](balsa_health), and one row for each member.
//!
//! All endpoints are asked at once. A Balsa member reports on its whole cluster. In an [`etcd`]
//! cluster, each member must be asked separately.
//!
//! The first [`report`] that shows a serving cluster is printed, so a hung or partitioned endpoint
//! neither delays nor changes the verdict. A voter's report is preferred to a read replica's,
//! because a read replica cannot ask the other replicas.

mod etcd;
mod report;

use std::time::Duration;

use balsa_proto::balsa::monitor::v1::MembersRequest;
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::{Instant, timeout, timeout_at};
use tonic::Code;

use super::endpoint::failed_check;
use crate::args::GlobalFlags;
use crate::connection::{Connection, Servers, fetch_page, is_login_error};
use crate::failure::{ExitKind, Failure, NO_LEADER, RetryPolicy};
use crate::print::{Format, unsupported};
use crate::settings::Settings;
use crate::terminal;
use report::Report;

/// How long to wait for the other endpoints after one has reported that the cluster cannot serve.
///
/// This is also the minimum timeout of the command, because a member waits up to one second for its
/// peers before it responds.
const GRACE_PERIOD: Duration = Duration::from_secs(2);

const NOT_READY: &str = "the member is running, but serves no clients yet";

/// Prints the status.
///
/// # Errors
/// The cluster cannot serve, or it rejects the user.
pub(crate) async fn run(globals: &GlobalFlags) -> Result<(), Failure> {
    let settings = Settings::resolve(globals)?;
    let is_json = match settings.output.format {
        Format::Fields => return Err(unsupported("fields")),
        Format::Protobuf => return Err(unsupported("protobuf")),
        format => format == Format::Json,
    };
    // Rejects malformed endpoints.
    Servers::new(&settings, &settings.endpoints)?;

    let report = query_all(&settings).await?;
    if is_json {
        terminal::print(format!("{}\n", serde_json::json!(report)).as_bytes())?;
    } else {
        terminal::print(report.to_text().as_bytes())?;
        report.notes.iter().for_each(terminal::print_note);
    }
    if report.can_serve { Ok(()) } else { Err(Failure::reported()) }
}

/// Returns the status as text, followed by its notes.
///
/// # Errors
/// The cluster rejects the user.
pub(super) async fn describe(settings: &Settings) -> Result<String, Failure> {
    let report = query_all(settings).await?;
    let mut text = report.to_text();
    text.extend(report.notes.iter().map(|note| format!("\n{note}\n")));
    Ok(text)
}

async fn query_all(settings: &Settings) -> Result<Report, Failure> {
    let endpoints = &settings.endpoints;
    let mut queries: FuturesUnordered<_> = (0..endpoints.len())
        .map(|index| async move { (index, query(settings, &endpoints[index]).await) })
        .collect();

    let mut deadline = Instant::now() + settings.command_timeout.max(GRACE_PERIOD);
    let mut reports = Vec::new();
    let mut failures = vec![Failure::deadline(); endpoints.len()];
    while let Ok(Some((index, outcome))) = timeout_at(deadline, queries.next()).await {
        match outcome {
            Ok(report) if report.can_serve && report.is_complete => return Ok(report),
            Ok(report) => {
                reports.push(report);
                deadline = deadline.min(Instant::now() + GRACE_PERIOD);
            }
            Err(failure) => failures[index] = failure,
        }
    }

    let best = reports.into_iter().max_by_key(|report| (report.can_serve, report.responding()));
    if let Some(report) = best {
        return Ok(report);
    }
    match failures.iter().find(|failure| failure.retry == RetryPolicy::Never) {
        Some(rejection) => Err(rejection.clone()),
        None => Ok(Report::without_members(endpoints, &failures)),
    }
}

/// The cluster as one endpoint sees it.
async fn query(settings: &Settings, endpoint: &str) -> Result<Report, Failure> {
    let mut connection =
        match Connection::open(&settings.connection(), endpoint).await.map_err(Failure::from) {
            Ok(connection) => connection,
            Err(failure) => {
                let Some(reason) = waits_for(settings, endpoint).await else { return Err(failure) };
                let not_ready = Failure::new(ExitKind::Error, NOT_READY).with_hint(reason);
                return Err(Failure { retry: RetryPolicy::All, ..not_ready });
            }
        };
    let login = log_in_if_leader_is_known(&mut connection, settings).await;
    // Without a leader, go on: the server may need no login, or accept the client's certificate.
    if let Err(failure) = &login
        && failure.message() != NO_LEADER
    {
        return Err(Failure { exit: ExitKind::BadConnection, ..failure.clone() });
    }

    let report = match connection.monitor().members(MembersRequest {}).await {
        Ok(cluster) => Ok(Report::new(cluster.get_ref(), None)),
        Err(status) if status.code() == Code::Unimplemented => {
            etcd::query(settings, &connection).await
        }
        Err(status) => Err(status.into()),
    };
    if report.as_ref().is_err_and(|failure| is_login_error(failure.message())) {
        login?;
    }
    report
}

/// Logs in. If the server knows no leader, this fails at once instead of waiting for an election.
pub(super) async fn log_in_if_leader_is_known(
    connection: &mut Connection,
    settings: &Settings,
) -> Result<(), Failure> {
    let config = settings.connection();
    let mut strict = connection.clone().requiring_leader(true);
    match timeout(settings.dial_timeout, strict.log_in(&config)).await {
        Ok(login) => login?,
        // The leader may have failed just before the first attempt. By now the server has noticed,
        // and fails the second attempt at once.
        Err(_) => strict.log_in(&config).await?,
    }
    *connection = strict.requiring_leader(false);
    Ok(())
}

/// What the endpoint waits for, if it is a member that is running but not ready. Such a member
/// serves only its health checks.
async fn waits_for(settings: &Settings, endpoint: &str) -> Option<String> {
    let page = timeout(settings.dial_timeout, fetch_page(settings, endpoint, "/readyz")).await;
    let page = page.ok()?.ok().filter(|page| page.split(' ').nth(1) == Some("503"))?;
    let reason = failed_check(&page).and_then(|check| check.split_once("failed: "));
    Some(reason.map_or("its log says why", |(_, reason)| reason).to_owned())
}
