//! `--enable-log-rotation`: keeps a log file from filling its disk.
//!
//! The settings and the file names are etcd's, so the files that etcd has left are cleaned up too.
//!
//! ```text
//!   etcd.log ─ full ─▶ etcd-2026-01-02T03-04-05.678.log ─▶ ….log.gz ─ too old or many ─▶ deleted
//! ```
//!
//! The thread that writes the log only renames the full file. Another thread compresses and deletes
//! the rotated files, which are called backups here.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::{Map, Value};

const MIB: u64 = 1 << 20;
const DAY_SECONDS: u64 = 24 * 60 * 60;

/// When a log file is rotated, and which backups are kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Rotation {
    max_bytes: u64,
    max_age: Duration,
    max_backups: u64,
    compress: bool,
}

impl Rotation {
    /// Parses `--log-rotation-config-json`. As in Go, keys may have any case, and unknown ones are
    /// ignored.
    pub(crate) fn parse(json: &str) -> Result<Rotation, String> {
        let config: Map<_, _> = serde_json::from_str(json).map_err(|error| error.to_string())?;

        let get = |name: &str| {
            let entry = config.iter().find(|(key, _)| key.eq_ignore_ascii_case(name));
            entry.map(|(_, value)| value).filter(|value| !value.is_null())
        };
        let limit = |name, default| match get(name).map_or(Some(0), Value::as_i64) {
            Some(..=0) => Ok(default),
            Some(limit) => Ok(limit.unsigned_abs()),
            None => Err(format!("{name} must be an integer")),
        };
        let compress = get("compress").map_or(Some(false), Value::as_bool);

        Ok(Rotation {
            max_bytes: limit("maxsize", 100)?.saturating_mul(MIB),
            max_age: Duration::from_secs(limit("maxage", u64::MAX)?.saturating_mul(DAY_SECONDS)),
            max_backups: limit("maxbackups", u64::MAX)?,
            compress: compress.ok_or("compress must be true or false")?,
        })
    }
}

/// A log file that is replaced when it is full.
pub(crate) struct RotatingFile {
    path: PathBuf,
    file: File,
    max_bytes: u64,
    /// Wakes the cleanup thread. The thread ends when this sender is dropped.
    cleaner: SyncSender<()>,
}

impl RotatingFile {
    /// Opens the file for appending, and creates its directory if necessary.
    pub(crate) fn open(path: &Path, rotation: Rotation) -> io::Result<RotatingFile> {
        let path = std::path::absolute(path)?;
        let file = open_for_appending(&path)?;

        let (cleaner, rotations) = sync_channel(1);
        let log = path.clone();
        std::thread::Builder::new().name("balsa-rotate".to_owned()).spawn(move || {
            for () in std::iter::once(()).chain(rotations) {
                if let Err(error) = clean_up(&log, rotation, SystemTime::now()) {
                    tracing::warn!(%error, log = %log.display(), "cannot clean up old log files");
                }
            }
        })?;

        Ok(RotatingFile { path, file, max_bytes: rotation.max_bytes, cleaner })
    }

    /// Appends a line. If the file is full and cannot be rotated, the line is not written, and the
    /// next call tries again.
    pub(crate) fn write(&mut self, line: &[u8]) -> io::Result<()> {
        let metadata = self.file.metadata()?;
        if metadata.len() > 0 && metadata.len() + line.len() as u64 > self.max_bytes {
            match fs::rename(&self.path, backup_path(&self.path, SystemTime::now())) {
                Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
                _ => {
                    // If the channel is full, the thread is about to run anyway.
                    let _ = self.cleaner.try_send(());
                }
            }
            self.file = open_for_appending(&self.path)?;
            self.file.set_permissions(metadata.permissions())?;
        }

        self.file.write_all(line)
    }
}

fn open_for_appending(path: &Path) -> io::Result<File> {
    fs::create_dir_all(path.with_file_name(""))?;
    OpenOptions::new().create(true).append(true).open(path)
}

/// Deletes the backups that exceed the maximum age or count, and compresses the others.
fn clean_up(log: &Path, rotation: Rotation, now: SystemTime) -> io::Result<()> {
    // After a crash during its compression, a backup has two files.
    let mut backups: BTreeMap<SystemTime, Vec<PathBuf>> = BTreeMap::new();
    for entry in fs::read_dir(log.with_file_name(""))? {
        let path = entry?.path();
        if let Some(time) = backup_time(log, &path) {
            backups.entry(time).or_default().push(path);
        }
    }

    // Oldest first, since deleting makes room for compressing.
    while let Some((time, files)) = backups.pop_first() {
        let age = now.duration_since(time).unwrap_or_default();
        let uncompressed = backup_path(log, time);
        if backups.len() as u64 >= rotation.max_backups || age > rotation.max_age {
            files.iter().try_for_each(fs::remove_file)?;
        } else if rotation.compress && files.contains(&uncompressed) {
            compress(&uncompressed)?;
        }
    }
    Ok(())
}

fn compress(path: &Path) -> io::Result<()> {
    let mut source = File::open(path)?;
    let target = File::create(format!("{}.gz", path.display()))?;
    target.set_permissions(source.metadata()?.permissions())?;

    let mut encoder = GzEncoder::new(target, Compression::fast());
    io::copy(&mut source, &mut encoder)?;
    encoder.finish()?.sync_all()?;
    fs::remove_file(path)
}

fn backup_path(log: &Path, time: SystemTime) -> PathBuf {
    let (prefix, suffix) = affixes(log);
    let time = humantime::format_rfc3339_millis(time.max(UNIX_EPOCH)).to_string();
    log.with_file_name(format!("{prefix}{}{suffix}", time.trim_end_matches('Z').replace(':', "-")))
}

/// Parses the timestamp in the name of `file`. Returns `None` if the file is not a backup of `log`.
fn backup_time(log: &Path, file: &Path) -> Option<SystemTime> {
    let (prefix, suffix) = affixes(log);
    let name = file.file_name()?.to_str()?;
    let name = name.strip_suffix(".gz").unwrap_or(name);
    let (date, time) = name.strip_prefix(&prefix)?.strip_suffix(&suffix)?.split_once('T')?;
    let time = humantime::parse_rfc3339(&format!("{date}T{}Z", time.replace('-', ":"))).ok()?;
    backup_path(log, time).ends_with(name).then_some(time)
}

/// What comes before and after the time in the name of a backup.
fn affixes(log: &Path) -> (String, String) {
    let name = log.file_name().unwrap_or_default().to_string_lossy();
    let (stem, extension) = name.split_at(name.rfind('.').unwrap_or(name.len()));
    (format!("{stem}-"), extension.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_surplus_backups_of_this_log_are_deleted() {
        let files = [
            "a-2026-01-01T00-00-00.000.log.gz",
            "a-2026-01-05T00-00-00.000.log",
            "a-2026-01-09T00-00-00.000.log",
            "a-2026-01-09T00-00-00.000.log.gz",
            "a-2020-01-01T00-00-00.log",
            "a-b-2020-01-01T00-00-00.000.log",
            "a.log",
        ];
        let now = humantime::parse_rfc3339("2026-01-10T00:00:00Z").expect("parse the time");
        for (config, deleted) in [
            (r#"{"maxage": 0, "localtime": true}"#, 0),
            (r#"{"MaxBackups": 2}"#, 1),
            (r#"{"maxage": 2}"#, 2),
            (r#"{"maxbackups": 1, "compress": true}"#, 3),
        ] {
            let directory = tempfile::tempdir().expect("create temp dir");
            let path = |name| directory.path().join(name);
            files.iter().try_for_each(|name| fs::write(path(*name), "")).expect("create files");

            let rotation = Rotation::parse(config).expect("parse the settings");
            clean_up(&path("a.log"), rotation, now).expect("clean up");

            let left: Vec<_> = files.into_iter().filter(|name| path(name).exists()).collect();
            assert_eq!(left, files[deleted..], "{config}");
        }
    }

    #[test]
    fn a_deleted_log_returns_at_the_next_rotation() {
        let directory = tempfile::tempdir().expect("create temp dir");
        let path = directory.path().join("logs/a.log");
        let rotation = Rotation { max_bytes: 5, ..Rotation::parse("{}").expect("parse") };
        let mut file = RotatingFile::open(&path, rotation).expect("open the log");

        file.write(b"one\n").expect("write a line");
        fs::remove_file(&path).expect("delete the log");
        file.write(b"two\n").expect("write a line");
        assert_eq!(fs::read_to_string(&path).expect("read the log"), "two\n");
    }
}
