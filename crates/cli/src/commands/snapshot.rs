//! `snapshot save` writes a backup of one member to a file or to standard output, and `snapshot
//! receive` writes one from standard input to a file. Together they move a backup into or out of a
//! container that has no shell. With a key file, both write an encrypted snapshot.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read, Write};
use std::path::Path;
use std::time::Duration;

use balsa_backup::{
    Error, KeyFile, PartialFile, ProgressBar, SnapshotFile, SnapshotHash, SnapshotWriter, Upload,
    is_encrypted, replace_snapshot,
};
use balsa_proto::etcdserverpb::{SnapshotRequest, StatusRequest};
use tokio::time::{Instant, sleep, timeout};

use super::endpoint::{self, alarms_in};
use super::{bad_arguments, print_help};
use crate::args::{GlobalFlags, SnapshotCommand};
use crate::connection::{Connection, Servers};
use crate::failure::{ExitKind, Failure, RetryPolicy};
use crate::settings::Settings;
use crate::terminal;

/// How messages refer to the file name `-`.
const STDOUT: &str = "standard output";

/// How much of standard input is read at a time.
const RECEIVE_BYTES: u64 = 128 << 10;

/// How long a member may take to find a leader before its snapshot counts as stale.
const ELECTION_WAIT: Duration = Duration::from_secs(10);
const READ_BACKOFF: Duration = Duration::from_millis(100);

/// Saves a snapshot. The file gets its final name only after it is complete, verified and synced.
///
/// # Errors
/// There is not exactly one file and one endpoint, or the request or the transfer failed.
pub(crate) async fn run(
    globals: &GlobalFlags,
    command: Option<SnapshotCommand>,
) -> Result<(), Failure> {
    let (words, keeps_other_history, keys) = match command {
        None => return print_help(&["snapshot"], &[]),
        Some(SnapshotCommand::Other(words)) => return Err(unknown_subcommand(&words)),
        Some(SnapshotCommand::Save { words, keep_other_history, key }) => {
            (words, keep_other_history, key.keys()?)
        }
        Some(SnapshotCommand::Receive { file, key }) => {
            return receive(&file, key.keys()?.as_ref());
        }
    };
    let [word] = words.as_slice() else {
        return Err(bad_arguments("snapshot save expects one argument <filename>"));
    };

    let pipe = (word == "-").then(|| terminal::take_stdout("a snapshot")).transpose()?;
    let settings = Settings::resolve(globals)?;
    if settings.endpoints.len() > 1 {
        let all = settings.endpoints.join(" ");
        let why = format!("snapshot must be requested to one selected node, not multiple [{all}]");
        let hint = format!("select one with --endpoints {}", settings.endpoints[0]);
        return Err(Failure::new(ExitKind::Interrupted, why).with_hint(hint));
    }

    let path = if pipe.is_some() { Path::new(STDOUT) } else { Path::new(word) };
    let saving = async {
        match &pipe {
            Some(pipe) => download(&settings, pipe, keys.as_ref(), path, false).await,
            None => save(&settings, path, keys.as_ref(), keeps_other_history).await,
        }
    };
    // As in etcdctl, the transfer has a timeout only if the flag is given.
    let saved = match globals.command_timeout {
        Some(limit) => timeout(limit, saving).await,
        None => Ok(saving.await),
    };

    let saved = saved.unwrap_or_else(|_| Err(Failure::deadline()));
    let version = saved.map_err(|failure| Failure { exit: ExitKind::Interrupted, ..failure })?;
    let mut text = format!("Snapshot saved at {}\n", path.display());
    if !version.is_empty() {
        text += &format!("Server version {version}\n");
    }

    terminal::print(text.as_bytes())
}

/// Builds the failure for an unknown subcommand of `snapshot`. Other commands only print their help
/// in this case. Here that would be dangerous, because a script that calls `snapshot restore` would
/// continue as if it had restored the data.
fn unknown_subcommand(words: &[OsString]) -> Failure {
    let word = words.first().map(|word| word.to_string_lossy()).unwrap_or_default();
    bad_arguments(&format!("snapshot has no subcommand {word}")).with_hint(
        "`balsa restore` restores a snapshot, `balsa export` takes a snapshot of a stopped \
         member, and `etcdutl snapshot status` describes a snapshot",
    )
}

/// Looks for a reason to distrust the member's snapshot. Such a snapshot may be the best that is
/// left, so it is saved with a warning, but it does not replace a file.
async fn check_member(
    settings: &Settings,
    connection: &Connection,
    replaced: Option<&Path>,
) -> Result<(), Failure> {
    let doubt = if !is_current(settings, connection).await {
        "the member cannot reach a leader, so its snapshot may be stale and lack acknowledged writes"
    } else if has_corruption_alarm(connection).await {
        "the cluster has the alarm CORRUPT, so the snapshot may have wrong data"
    } else {
        return Ok(());
    };

    let Some(path) = replaced else {
        terminal::print_error(format_args!("Warning: {doubt}"));
        return Ok(());
    };
    Err(Failure::new(ExitKind::Error, format!("{} is kept, because {doubt}", path.display()))
        .with_hint("use another member, or save to a new file"))
}

/// Makes the member catch up with its leader, and returns whether it could.
async fn is_current(settings: &Settings, connection: &Connection) -> bool {
    let read = async {
        while endpoint::read(connection)
            .await
            .is_err_and(|failure| failure.retry != RetryPolicy::Never)
        {
            sleep(READ_BACKOFF).await;
        }
    };
    timeout(ELECTION_WAIT.min(settings.command_timeout.mul_f32(0.8)), read).await.is_ok()
}

async fn has_corruption_alarm(connection: &Connection) -> bool {
    let status = connection.maintenance().status(StatusRequest {}).await;
    status.is_ok_and(|status| alarms_in(status.get_ref()).any(|alarm| alarm.is_corruption()))
}

/// Writes the snapshot to a temporary file and renames it. Returns the server's version.
async fn save(
    settings: &Settings,
    path: &Path,
    keys: Option<&KeyFile>,
    keeps_other_history: bool,
) -> Result<String, Failure> {
    let replaces = path.metadata().is_ok_and(|old| old.is_file() && old.len() > 0);
    let mut new = path.as_os_str().to_owned();
    let must_compare = replaces && keeps_other_history;
    if must_compare {
        check_key(path, keys)?;
        new.push(".new");
    }

    let file = PartialFile::create(new.as_ref()).map_err(write_failure(path))?;
    let version = download(settings, file.as_file(), keys, path, replaces).await?;
    file.persist().map_err(write_failure(path))?;
    if must_compare {
        replace_snapshot(path, new.as_ref(), keys)?;
    }
    Ok(version)
}

/// Fails if the old snapshot at `path` needs a key that is missing. Any other problem is left to
/// the comparison with the new snapshot.
fn check_key(path: &Path, keys: Option<&KeyFile>) -> Result<(), Failure> {
    let hint = "--keep-other-history reads the old file. If its key is lost, move the file away";
    match File::open(path).map(|old| SnapshotFile::unverified(old, path, keys)) {
        Ok(Err(error @ Error::Key(_))) => Err(Failure::from(error).with_hint(hint)),
        _ => Ok(()),
    }
}

/// Writes the snapshot to `output` and verifies it. Returns the server's version. `replaces` says
/// whether `path` has an older snapshot.
async fn download(
    settings: &Settings,
    output: &File,
    keys: Option<&KeyFile>,
    path: &Path,
    replaces: bool,
) -> Result<String, Failure> {
    let deadline = Instant::now() + settings.command_timeout;
    let connection = Servers::new(settings, &settings.endpoints)?.connect(deadline).await?;
    check_member(settings, &connection, replaces.then_some(path)).await?;
    let mut chunks = connection.maintenance().snapshot(SnapshotRequest {}).await?.into_inner();

    let mut output = SnapshotWriter::new(output, keys)?;
    let mut hash = SnapshotHash::default();
    let mut version = String::new();
    let mut bar = ProgressBar::new();
    let mut received_bytes = 0.0;
    while let Some(chunk) = chunks.message().await? {
        output.write_all(&chunk.blob).map_err(write_failure(path))?;
        hash.update(&chunk.blob);
        version = chunk.version;

        received_bytes += chunk.blob.len() as f64;
        bar.show(received_bytes / (received_bytes + chunk.remaining_bytes as f64));
    }

    hash.finish().ok_or_else(hash_failure)?;
    output.finish().map_err(write_failure(path))?;
    Ok(version)
}

/// Writes standard input to a file. A snapshot that is already encrypted is stored as it is, and its
/// key is needed to verify it.
fn receive(path: &Path, keys: Option<&KeyFile>) -> Result<(), Failure> {
    check_upload(path)?;
    let file = PartialFile::create(path).map_err(write_failure(path))?;
    let mut buffer = Vec::new();
    read_input(&mut buffer)?;
    let arrives_encrypted = is_encrypted(&buffer);

    let mut output =
        SnapshotWriter::new(file.as_file(), if arrives_encrypted { None } else { keys })?;
    let mut hash = SnapshotHash::default();
    let mut received_bytes = 0;
    while !buffer.is_empty() {
        output.write_all(&buffer).map_err(write_failure(path))?;
        if !arrives_encrypted {
            hash.update(&buffer);
        }
        received_bytes += buffer.len();
        read_input(&mut buffer)?;
    }

    let hint = format!(
        "standard input ended after {received_bytes} bytes. It must be a whole file from \
         `snapshot save`; `kubectl exec` forwards standard input only with -i"
    );
    if arrives_encrypted {
        let stored = file.as_file().try_clone().map_err(write_failure(path))?;
        let opened = SnapshotFile::unverified(stored, "the snapshot".as_ref(), keys);
        match opened.and_then(|snapshot| snapshot.verify()) {
            Err(damage @ Error::Broken { .. }) => return Err(Failure::from(damage).with_hint(hint)),
            verified => verified?,
        }
    } else if hash.finish().is_none() {
        return Err(hash_failure().with_hint(hint));
    }

    output.finish().map_err(write_failure(path))?;
    // The member may have started, or found its cluster, in the meantime.
    check_upload(path)?;
    file.persist().map_err(write_failure(path))?;
    terminal::print(format!("Snapshot saved at {}\n", path.display()).as_bytes())
}

fn check_upload(path: &Path) -> Result<(), Failure> {
    let Some(why) = Upload::to(path).refusal() else { return Ok(()) };
    Err(Failure::new(ExitKind::Error, format!("the snapshot would not be restored: {why}")))
}

/// Replaces `buffer` with the next bytes of standard input. It is empty at the end of the input.
fn read_input(buffer: &mut Vec<u8>) -> Result<(), Failure> {
    buffer.clear();
    io::stdin().take(RECEIVE_BYTES).read_to_end(buffer).map(drop).map_err(|error| {
        Failure::new(ExitKind::Error, format!("cannot read standard input: {error}"))
    })
}

fn hash_failure() -> Failure {
    Failure::new(ExitKind::Error, "the snapshot does not match its SHA-256")
}

fn write_failure(path: &Path) -> impl Fn(io::Error) -> Failure {
    |error| Failure::new(ExitKind::Error, format!("could not write {}: {error}", path.display()))
}
