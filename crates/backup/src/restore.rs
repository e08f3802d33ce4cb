//! Restores an archive to a snapshot file, which `balsa restore` and `etcdutl` accept.

use std::fs::File;
use std::io::{self, BufWriter, Read, Seek, Write};
use std::path::Path;

use aws_lc_rs::digest::{Context, SHA256};
use balsa_kv_statemachine::Revision;
use balsa_kv_statemachine::backup::{BackupError, BackupReplay};
use balsa_kv_statemachine::codec::standby::{read_leases, read_revision};
use balsa_proto::balsa::standby::v1::{Generation, Halt, Segment, SnapshotManifest, UsersVersion};

use crate::PartialFile;
use crate::archive::{Archive, Next, SegmentReader, history_ends, too_early};
use crate::encryption::SnapshotWriter;
use crate::error::Error;
use crate::time::Timestamp;

/// The amount that is added to the revision when a store is restored to an earlier state, as
/// Kubernetes recommends.
///
/// Clients then find that the revisions they know are compacted, and reload their caches.
pub const REVISION_BUMP: u64 = 1_000_000_000;

/// The shares of the download and of the replay in the reported progress.
const DOWNLOAD_SHARE: f64 = 0.4;
const REPLAY_SHARE: f64 = 0.5;

/// How much of a restored file is written at a time.
const BUFFER_BYTES: usize = 256 << 10;

/// The moment to restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestorePoint {
    /// The latest state that the archive has.
    Latest,
    /// The state at this revision.
    Revision(i64),
    /// The revisions that the recorder had received by this time.
    Time(Timestamp),
}

/// What to restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RestoreRequest {
    /// The moment to restore.
    pub point: RestorePoint,
    /// The snapshot to begin with, instead of the newest one before that moment.
    pub snapshot: Option<u64>,
    /// How far the file's revision is set above the highest revision that this archive has ever
    /// recorded or restored.
    ///
    /// See [`REVISION_BUMP`] for why this is needed. With 0, the file keeps the restored revision.
    pub revision_bump: u64,
}

/// What a restored file contains.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RestoreReport {
    /// The number of the snapshot that the restore began with. Users and roles come from this
    /// snapshot.
    pub snapshot: u64,
    /// The restored revision.
    pub revision: i64,
    /// The revision of the file, after the bump.
    pub new_revision: i64,
    /// When the recorder received the restored revision. If no revision was replayed, this is the
    /// time of the snapshot.
    pub time: Timestamp,
    /// The number of keys.
    pub keys: u64,
    /// The number of leases.
    pub leases: u64,
    /// Why the file lacks the source's latest writes. It is set only if the latest state was
    /// requested, and the archive has a gap or the recorder has halted.
    pub missing: Option<String>,
    /// The number of the last snapshot that belongs to an earlier history of the source, if the
    /// archive still has such a snapshot.
    pub earlier_history: Option<u64>,
    /// Whether users or roles changed between the snapshot and the restored revision. The file
    /// lacks those changes.
    pub has_outdated_users: bool,
    /// The error, if the file's revision could not be reserved in the archive. Without the
    /// reservation, a later restore may pick the same revision.
    pub unreserved: Option<String>,
}

impl Archive {
    /// Writes the newest snapshot to a file unchanged, and returns its number. Use this file to
    /// create a standby. If the archive was given [keys](Archive::with_keys), the file is encrypted.
    ///
    /// `progress` gets fractions from 0 to 1. The file gets its name only once it is complete and
    /// synced, and only its owner can read it. This blocks the thread while it writes.
    ///
    /// # Errors
    ///
    /// [`Error::Rejected`] if the archive has no snapshot, [`Error::Broken`] if the snapshot is
    /// damaged, [`Error::Key`] if its key is missing, and [`Error::Storage`] or [`Error::File`] if
    /// reading or writing fails.
    pub async fn download(&self, path: &Path, progress: &mut dyn FnMut(f64)) -> Result<u64, Error> {
        let (snapshot, _) = self.plan(RestorePoint::Latest, None).await?;
        let file = PartialFile::create(path).map_err(Error::file(path))?;
        let mut out = SnapshotWriter::new(file.as_file(), self.keys())?;
        self.download_to(&snapshot, &mut out, path, progress).await?;
        out.finish().map_err(Error::file(path))?;
        file.persist().map_err(Error::file(path))?;
        Ok(snapshot.segment)
    }

    /// Writes a snapshot file with the keys and leases of one moment, and no older history.
    ///
    /// The file's directory needs room for twice the size of the archived snapshot, plus the
    /// revisions after it.
    ///
    /// `progress` and the file are handled as in [`Archive::download`].
    ///
    /// # Errors
    ///
    /// The errors of [`Archive::download`], and [`Error::Rejected`] if the archive lacks the
    /// requested moment.
    pub async fn restore(
        &self,
        request: &RestoreRequest,
        path: &Path,
        progress: &mut dyn FnMut(f64),
    ) -> Result<RestoreReport, Error> {
        let (snapshot, last) = self.plan(request.point, request.snapshot).await?;
        let file = PartialFile::create(path).map_err(Error::file(path))?;

        let scratch = scratch_file(file.directory())?;
        let restore = self.replay(&snapshot, last, file.directory(), scratch, progress).await?;
        let revision = restore.replay.revision().0;

        let mut new_revision = revision;
        let mut unreserved = None;
        if request.revision_bump > 0 {
            let highest = self.highest_revision().await?.max(revision);
            // A failed reservation is only reported, so that a full or read-only archive can still
            // be restored.
            let reserved = self.reserve(highest, request.revision_bump).await;
            unreserved = reserved.as_ref().err().map(Error::to_string);
            new_revision =
                reserved.unwrap_or(highest.saturating_add_unsigned(request.revision_bump));
        }

        let ranges = self.list().await?;
        let history = snapshot.generation.as_ref().map_or(0, |generation| generation.history);
        let earlier = ranges.iter().rfind(|range| range.history < history);
        let report = RestoreReport {
            snapshot: snapshot.segment,
            revision,
            new_revision,
            time: restore.time,
            keys: restore.replay.key_count(),
            leases: restore.replay.lease_count(),
            missing: restore.missing.clone(),
            earlier_history: earlier.map(|range| range.snapshot),
            has_outdated_users: restore.users != snapshot.users,
            unreserved,
        };

        let out = SnapshotWriter::new(file.as_file(), self.keys())?;
        let mut out = HashingWriter { out, hash: Context::new(&SHA256) };
        restore.write(&mut out, path, new_revision)?;
        out.finish().map_err(Error::file(path))?;
        file.persist().map_err(Error::file(path))?;
        Ok(report)
    }

    /// Replays a snapshot and the segments after it, up to the revision `last` or to the end. The
    /// snapshot is downloaded to `directory`.
    pub(crate) async fn replay<S: Read + Write + Seek>(
        &self,
        snapshot: &SnapshotManifest,
        last: Option<i64>,
        directory: &Path,
        scratch: S,
        progress: &mut dyn FnMut(f64),
    ) -> Result<Restore<S>, Error> {
        let database = scratch_file(directory)?;
        let mut downloaded = |fraction| progress(DOWNLOAD_SHARE * fraction);
        self.download_to(snapshot, &database, directory, &mut downloaded).await?;

        let replay = BackupReplay::open(database, scratch).map_err(replay_error(directory))?;
        let time = Timestamp(snapshot.time_ms);
        let users = snapshot.users;
        let mut restore = Restore { replay, last, time, users, segments: 0, missing: None };
        let mut replayed = |fraction| progress(DOWNLOAD_SHARE + REPLAY_SHARE * fraction);
        restore.missing = restore.run(self, snapshot, directory, &mut replayed).await?;
        Ok(restore)
    }

    /// Chooses the snapshot that a restore begins with, and the revision at which the restore ends.
    /// A revision of `None` means the latest one.
    pub(crate) async fn plan(
        &self,
        point: RestorePoint,
        chosen: Option<u64>,
    ) -> Result<(SnapshotManifest, Option<i64>), Error> {
        self.check_format().await?;
        let snapshots = self.snapshots().await?;
        if point == RestorePoint::Latest && chosen.is_none() {
            snapshots.check_newest_key()?;
        }

        let planned = self.plan_with(snapshots.complete, point, chosen).await;
        match (planned, snapshots.locked, snapshots.damaged.last()) {
            (Err(Error::Rejected(why)), Some((_, locked)), _) => {
                Err(Error::Key(format!("{locked}. Without that key, {why}")))
            }
            (Err(Error::Rejected(why)), None, Some((_, damage))) => {
                Err(Error::Rejected(format!("{why}; {damage}")))
            }
            (planned, ..) => planned,
        }
    }

    /// Like [`Archive::plan`], with the readable snapshots.
    async fn plan_with(
        &self,
        mut snapshots: Vec<SnapshotManifest>,
        point: RestorePoint,
        chosen: Option<u64>,
    ) -> Result<(SnapshotManifest, Option<i64>), Error> {
        snapshots.retain(|snapshot| chosen.is_none_or(|number| snapshot.segment == number));

        let Some(first) = snapshots.first() else {
            let which = chosen
                .map_or("complete snapshot".to_owned(), |number| format!("snapshot {number}"));
            return Err(Error::Rejected(format!("the archive has no {which}")));
        };
        let mut error = too_early(first);

        let last = match point {
            RestorePoint::Latest => None,
            RestorePoint::Time(time) => {
                let label = self.find_time(&snapshots, time).await?;
                let is_same = |generation: &Generation| generation.id == label.generation;
                snapshots.retain(|snapshot| snapshot.generation.as_ref().is_some_and(is_same));
                error = Error::Rejected(format!(
                    "{time} cannot be restored: it is after a gap in the recording, and before \
                     the next snapshot"
                ));
                Some(label.revision)
            }
            RestorePoint::Revision(revision) => {
                if chosen.is_none()
                    && let Some(number) = self.snapshot_with(revision).await?
                {
                    snapshots.retain(|snapshot| snapshot.segment == number);
                }
                Some(revision)
            }
        };

        snapshots.retain(|snapshot| last.is_none_or(|last| snapshot.revision <= last));
        Ok((snapshots.pop().ok_or(error)?, last))
    }

    /// Finds the newest snapshot from which a revision can be restored. Fails if several
    /// generations have the revision, since it may stand for different data in each.
    async fn snapshot_with(&self, revision: i64) -> Result<Option<u64>, Error> {
        let mut ranges = self.list().await?;
        ranges.retain(|range| (range.from_revision..=range.to_revision).contains(&revision));

        let Some(last) = ranges.last() else { return Ok(None) };
        let first = &ranges[0];
        if first.generation != last.generation {
            return Err(Error::Rejected(format!(
                "the generations {} and {} both have a revision {revision}: choose --snapshot {} or \
                 --snapshot {}",
                first.generation, last.generation, first.snapshot, last.snapshot
            )));
        }
        Ok(Some(last.snapshot))
    }

    pub(crate) async fn download_to(
        &self,
        snapshot: &SnapshotManifest,
        mut file: impl Write,
        path: &Path,
        progress: &mut dyn FnMut(f64),
    ) -> Result<(), Error> {
        let mut bytes = 0;
        let receive = |part: &[u8]| {
            bytes += part.len();
            progress(bytes as f64 / snapshot.bytes as f64);
            file.write_all(part).map_err(Error::file(path))
        };
        self.read_snapshot(snapshot, receive).await
    }
}

/// The state of a restore while it replays segments on top of a snapshot.
pub(crate) struct Restore<S: Write> {
    pub replay: BackupReplay<S>,
    /// The requested revision; `None` for the latest one.
    last: Option<i64>,
    /// See [`RestoreReport::time`].
    time: Timestamp,
    /// The version of the users in the last segment that was replayed.
    users: Option<UsersVersion>,
    /// How many segments of the snapshot's generation have been replayed.
    pub segments: u64,
    /// See [`RestoreReport::missing`].
    pub missing: Option<String>,
}

impl<S: Read + Write + Seek> Restore<S> {
    /// Writes the database without a SHA-256, and raises its revision to `revision`, which must not
    /// be lower than the replayed one.
    pub(crate) fn write(
        self,
        file: &mut dyn Write,
        path: &Path,
        revision: i64,
    ) -> Result<(), Error> {
        let bump = revision.abs_diff(self.replay.revision().0);
        self.replay
            .write(&mut BufWriter::with_capacity(BUFFER_BYTES, file), bump)
            .map_err(replay_error(path))
    }

    /// Replays the segments that follow `snapshot`. If the latest state was requested but the
    /// archive lacks the source's latest writes, returns the reason, for
    /// [`RestoreReport::missing`].
    async fn run(
        &mut self,
        archive: &Archive,
        snapshot: &SnapshotManifest,
        path: &Path,
        progress: &mut dyn FnMut(f64),
    ) -> Result<Option<String>, Error> {
        let mut reader = archive.segments_after(snapshot, self.replay.revision().0).await?;
        let mut complete_at = Timestamp(snapshot.time_ms);
        let mut halt = None;
        let mut is_rebuilt = false;

        let gap = loop {
            if self.last.is_some_and(|last| self.replay.revision() >= last) {
                return Ok(None);
            }
            match reader.next().await? {
                Next::Segment(mut segment) => {
                    complete_at = Timestamp(segment.time_ms);
                    halt = segment.halt.take();
                    self.users = segment.users;
                    if !is_rebuilt {
                        self.segments += 1;
                    }
                    self.apply(*segment).map_err(replay_error(path))?;
                    progress(self.fraction(snapshot, &reader));
                }
                Next::End => break None,
                // Continue into the generation of a rebuilt cluster. That cluster may have been
                // lost again before its first snapshot was complete.
                Next::NewGeneration(next) if next.rebuilt_at > 0 && self.last.is_none() => {
                    is_rebuilt = true;
                    self.replay.skip_to(Revision(next.rebuilt_at));
                    reader =
                        SegmentReader::open(archive, next.id, next.first_segment, next.rebuilt_at)
                            .await?;
                }
                Next::NewGeneration(generation) => break Some(generation.reason),
            }
        };

        let revision = self.replay.revision().0;
        match (self.last, gap) {
            (Some(_), gap) => {
                let reason = gap.or(halt.map(|halt| halt.reason));
                Err(history_ends(snapshot.segment, revision, complete_at, reason.as_deref()))
            }
            (None, Some(gap)) => Ok(Some(format!("later writes are after a gap, because {gap}"))),
            (None, None) => Ok(halt.as_ref().map(describe_halt)),
        }
    }

    /// Applies the revisions of a segment, up to the requested revision.
    fn apply(&mut self, segment: Segment) -> Result<(), BackupError> {
        for changes in segment.revisions {
            if self.replay.revision() >= changes.revision {
                continue;
            }
            if self.last.is_some_and(|last| changes.revision > last) {
                return Ok(());
            }

            let leases = &segment.attached_leases;
            let ttl =
                |id| leases.binary_search_by_key(&id, |grant| grant.id).ok().map(|at| leases[at]);
            let attached: Vec<_> =
                changes.changes.iter().filter_map(|change| ttl(change.lease)).collect();
            self.replay.add_leases(&read_leases(&attached));

            self.time = Timestamp(changes.time_ms);
            self.replay.apply(read_revision(changes))?;
        }

        // Compare the number of keys with the source's. No other check would detect a snapshot that
        // lacks keys.
        let keys = self.replay.key_count();
        if let Some(fingerprint) = segment.fingerprint
            && self.replay.revision() == segment.last_revision
            && keys != fingerprint.key_count.cast_unsigned()
        {
            return Err(BackupError::Diverged(format!(
                "revision {} has {keys} keys, but the source had {}",
                segment.last_revision, fingerprint.key_count
            )));
        }

        if let Some(list) = segment.all_leases {
            self.replay.set_leases(&read_leases(&list.leases));
        }
        Ok(())
    }

    fn fraction(&self, snapshot: &SnapshotManifest, reader: &SegmentReader) -> f64 {
        let (first, reached, last) = match self.last {
            Some(last) => (snapshot.revision as f64, self.replay.revision().0 as f64, last as f64),
            None => (snapshot.segment as f64, reader.position() as f64, reader.listed_end() as f64),
        };
        ((reached - first) / (last - first).max(1.0)).clamp(0.0, 1.0)
    }
}

/// Creates an unnamed temporary file, which disappears even if the process is killed.
pub(crate) fn scratch_file(directory: &Path) -> Result<File, Error> {
    tempfile::tempfile_in(directory).map_err(Error::file(directory))
}

fn describe_halt(halt: &Halt) -> String {
    let next = if halt.is_accepted {
        "The new history is accepted, and the recorder resumes at its next poll"
    } else {
        "Restore the source, or run `kvctl backup accept`"
    };
    format!("the recorder has halted, because {}. {next}", halt.reason)
}

pub(crate) fn replay_error(path: &Path) -> impl Fn(BackupError) -> Error {
    move |error| match error {
        BackupError::Io(error) => Error::file(path)(error),
        error => Error::broken(format!("the archive cannot be replayed: {error}")),
    }
}

/// Writes a database as a snapshot, which ends with the database's SHA-256.
struct HashingWriter<'a> {
    out: SnapshotWriter<&'a File>,
    hash: Context,
}

impl HashingWriter<'_> {
    fn finish(mut self) -> io::Result<()> {
        self.out.write_all(self.hash.finish().as_ref())?;
        self.out.finish()
    }
}

impl Write for HashingWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.out.write(bytes)?;
        self.hash.update(&bytes[..written]);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}
