//! `undelete`: lists deletions, and brings deleted keys back. [`balsa_backup::undelete`] does the work.

use std::fmt::Write as _;
use std::path::Path;

use balsa_backup::ProgressBar;
use balsa_backup::undelete::{Action, Before, Deletion, Plan, Selection, Source, Undelete};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde_json::json;

use super::bytes;
use super::process::ShutdownSignals;
use crate::args::{GlobalFlags, UndeleteArgs};
use crate::connection::{Servers, connector};
use crate::failure::{ExitKind, Failure};
use crate::print::{Format, Output};
use crate::settings::Settings;
use crate::terminal;

/// How many deletions are printed with one write.
const LINES_PER_WRITE: usize = 1000;

/// Lists the deletions of the selected keys, or with `--before` puts the keys back.
///
/// # Errors
/// The cluster or the source cannot be used, or the source lacks what was asked for.
pub(crate) async fn run(globals: &GlobalFlags, args: &UndeleteArgs) -> Result<(), Failure> {
    let prefixes = args.prefixes.iter().map(|prefix| bytes(prefix)).collect();
    let patterns: Vec<_> = args.pattern.iter().map(|pattern| bytes(pattern)).collect();
    let selection = Selection::new(prefixes, &patterns)?;

    let settings = Settings::resolve(globals)?;
    settings.output.require_simple_or_json()?;
    let connector = connector(&settings)?;
    let source = match args.from.as_deref() {
        None => Source::History(&connector),
        Some(location) if location.contains("://") || Path::new(location).is_dir() => {
            Source::Archive(args.key.archive_at(location)?)
        }
        Some(path) => Source::snapshot(Path::new(path), args.key.keys()?.as_ref())?,
    };

    let client = Servers::new(&settings, &settings.endpoints)?.client();
    let undelete = Undelete { client, source, selection };
    match args.before {
        None => list(&undelete, settings.output).await,
        Some(before) => restore(&undelete, before, args, settings.output).await,
    }
}

async fn list(undelete: &Undelete<'_>, output: Output) -> Result<(), Failure> {
    let mut bar = ProgressBar::new();
    let listing = undelete.deletions(&mut |fraction| bar.show(fraction)).await?;
    drop(bar);

    let has_times = listing.deletions.iter().any(|deletion| deletion.time.is_some());
    let row = |revision: &str, time: &str, keys: &str, key: &str| {
        let time = if has_times { format!("{time:24}  ") } else { String::new() };
        format!("{revision:10}  {time}{keys:7}  {key}\n")
    };
    let line = |deletion: &Deletion| {
        let Deletion { revision, time, keys, first_key, .. } = deletion;
        let time = time.map(|time| time.to_string());
        if output.format == Format::Json {
            let key = BASE64_STANDARD.encode(first_key);
            let object =
                json!({ "revision": revision.0, "time": time, "keys": keys, "first_key": key });
            return format!("{object}\n");
        }
        let time = time.as_deref().unwrap_or("-");
        row(&revision.to_string(), time, &keys.to_string(), &output.display(first_key))
    };

    if output.format != Format::Json && !listing.deletions.is_empty() {
        terminal::print(row("REVISION", "TIME", "KEYS", "FIRST KEY").as_bytes())?;
    }
    for deletions in listing.deletions.chunks(LINES_PER_WRITE) {
        terminal::print(deletions.iter().map(line).collect::<String>().as_bytes())?;
    }

    let advice = match (listing.deletions.last(), &undelete.source) {
        (None, Source::History(_)) => {
            "It has no deletion of these keys that can be undone; --from reads a backup".to_owned()
        }
        (None, _) => "It has no deletion of these keys that can be undone".to_owned(),
        (Some(last), _) if last.revision > listing.latest => format!(
            "Revision {} stands for all later deletions. To undo them, add --before last",
            last.revision
        ),
        (Some(_), _) => "To undo a deletion and all later ones, add --before REVISION".to_owned(),
    };
    terminal::print_note(format_args!(
        "{} has the revisions {} to {}. {advice}",
        undelete.source, listing.oldest, listing.latest
    ));
    Ok(())
}

async fn restore(
    undelete: &Undelete<'_>,
    before: Before,
    args: &UndeleteArgs,
    output: Output,
) -> Result<(), Failure> {
    let mut bar = ProgressBar::new();
    let spooled = undelete.keys_before(before, &mut |fraction| bar.show(fraction)).await?;
    drop(bar);

    let report = &mut |actions: &[(Action, _)]| print_actions(actions, output);
    let mut plan = undelete.plan(spooled, args.overwrite, report).await?;
    if args.dry_run {
        return print_summary(&plan, true, output);
    }

    let mut signals = ShutdownSignals::receive()?;
    let mut bar = ProgressBar::new();
    let progress = &mut |fraction| bar.show(fraction);
    let outcome = tokio::select! {
        biased;
        _ = signals.next() => Err(Failure::new(ExitKind::Error, "interrupted")),
        outcome = plan.apply(progress, report) => outcome,
    };
    drop(bar);

    if outcome.is_err() {
        terminal::print_note(format_args!(
            "at least {} of {} are back. To continue, repeat the command with --before {}",
            plan.applied(Action::Restore) + plan.applied(Action::Overwrite),
            keys(plan.planned(Action::Restore) + plan.planned(Action::Overwrite)),
            plan.revision() + 1
        ));
    }
    outcome.and_then(|()| print_summary(&plan, false, output))
}

fn print_actions(actions: &[(Action, bytes::Bytes)], output: Output) -> Result<(), Failure> {
    let mut text = String::new();
    for (action, key) in actions {
        let action = name(*action);
        // Writing to a string cannot fail.
        let _ = if output.format == Format::Json {
            writeln!(text, "{}", json!({ "action": action, "key": BASE64_STANDARD.encode(key) }))
        } else {
            writeln!(text, "{action:11}  {}", output.display(key))
        };
    }
    terminal::print(text.as_bytes())
}

fn name(action: Action) -> &'static str {
    match action {
        Action::Restore => "restore",
        Action::Overwrite => "overwrite",
        Action::Keep => "keep",
        Action::LeaseEnded => "lease-ended",
        Action::Terminating => "terminating",
    }
}

fn print_summary(plan: &Plan, is_dry_run: bool, output: Output) -> Result<(), Failure> {
    let written = |action| if is_dry_run { plan.planned(action) } else { plan.applied(action) };
    let left = |action| plan.planned(action) + plan.applied(action);
    let (restored, overwritten) = (written(Action::Restore), written(Action::Overwrite));
    let (revision, unchanged) = (plan.revision().0, plan.unchanged());
    let [kept, lease_ended, terminating] =
        [Action::Keep, Action::LeaseEnded, Action::Terminating].map(left);

    if output.format == Format::Json {
        let summary = json!({
            "revision": revision,
            "dry_run": is_dry_run,
            "restored": restored,
            "overwritten": overwritten,
            "unchanged": unchanged,
            "kept": kept,
            "lease_ended": lease_ended,
            "terminating": terminating,
        });
        return terminal::print(format!("{summary}\n").as_bytes());
    }

    let verb = if is_dry_run { "Would restore" } else { "Restored" };
    let mut text = format!("{verb} {} of revision {revision}\n", keys(restored + overwritten));
    let details = [
        (overwritten, "Among them, in place of another value"),
        (unchanged, "Present and unchanged"),
        (kept, "Kept with their current value, which --overwrite would replace"),
        (lease_ended, "Left out, because their lease has ended"),
        (terminating, "Left out, because Kubernetes was already deleting them at that revision"),
    ];
    for (count, meaning) in details.into_iter().filter(|(count, _)| *count > 0) {
        let _ = writeln!(text, "{meaning}: {}", keys(count));
    }
    terminal::print(text.as_bytes())
}

fn keys(count: u64) -> String {
    if count == 1 { "1 key".to_owned() } else { format!("{count} keys") }
}
