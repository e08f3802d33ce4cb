//! `backup`: continuous backup into an archive, and restoring from it. [`balsa_backup`] does the work.

mod metrics;

use std::pin::pin;
use std::time::Duration;

use balsa_backup::{
    Archive, ProgressBar, PruneReport, RebuildPlan, Recorder, RecorderConfig, RestorableRange,
    RestorePoint, RestoreReport, RestoreRequest, Timestamp,
};
use balsa_go_syntax::format_duration;
use serde_json::json;
use tokio::time::timeout;

use super::process::ShutdownSignals;
use crate::args::{BackupCommand, GlobalFlags, RecordArgs, RestoreArgs};
use crate::connection::connector;
use crate::failure::{ExitKind, Failure};
use crate::print::{Format, format_size, table};
use crate::settings::Settings;
use crate::terminal;

/// Runs a subcommand.
///
/// # Errors
/// The archive cannot be used, or lacks what was asked for.
pub(crate) async fn run(globals: &GlobalFlags, command: BackupCommand) -> Result<(), Failure> {
    match command {
        BackupCommand::Record(args) => record(globals, &args).await,
        BackupCommand::List(archive) => list(globals, &archive.open()?).await,
        BackupCommand::Verify { archive, source_is_gone } => {
            verify(&archive.open()?, source_is_gone).await
        }
        BackupCommand::Prune { archive, retention } => {
            let PruneReport { snapshots, segments, .. } = archive.open()?.prune(retention).await?;
            terminal::print(
                format!("Deleted snapshots: {snapshots}, segments: {segments}\n").as_bytes(),
            )
        }
        BackupCommand::Accept { archive, source } => {
            let accepted = accept(&archive.open()?, source.as_deref()).await?;
            let text = format!(
                "Accepted {accepted}\n\
                 The recorder resumes after its next poll. The earlier history will expire after \
                 the retention period\n"
            );
            terminal::print(text.as_bytes())
        }
        BackupCommand::Rebuild { archive, approve } => rebuild(&archive.open()?, approve).await,
        BackupCommand::Restore(args) => restore(&args).await,
        BackupCommand::Download { archive, file } => {
            let archive = archive.open()?;
            let mut bar = ProgressBar::new();
            let snapshot = archive.download(&file, &mut |fraction| bar.show(fraction)).await?;
            drop(bar);
            terminal::print(format!("Snapshot {snapshot} saved at {}\n", file.display()).as_bytes())
        }
    }
}

/// Writes a line of a long-running command to stderr, with the time.
pub(crate) fn log(message: &str) {
    terminal::print_error(format_args!("{} {message}", Timestamp::now()));
}

async fn record(globals: &GlobalFlags, args: &RecordArgs) -> Result<(), Failure> {
    let archive = args.archive.open()?;
    let source = connector(&Settings::resolve(globals)?)?;
    let settings = RecorderConfig {
        snapshot_interval: args.snapshot_interval,
        retention: args.retention,
        max_backlog: args.max_backlog,
        poll_interval: args.poll_interval,
    };

    let recorder = Recorder::new(&source, archive, settings, &log);
    let status = || recorder.status();
    let mut signals = ShutdownSignals::receive()?;

    tokio::select! {
        biased;
        _ = signals.next() => Ok(()),
        failure = metrics::serve(args.listen_metrics.as_ref(), &status, &settings) => Err(failure),
        failed = recorder.run() => match failed? {},
    }
}

async fn list(globals: &GlobalFlags, archive: &Archive) -> Result<(), Failure> {
    let format = Settings::resolve(globals)?.output.format;
    let ranges = archive.list().await?;

    if format == Format::Json {
        let object = |range: &RestorableRange| {
            json!({
                "snapshot": range.snapshot,
                "generation": range.generation,
                "history": range.history,
                "bytes": range.bytes,
                "from_revision": range.from_revision,
                "to_revision": range.to_revision,
                "from_time": range.from_time.to_string(),
                "to_time": range.to_time.to_string(),
                "key": range.key,
            })
        };
        let objects: serde_json::Value = ranges.iter().map(object).collect();
        terminal::print(format!("{objects}\n").as_bytes())?;
        return Ok(archive.check_all_keys().await?);
    }

    let is_encrypted = ranges.iter().any(|range| range.key.is_some());
    let row = |range: &RestorableRange| {
        let mut cells = vec![
            range.snapshot.to_string(),
            range.generation.to_string(),
            format_size(range.bytes),
            format!("{} to {}", range.from_revision, range.to_revision),
            range.from_time.to_string(),
            range.to_time.to_string(),
        ];
        if is_encrypted {
            cells.push(range.key.clone().unwrap_or_else(|| "not encrypted".to_owned()));
        }
        cells
    };
    let mut headings = vec!["SNAPSHOT", "GENERATION", "SIZE", "REVISIONS", "FROM", "TO"];
    if is_encrypted {
        headings.push("KEY");
    }
    terminal::print(table(&headings, &ranges.iter().map(row).collect::<Vec<_>>()).as_bytes())?;

    for pair in ranges.windows(2).filter(|pair| pair[0].generation != pair[1].generation) {
        let RestorableRange { generation, reason, .. } = &pair[1];
        terminal::print_note(format_args!("generation {generation} has a gap before it: {reason}"));
    }
    Ok(archive.check_all_keys().await?)
}

async fn accept(archive: &Archive, source: Option<&str>) -> Result<String, Failure> {
    let mut accepting = pin!(archive.accept_history(source));
    if let Ok(accepted) = timeout(Duration::from_secs(2), &mut accepting).await {
        return Ok(accepted?);
    }
    terminal::print_note("waiting to see whether a recorder halts");
    Ok(accepting.await?)
}

async fn verify(archive: &Archive, is_source_gone: bool) -> Result<(), Failure> {
    let mut bar = ProgressBar::new();
    let report = archive.verify_with_progress(&mut |fraction| bar.show(fraction)).await?;
    drop(bar);
    for problem in &report.problems {
        terminal::print_error(format_args!("Error: {problem}"));
    }

    let lacks_writes = report.is_stale && !is_source_gone;
    if lacks_writes && report.last_revision.is_some() {
        terminal::print_error(format_args!(
            "Error: nothing was recorded for {}, by this machine's clock. The recorder is not \
             running, has halted, or cannot reach the source or the archive. If the cluster is \
             down or lost, add --source-is-gone",
            age(report.recorded_at)
        ));
    }

    let nothing = || Failure::new(ExitKind::Error, "the archive has no intact snapshot to restore");
    let text = format!(
        "Intact snapshots: {}, segments: {}. The source was recorded until {}\n\
         The latest revision that can be restored is {}\n",
        report.snapshots,
        report.segments,
        report.recorded_at,
        report.last_revision.ok_or_else(nothing)?
    );
    terminal::print(text.as_bytes())?;
    if report.problems.is_empty() && !lacks_writes { Ok(()) } else { Err(Failure::reported()) }
}

async fn rebuild(archive: &Archive, approve: Option<u64>) -> Result<(), Failure> {
    let plan = archive.plan_rebuild().await?;
    let RebuildPlan { cluster, revision, keys, time, .. } = plan;
    let auth = match (plan.has_auth, plan.has_outdated_users) {
        (false, _) => "disabled",
        (true, false) => "enabled",
        (true, true) => "enabled, but the last changes of users and roles are lost",
    };
    let text = format!(
        "Cluster: {cluster:x}, revision: {revision}, keys: {keys}\n\
         Recorded until {time}, {} ago. Any later write is lost\n\
         Authentication is {auth}\n",
        age(time)
    );
    terminal::print(text.as_bytes())?;

    let Some(id) = approve else {
        return terminal::print(
            b"To rebuild this, add --approve with the id from the bootstrap member's log\n",
        );
    };
    archive.approve_rebuild(&plan, id).await?;
    let text = format!(
        "Approved for the id {id:016x}. If a member waits with that id, its log shows the \
         progress\n\
         The rebuild begins once the member has seen no new segment for {}. If the old cluster is \
         recorded again, this approval is void\n",
        format_duration(plan.silence)
    );
    terminal::print(text.as_bytes())
}

fn age(time: Timestamp) -> String {
    format_duration(Duration::from_secs(time.elapsed().as_secs()))
}

async fn restore(args: &RestoreArgs) -> Result<(), Failure> {
    let archive = args.archive.open()?;
    let point = args.revision.map(RestorePoint::Revision).or(args.time.map(RestorePoint::Time));
    let request = RestoreRequest {
        point: point.unwrap_or(RestorePoint::Latest),
        snapshot: args.snapshot,
        revision_bump: args.bump_revision,
    };

    let mut bar = ProgressBar::new();
    let restored = archive.restore(&request, &args.file, &mut |fraction| bar.show(fraction)).await;
    drop(bar);

    let hint =
        "`kvctl backup list` shows what can be restored, with --revision, --time or --snapshot";
    let report = restored.map_err(|error| Failure::from(error).with_hint(hint))?;
    let RestoreReport { snapshot, revision, new_revision, time, keys, leases, .. } = report;

    if let Some(missing) = report.missing {
        terminal::print_note(format_args!("{missing}"));
    }
    if report.has_outdated_users {
        terminal::print_note(format_args!(
            "users or roles had changed since snapshot {snapshot}; the file lacks those changes"
        ));
    }
    if let Some(why) = report.unreserved {
        terminal::print_note(format_args!(
            "{why}. So the next restore needs a larger --bump-revision, or it will reuse revisions"
        ));
    }
    if let Some(earlier) = report.earlier_history {
        terminal::print_note(format_args!(
            "the source had another history before this one; to restore the earlier history, use \
             --snapshot {earlier}"
        ));
    }
    let text = format!(
        "Restored revision {revision} of {time} to {}\n\
         keys: {keys}, leases: {leases}, users from snapshot {snapshot}, new revision: {new_revision}\n",
        args.file.display()
    );
    terminal::print(text.as_bytes())
}
