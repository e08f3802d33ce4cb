//! `fence`, `unfence` and `standby`: moving clients from one cluster to another. [`balsa_backup`]
//! does the work.

use std::time::Duration;

use balsa_backup::{Archive, Cutover, Standby, Timestamp, fence, lag, unfence};
use balsa_client::grpc::Config;
use balsa_go_syntax::format_duration;
use balsa_proto::balsa::standby::v1::StatusResponse;
use serde_json::json;

use super::backup::log;
use super::process::{self, ShutdownSignals};
use crate::args::{ComparisonArgs, CutoverArgs, GlobalFlags, SourceArgs, StandbyCommand};
use crate::connection;
use crate::failure::Failure;
use crate::print::Format;
use crate::settings::{Settings, TlsFlags, split_endpoints};
use crate::terminal;

/// Fences the cluster.
///
/// # Errors
/// An endpoint does not respond.
pub(crate) async fn run_fence(globals: &GlobalFlags) -> Result<(), Failure> {
    let revision = fence(&connection::connector(&Settings::resolve(globals)?)?).await?;
    print_line(&format!("Fenced at revision {revision}"))
}

/// Clears the cluster's fences.
///
/// # Errors
/// No endpoint responds.
pub(crate) async fn run_unfence(globals: &GlobalFlags) -> Result<(), Failure> {
    let cleared = unfence(&connection::connector(&Settings::resolve(globals)?)?).await?;
    print_line(if cleared > 0 { "Unfenced" } else { "The cluster was not fenced" })
}

/// Runs a subcommand of `standby`.
///
/// # Errors
/// A cluster does not respond, or is not in the state that the command needs.
pub(crate) async fn run(globals: &GlobalFlags, command: StandbyCommand) -> Result<(), Failure> {
    let settings = Settings::resolve(globals)?;
    let connector = connection::connector(&settings)?;
    let standby = Standby::new(&connector, &log);

    match command {
        StandbyCommand::Follow(archive) => {
            let archive = archive.open()?;
            let mut signals = ShutdownSignals::receive()?;
            tokio::select! {
                followed = standby.follow(&archive) => Ok(followed?),
                _ = signals.next() => Ok(()),
            }
        }
        StandbyCommand::Status => print_status(&standby.status().await?, settings.output.format),
        StandbyCommand::Verify(args) => {
            let archive = archive_of(&standby, &args).await?;
            let source = source(&settings, &args.source)?;
            let revision = standby.verify(&source, &archive, args.source.timeout).await?;
            print_line(&format!("The standby is equal to its source at revision {revision}"))
        }
        StandbyCommand::Cutover(args) => {
            let archive = archive_of(&standby, &args.comparison).await?;
            let source = source(&settings, &args.comparison.source)?;
            let cutover = Cutover::new(&source, standby, args.comparison.source.timeout);
            cut_over(&cutover, &archive, &args).await
        }
        StandbyCommand::Abort(args) => {
            Cutover::new(&source(&settings, &args)?, standby, args.timeout).abort().await?;
            print_line("The source is unfenced, and the standby goes on following it")
        }
        StandbyCommand::Promote { comparison: args, ignore_archive, .. } => {
            let archive = match archive_of(&standby, &args).await {
                Err(failure) if ignore_archive => {
                    log(&format!("ignoring the archive: {}", failure.message()));
                    None
                }
                archive => Some(archive?),
            };
            let source = source(&settings, &args.source)?;
            let cutover = Cutover::new(&source, standby, args.source.timeout);
            let revision = cutover.force(archive.as_ref(), ignore_archive).await?;
            print_line(&format!("Promoted. Any write after revision {revision} is lost"))
        }
    }
}

/// Returns the archive in `--archive`, or else the one that the standby last replayed.
async fn archive_of(standby: &Standby<'_>, args: &ComparisonArgs) -> Result<Archive, Failure> {
    let location = match &args.archive {
        Some(location) => location.clone(),
        None => standby.archive_location().await?,
    };
    args.key.archive_at(&location)
}

async fn cut_over(
    cutover: &Cutover<'_>,
    archive: &Archive,
    args: &CutoverArgs,
) -> Result<(), Failure> {
    if args.dry_run {
        let members = cutover.check(archive).await?.join(", ");
        return print_line(&format!(
            "A cutover is possible. --stop-source must stop the members at {members}"
        ));
    }

    let missing = || super::bad_arguments("a cutover needs --stop-source");
    let command = args
        .stop_source
        .as_deref()
        .filter(|command| !command.trim().is_empty())
        .ok_or_else(missing)?;
    let stop_source = async || {
        let mut child = process::start(&["sh".into(), "-c".into(), command.into()], &[])?;
        let status = child.wait().await.map_err(|error| error.to_string())?;
        process::check(status).map_err(|failure| failure.message().to_owned())
    };

    let mut signals = ShutdownSignals::receive()?;
    let interrupted = async {
        signals.next().await;
    };
    let revision = cutover.run(archive, stop_source, interrupted).await?;
    print_line(&format!("Promoted at revision {revision}"))
}

fn source(settings: &Settings, args: &SourceArgs) -> Result<Config, Failure> {
    let tls = TlsFlags {
        cacert: args.source_cacert.clone().unwrap_or_default(),
        cert: args.source_cert.clone().unwrap_or_default(),
        key: args.source_key.clone().unwrap_or_default(),
        ..TlsFlags::default()
    };
    connection::connector(&Settings {
        endpoints: split_endpoints(&args.source_endpoints),
        tls: tls.load()?.or_else(|| settings.tls.clone()),
        ..settings.clone()
    })
}

fn print_status(status: &StatusResponse, format: Format) -> Result<(), Failure> {
    let revision = status.revision;
    let state = status.standby.clone().unwrap_or_default();
    let lag = lag(&state);
    let divergence = Some(state.divergence).filter(|reason| !reason.is_empty());
    let cutover = state.cutover.map(|cutover| cutover.revision);

    if format == Format::Json {
        let object = json!({
            "is_standby": status.standby.is_some(),
            "revision": revision,
            "lag_ms": lag.as_ref().map(Duration::as_millis),
            "verified_revision": state.verified.map(|verified| verified.revision),
            "divergence": divergence,
            "cutover_revision": cutover,
        });
        return print_line(&object.to_string());
    }
    if status.standby.is_none() {
        return print_line(&format!("The cluster is not a standby. Its revision is {revision}"));
    }

    let verified = state.verified.map_or("never".to_owned(), |verified| {
        format!("revision {}, at {}", verified.revision, Timestamp(verified.time_ms))
    });
    let mut lines = vec![
        format!("Revision: {revision}"),
        format!("Lag: {}", lag.map_or("nothing is replayed yet".to_owned(), format_duration)),
        format!("Verified: {verified}"),
    ];
    lines.extend(cutover.map(|revision| format!("Cutover: unfinished, at revision {revision}")));
    lines.extend(divergence.map(|reason| format!("Diverged: {reason}")));
    print_line(&lines.join("\n"))
}

fn print_line(line: &str) -> Result<(), Failure> {
    terminal::print(format!("{line}\n").as_bytes())
}
