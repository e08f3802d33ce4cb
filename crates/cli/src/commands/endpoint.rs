//! `endpoint health|status|hashkv`: queries each endpoint separately.

use balsa_proto::etcdserverpb::alarm_request::AlarmAction;
use balsa_proto::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmType, HashKvRequest, RangeRequest, StatusRequest,
    StatusResponse,
};
use tokio::task::LocalSet;
use tokio::time::Instant;

use super::{member, print_help, print_response};
use crate::args::{EndpointArgs, EndpointCommand, GlobalFlags, Probe};
use crate::connection::{Connection, RequestKind, fetch_page, run_request};
use crate::failure::{ExitKind, Failure};
use crate::print::{Format, Health, Response, unhealthy};
use crate::settings::Settings;
use crate::terminal;

/// Queries the endpoints, and prints their responses.
///
/// # Errors
/// An endpoint did not respond, or is unhealthy.
pub(crate) async fn run(globals: &GlobalFlags, args: EndpointArgs) -> Result<(), Failure> {
    let command = match args.command {
        None => return print_help(&["endpoint"], &[]),
        Some(EndpointCommand::Other(words)) => return print_help(&["endpoint"], &words),
        Some(command) => command,
    };

    let settings = Settings::resolve_with_cluster(globals, args.cluster)?;
    let includes_replicas = matches!(command, EndpointCommand::Hashkv { .. });
    let endpoints = find_endpoints(&settings, includes_replicas).await?;
    match command {
        EndpointCommand::Status { .. } => status(&settings, endpoints).await,
        EndpointCommand::Hashkv { rev, .. } => hash(&settings, endpoints, rev).await,
        EndpointCommand::Health { probe, .. } => health(&settings, endpoints, probe).await,
        // `Other` has already returned above.
        EndpointCommand::Other(_) => Ok(()),
    }
}

/// Returns the endpoints to query. With `--cluster`, these are the client URLs of all voters and
/// learners. Otherwise they are the configured endpoints.
pub(crate) async fn endpoints(settings: &Settings) -> Result<Vec<String>, Failure> {
    find_endpoints(settings, false).await
}

async fn find_endpoints(
    settings: &Settings,
    includes_replicas: bool,
) -> Result<Vec<String>, Failure> {
    if !settings.cluster {
        return Ok(settings.endpoints.clone());
    }

    let list = run_request(settings, &settings.endpoints, RequestKind::Read, async |connection| {
        if includes_replicas {
            member::list_all(connection, true).await
        } else {
            member::list(connection, true).await
        }
    })
    .await
    .map_err(|failure| {
        let message = format!(
            "failed to fetch endpoints from etcd cluster member list: {}",
            failure.message()
        );
        Failure { message: Some(message), ..failure }
    })?;

    for member in list.members.iter().filter(|member| member.client_ur_ls.is_empty()) {
        let id = member.id;
        terminal::print_note(format_args!("member {id:x} is skipped: it has not started yet"));
    }

    Ok(list.members.into_iter().flat_map(|member| member.client_ur_ls).collect())
}

async fn status(settings: &Settings, endpoints: Vec<String>) -> Result<(), Failure> {
    let queried = query_all(settings, endpoints, async |settings, endpoint| {
        run_request(settings, endpoint, RequestKind::Read, async |connection| {
            Ok(connection.maintenance().status(StatusRequest {}).await?.into_inner())
        })
        .await
    });

    let mut responses = Vec::new();
    let mut failed = false;
    for (endpoint, response) in queried.await? {
        match response {
            Ok(response) => responses.push((endpoint, response)),
            Err(failure) => {
                failed = true;
                print_failure(
                    &format!("Failed to get the status of endpoint {endpoint}"),
                    &failure,
                );
            }
        }
    }

    print_response(&Response::Status(responses), settings.output)?;
    if failed { Err(Failure::reported()) } else { Ok(()) }
}

async fn hash(settings: &Settings, endpoints: Vec<String>, revision: i64) -> Result<(), Failure> {
    let queried = query_all(settings, endpoints, async move |settings, endpoint| {
        run_request(settings, endpoint, RequestKind::Read, async |connection| {
            Ok(connection.maintenance().hash_kv(HashKvRequest { revision }).await?.into_inner())
        })
        .await
    });

    let mut responses = Vec::new();
    let mut last = None;
    for (endpoint, response) in queried.await? {
        match response {
            Ok(response) => responses.push((endpoint, response)),
            Err(failure) => {
                print_failure(&format!("Failed to get the hash of endpoint {endpoint}"), &failure);
                last = Some(Failure { hint: None, ..failure });
            }
        }
    }

    print_response(&Response::Hash(responses), settings.output)?;
    last.map_or(Ok(()), Err)
}

async fn health(
    settings: &Settings,
    endpoints: Vec<String>,
    probe: Option<Probe>,
) -> Result<(), Failure> {
    let queried = query_all(settings, endpoints, async move |settings, endpoint| match probe {
        Some(probe) => run_probe(settings, endpoint.concat(), probe).await,
        None => check_health(settings, endpoint).await,
    });

    let mut list: Vec<Health> = queried.await?.into_iter().map(|(_, health)| health).collect();
    // The fastest endpoints are printed first.
    list.sort_by_key(|health| health.took);

    if settings.output.format == Format::Simple {
        for health in &list {
            if let Some(error) = &health.error {
                terminal::print_error(unhealthy(health, error));
            }
        }
    }

    let healthy = list.iter().all(|health| health.error.is_none());
    print_response(&Response::Health(list), settings.output)?;
    if healthy { Ok(()) } else { Err(Failure::new(ExitKind::Error, "unhealthy cluster")) }
}

/// Queries all endpoints in parallel, each with the whole command timeout, so that an unreachable
/// one does not delay the others. The responses are in the order of the endpoints.
async fn query_all<T: 'static>(
    settings: &Settings,
    endpoints: Vec<String>,
    query: impl AsyncFn(&Settings, &[String]) -> T + Clone + 'static,
) -> Result<Vec<(String, T)>, Failure> {
    let local = LocalSet::new();
    let tasks: Vec<_> = endpoints
        .into_iter()
        .map(|endpoint| {
            let settings = settings.clone();
            let query = query.clone();
            local.spawn_local(async move {
                let response = query(&settings, std::slice::from_ref(&endpoint)).await;
                (endpoint, response)
            })
        })
        .collect();

    local
        .run_until(async move {
            let mut responses = Vec::with_capacity(tasks.len());
            for task in tasks {
                responses.push(task.await.map_err(|error| {
                    Failure::new(ExitKind::Error, format!("failed to query an endpoint: {error}"))
                })?);
            }
            Ok(responses)
        })
        .await
}

/// Asks one endpoint for the result of an HTTP probe.
async fn run_probe(settings: &Settings, endpoint: String, probe: Probe) -> Health {
    let started = Instant::now();
    let path = match probe {
        Probe::Livez => "/livez",
        Probe::Readyz => "/readyz",
    };
    let error = match fetch_page(settings, &endpoint, path).await {
        Ok(page) if page.split(' ').nth(1) == Some("200") => None,
        Ok(page) if page.starts_with("HTTP/") => {
            failed_check(&page).or(page.lines().next()).map(str::to_owned)
        }
        Ok(_) => Some("the response is not HTTP; does this port need TLS?".to_owned()),
        Err(error) => Some(error),
    };
    Health { endpoint, took: Some(started.elapsed()), error, probe: Some(path) }
}

/// The first failed check on the page of a probe, as `NAME failed: REASON`.
pub(crate) fn failed_check(page: &str) -> Option<&str> {
    page.lines().find_map(|line| line.strip_prefix("[-]"))
}

/// Checks one endpoint. A linearizable read proves that it has a leader and a quorum. Listing the
/// alarms proves that it can write its log, and shows whether it rejects requests.
async fn check_health(settings: &Settings, endpoint: &[String]) -> Health {
    let started = Instant::now();
    let outcome = run_request(settings, endpoint, RequestKind::Read, async |connection| {
        read(&connection).await?;
        let took = started.elapsed();
        let request = AlarmRequest { action: AlarmAction::Get.into(), ..Default::default() };
        let alarms = connection.maintenance().alarm(request).await;
        Ok((took, alarms.map(|response| response.into_inner().alarms)))
    })
    .await;

    let endpoint = endpoint.concat();
    match outcome {
        Ok((took, alarms)) => {
            let error = match alarms {
                Ok(alarms) if alarms.is_empty() => None,
                Ok(alarms) => Some(describe_alarms(&alarms)),
                Err(status) => {
                    terminal::print_note(format_args!("{endpoint}: {}", status.message()));
                    Some("Unable to fetch the alarm list".to_owned())
                }
            };
            Health { endpoint, took: Some(took), error, probe: None }
        }
        Err(failure) => {
            if let Some(hint) = &failure.hint {
                terminal::print_note(hint);
            }
            let error = Some(failure.message().to_owned());
            Health { endpoint, took: Some(started.elapsed()), error, probe: None }
        }
    }
}

/// Makes a linearizable read of an arbitrary key. "Permission denied" counts as success, since the
/// permission check also needs a quorum.
pub(crate) async fn read(connection: &Connection) -> Result<(), Failure> {
    let request = RangeRequest { key: "health".into(), ..Default::default() };
    match connection.kv().range(request).await.map_err(Failure::from) {
        Err(failure) if failure.message() == "etcdserver: permission denied" => Ok(()),
        other => other.map(|_| ()),
    }
}

/// An alarm in the errors of a member's status. Unlike a list of alarms, that needs no quorum.
pub(crate) struct StatusAlarm<'a> {
    pub name: &'a str,
    /// The member's id is decimal or hexadecimal, depending on etcd's version.
    id: &'a str,
}

impl StatusAlarm<'_> {
    /// Whether the id of the alarm's member meets a condition.
    pub(crate) fn has_id(&self, condition: impl Fn(u64) -> bool) -> bool {
        [10, 16].into_iter().any(|radix| u64::from_str_radix(self.id, radix).is_ok_and(&condition))
    }

    pub(crate) fn is_fence(&self) -> bool {
        self.name == "CORRUPT" && self.has_id(balsa_backup::is_fence_id)
    }

    pub(crate) fn is_corruption(&self) -> bool {
        self.name == "CORRUPT" && !self.is_fence()
    }
}

/// Finds the errors of the form `memberID:1 alarm:NOSPACE`.
pub(crate) fn alarms_in(status: &StatusResponse) -> impl Iterator<Item = StatusAlarm<'_>> {
    let alarms = status.errors.iter().filter_map(|error| error.trim().split_once("alarm:"));
    alarms.map(|(id, name)| StatusAlarm { name, id: id.trim().trim_start_matches("memberID:") })
}

fn describe_alarms(alarms: &[AlarmMember]) -> String {
    let names = alarms.iter().map(|alarm| match AlarmType::try_from(alarm.alarm) {
        Ok(AlarmType::Nospace) => "NOSPACE ",
        Ok(AlarmType::Corrupt) => "CORRUPT ",
        _ => "UNKNOWN ",
    });
    format!("Active Alarm(s): {}", names.collect::<String>())
}

/// Prints the failure of one endpoint.
pub(crate) fn print_failure(what: &str, failure: &Failure) {
    terminal::print_error(format_args!("{what} ({})", failure.message()));
    if let Some(hint) = &failure.hint {
        terminal::print_note(hint);
    }
}
