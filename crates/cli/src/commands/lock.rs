//! `lock`: acquires a lock, and holds it until a signal arrives or a command exits.

use std::ffi::OsString;

use balsa_proto::etcdserverpb::RangeResponse;
use bytes::Bytes;
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::Child;
use tokio::signal::unix::SignalKind;
use tokio::time::{Duration, sleep};

use super::process::{self, ShutdownSignals};
use super::queue::{Contender, interrupted};
use super::{bad_arguments, bytes, print_response};
use crate::args::{GlobalFlags, LockArgs};
use crate::failure::{ExitKind, Failure};
use crate::print::Response;
use crate::settings::Settings;

/// The TTL in seconds if `--ttl` is not positive.
const DEFAULT_TTL: u64 = 60;

/// How long a command has to exit after the lock is lost, before it is killed.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

/// Acquires the lock, and releases it when the command exits or a signal arrives.
///
/// # Errors
/// The name is missing, a request failed, the lock was lost, or the command failed.
pub(crate) async fn run(globals: &GlobalFlags, args: &LockArgs) -> Result<(), Failure> {
    let Some((name, command)) = args.words.split_first() else {
        return Err(bad_arguments(
            "lock takes a lock name argument and an optional command to execute",
        ));
    };

    let settings = Settings::resolve(globals)?;
    settings.output.reject_table()?;

    let mut signals = ShutdownSignals::receive()?;
    let ttl = if args.ttl > 0 { args.ttl.unsigned_abs() } else { DEFAULT_TTL };
    let mut contender = Contender::enter(&settings, bytes(name), Bytes::new(), ttl).await?;
    let acquired = tokio::select! {
        acquired = contender.until_first() => acquired,
        _ = signals.next() => Err(interrupted()),
    };

    let outcome = match acquired {
        Err(failure) => Err(failure),
        Ok(own) if command.is_empty() => {
            print_response(&Response::Get(own), settings.output)?;
            tokio::select! {
                _ = signals.next() => Ok(()),
                why = contender.until_lost() => Err(expired(why)),
            }
        }
        Ok(own) => run_command(command, &own, &contender, &mut signals).await,
    };

    // The command's failure takes precedence over a failed release.
    let released = contender.leave().await;
    outcome.and(released)
}

/// Runs the command while the lock is held.
///
/// SIGTERM is forwarded, since the sender may know only this process. SIGINT from the terminal
/// reaches the command directly. Unlike etcdctl, kvctl terminates the command if the lock is lost,
/// since another process may hold it by then.
async fn run_command(
    command: &[OsString],
    own: &RangeResponse,
    contender: &Contender,
    signals: &mut ShutdownSignals,
) -> Result<(), Failure> {
    let revision = own.header.as_ref().map_or(0, |header| header.revision);
    let key = own.kvs.first().map(|kv| String::from_utf8_lossy(&kv.key).into_owned());
    let variables =
        [("ETCD_LOCK_KEY", key.unwrap_or_default()), ("ETCD_LOCK_REV", revision.to_string())];
    let mut child = process::start(command, &variables)
        .map_err(|error| Failure::new(ExitKind::Error, error))?;

    loop {
        tokio::select! {
            ended = child.wait() => {
                let status = ended.map_err(|error| Failure::new(ExitKind::Error, error))?;
                return process::check(status);
            }
            why = contender.until_lost() => {
                end(&mut child).await;
                return Err(expired(why));
            }
            signal = signals.next() => {
                if signal == SignalKind::terminate() {
                    terminate(&child);
                }
            }
        }
    }
}

/// Sends SIGTERM, then SIGKILL if the command does not exit in time.
async fn end(child: &mut Child) {
    terminate(child);
    tokio::select! {
        _ = child.wait() => {}
        // An error means that the command has just exited.
        () = sleep(KILL_TIMEOUT) => { let _ = child.kill().await; }
    }
}

fn terminate(child: &Child) {
    let id = child.id().and_then(|id| i32::try_from(id).ok()).and_then(Pid::from_raw);
    if let Some(id) = id {
        // An error means that the command has just exited.
        let _ = kill_process(id, Signal::TERM);
    }
}

fn expired(why: &str) -> Failure {
    Failure::new(ExitKind::Error, "session expired")
        .with_hint(format_args!("{why}: another process may hold the lock now"))
}
