//! `lease grant|revoke|timetolive|list|keep-alive`: creates, renews, shows and revokes leases.

use std::cell::Cell;
use std::ffi::OsString;

use balsa_client::lease::RENEWALS_PER_TTL;
use balsa_go_syntax::parse_int;
use balsa_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseLeasesRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest,
};
use tokio::time::{Duration, Instant, sleep_until, timeout_at};

use super::{bad_arguments, print_help, print_response};
use crate::args::{GlobalFlags, LeaseArgs, LeaseCommand};
use crate::connection::{Connection, RequestKind, Servers, run_request};
use crate::failure::{ExitKind, Failure};
use crate::print::{Format, LeaseTime, Response};
use crate::settings::Settings;
use crate::terminal;

/// Runs a subcommand.
///
/// # Errors
/// The arguments are invalid, or the request failed.
pub(crate) async fn run(globals: &GlobalFlags, args: LeaseArgs) -> Result<(), Failure> {
    match args.command {
        None => print_help(&["lease"], &[]),
        Some(LeaseCommand::Other(words)) => print_help(&["lease"], &words),
        Some(LeaseCommand::Grant { words }) => grant(globals, &words).await,
        Some(LeaseCommand::Revoke { words }) => revoke(globals, &words).await,
        Some(LeaseCommand::Timetolive { words, keys }) => {
            show_time(globals, &words, keys).await.map_err(as_connection_failure)
        }
        Some(LeaseCommand::List { .. }) => list(globals).await.map_err(as_connection_failure),
        Some(LeaseCommand::KeepAlive { words, once }) => {
            keep_alive(globals, &words, once).await.map_err(as_connection_failure)
        }
    }
}

async fn grant(globals: &GlobalFlags, words: &[OsString]) -> Result<(), Failure> {
    let ttl = only(words, "lease grant command needs TTL argument")?;
    let ttl = parse_int(&ttl, 10).map_err(|error| bad_arguments(&format!("bad TTL ({error})")))?;
    let settings = resolve(globals)?;
    // Retrying is safe. If the first response was lost, that lease is never renewed, and expires.
    let granted = request(&settings, RequestKind::Idempotent, async |connection| {
        Ok(connection.lease().lease_grant(LeaseGrantRequest { ttl, id: 0 }).await?.into_inner())
    });
    let granted = granted.await.map_err(|failure| failure.within("failed to grant lease"))?;
    print_response(&Response::LeaseGranted(granted), settings.output)
}

async fn revoke(globals: &GlobalFlags, words: &[OsString]) -> Result<(), Failure> {
    let id = lease_id(&only(words, "lease revoke command needs 1 argument")?)?;
    let settings = resolve(globals)?;
    let revoked = request(&settings, RequestKind::Write, async |connection| {
        Ok(connection.lease().lease_revoke(LeaseRevokeRequest { id }).await?.into_inner())
    });
    let revoked = revoked.await.map_err(|failure| failure.within("failed to revoke lease"))?;
    print_response(&Response::LeaseRevoked(id, revoked), settings.output)
}

async fn show_time(globals: &GlobalFlags, words: &[OsString], keys: bool) -> Result<(), Failure> {
    let id = lease_id(&only(words, "lease timetolive command needs lease ID as argument")?)?;
    let settings = resolve(globals)?;
    let found = request(&settings, RequestKind::Read, async |connection| {
        let request = LeaseTimeToLiveRequest { id, keys };
        Ok(connection.lease().lease_time_to_live(request).await?.into_inner())
    });
    let time = LeaseTime { response: found.await?, with_keys: keys };
    print_response(&Response::LeaseTime(time), settings.output)
}

async fn list(globals: &GlobalFlags) -> Result<(), Failure> {
    let settings = resolve(globals)?;
    let found = request(&settings, RequestKind::Read, async |connection| {
        Ok(connection.lease().lease_leases(LeaseLeasesRequest {}).await?.into_inner())
    });
    print_response(&Response::Leases(found.await?), settings.output)
}

/// Renews a lease, once or until it is lost.
async fn keep_alive(globals: &GlobalFlags, words: &[OsString], once: bool) -> Result<(), Failure> {
    let id = lease_id(&only(words, "lease keep-alive command needs lease ID as argument")?)?;
    let settings = resolve(globals)?;
    let mut servers = Servers::with_leader(&settings)?;

    // The TTL counts from the request, which is earlier than the start of the server's countdown.
    let rejection = Cell::new(None);
    let renew = async |connection: Connection| {
        let sent = Instant::now();
        let renewed = connection.renew_lease(id).await.map_err(Failure::from);
        rejection.set(renewed.clone().err());
        Ok((sent, renewed?))
    };
    // The last response says more than the timeout that has ended the retries.
    let first = servers.request(RequestKind::Idempotent, renew).await;
    let mut renewal = Some(first.map_err(|timeout| rejection.take().unwrap_or(timeout))?);

    while let Some((sent, renewed)) = renewal.filter(|(_, renewed)| renewed.ttl > 0) {
        let ttl = Duration::from_secs(renewed.ttl.unsigned_abs());
        print_response(&Response::LeaseRenewed(renewed), settings.output)?;
        if once {
            return Ok(());
        }

        let interval = ttl / RENEWALS_PER_TTL;
        sleep_until(sent + interval).await;
        servers.limit_requests_to(interval);
        let renewing = servers.request_with_failover(RequestKind::Idempotent, renew);
        renewal = timeout_at(sent + ttl, renewing).await.ok().transpose()?;
    }

    if once {
        return Err(Failure::new(ExitKind::Error, "etcdserver: requested lease not found"));
    }

    match settings.output.format {
        Format::Simple => {
            terminal::print(format!("lease {id:016x} expired or revoked.\n").as_bytes())
        }
        _ => Ok(()),
    }
}

/// Resolves the settings, and rejects the `table` format, which cannot print leases.
fn resolve(globals: &GlobalFlags) -> Result<Settings, Failure> {
    let settings = Settings::resolve(globals)?;
    settings.output.reject_table()?;
    Ok(settings)
}

async fn request<T>(
    settings: &Settings,
    kind: RequestKind,
    send: impl AsyncFn(Connection) -> Result<T, Failure>,
) -> Result<T, Failure> {
    run_request(settings, &settings.endpoints, kind, send).await
}

/// Returns the single argument. Fails with `message` unless there is exactly one.
fn only(words: &[OsString], message: &str) -> Result<String, Failure> {
    match words {
        [word] => Ok(word.to_string_lossy().into_owned()),
        _ => Err(bad_arguments(message)),
    }
}

fn lease_id(word: &str) -> Result<i64, Failure> {
    parse_int(word, 16)
        .map_err(|error| bad_arguments(&format!("bad lease ID arg ({error}), expecting ID in Hex")))
}

/// Changes the exit code of a general error to that of a connection failure. etcdctl uses this code
/// for all server errors of some `lease` subcommands.
fn as_connection_failure(failure: Failure) -> Failure {
    match failure.exit {
        ExitKind::Error => Failure { exit: ExitKind::BadConnection, ..failure },
        _ => failure,
    }
}
