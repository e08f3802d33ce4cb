//! `snapshot save`: saves a backup of one member to a file.

use std::ffi::OsString;
use std::io::{self, Write};
use std::path::Path;

use balsa_progress::ProgressBar;
use balsa_proto::etcdserverpb::SnapshotRequest;
use balsa_standby::{PartialFile, SnapshotHash};
use tokio::time::{Instant, timeout};

use super::{bad_arguments, print_help};
use crate::args::{GlobalFlags, SnapshotCommand};
use crate::connection::Servers;
use crate::failure::{ExitKind, Failure};
use crate::settings::Settings;
use crate::terminal;

/// Saves a snapshot. The file gets its final name only after it is complete, verified and synced.
///
/// # Errors
/// There is not exactly one file and one endpoint, or the request or the transfer failed.
pub(crate) async fn run(
    globals: &GlobalFlags,
    command: Option<SnapshotCommand>,
) -> Result<(), Failure> {
    let words = match command {
        None => return print_help(&["snapshot"], &[]),
        Some(SnapshotCommand::Other(words)) => return Err(unknown_subcommand(&words)),
        Some(SnapshotCommand::Save { words }) => words,
    };
    let [word] = words.as_slice() else {
        return Err(bad_arguments("snapshot save expects one argument <filename>"));
    };

    let settings = Settings::resolve(globals)?;
    if settings.endpoints.len() > 1 {
        let all = settings.endpoints.join(" ");
        let why = format!("snapshot must be requested to one selected node, not multiple [{all}]");
        let hint = format!("select one with --endpoints {}", settings.endpoints[0]);
        return Err(Failure::new(ExitKind::Interrupted, why).with_hint(hint));
    }

    let path = Path::new(word);
    // As in etcdctl, the transfer has a timeout only if the flag is given.
    let saved = match globals.command_timeout {
        Some(limit) => timeout(limit, save(&settings, path)).await,
        None => Ok(save(&settings, path).await),
    };

    let saved = saved.unwrap_or_else(|_| Err(Failure::deadline()));
    let version = saved.map_err(|failure| Failure { exit: ExitKind::Interrupted, ..failure })?;
    let mut text = format!("Snapshot saved at {}\n", path.display());
    if !version.is_empty() {
        text += &format!("Server version {version}\n");
    }

    terminal::print(text.as_bytes())
}

/// Fails instead of printing help: a script that calls `snapshot restore` must not continue.
fn unknown_subcommand(words: &[OsString]) -> Failure {
    let word = words.first().map(|word| word.to_string_lossy()).unwrap_or_default();
    bad_arguments(&format!("snapshot has no subcommand {word}")).with_hint(
        "`balsa restore` restores a snapshot, `balsa export` takes one of a stopped member, and \
         `etcdutl snapshot status` describes it",
    )
}

/// Writes the snapshot to a temporary file and renames it. Returns the server's version.
async fn save(settings: &Settings, path: &Path) -> Result<String, Failure> {
    let failed = |error: io::Error| {
        Failure::new(ExitKind::Error, format!("could not write {}: {error}", path.display()))
    };
    let file = PartialFile::create(path).map_err(failed)?;

    let deadline = Instant::now() + settings.command_timeout;
    let connection = Servers::new(settings, &settings.endpoints)?.connect(deadline).await?;
    let mut chunks = connection.maintenance().snapshot(SnapshotRequest {}).await?.into_inner();

    let mut hash = SnapshotHash::default();
    let mut version = String::new();
    let mut bar = ProgressBar::new();
    let mut received_bytes = 0.0;
    while let Some(chunk) = chunks.message().await? {
        file.as_file().write_all(&chunk.blob).map_err(failed)?;
        hash.update(&chunk.blob);
        version = chunk.version;

        received_bytes += chunk.blob.len() as f64;
        bar.show(received_bytes / (received_bytes + chunk.remaining_bytes as f64));
    }

    if hash.finish().is_none() {
        return Err(Failure::new(ExitKind::Error, "the snapshot does not match its SHA-256"));
    }

    file.persist().map_err(failed)?;
    Ok(version)
}
