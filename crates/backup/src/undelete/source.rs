//! Reads the selected keys from the cluster's history, a snapshot file or an archive.

use std::io::{self, Read, Seek};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::{env, fmt};

use balsa_client::Consistency;
use balsa_client::kv::{KeyRange, KeyValue, KvError, RangeRequest, Revision};
use balsa_client::lease::LeaseId;
use balsa_kv_statemachine::backup::{BackupError, read_versions};
use balsa_proto::balsa::standby::v1::SnapshotManifest;
use balsa_proto::mvccpb;

use super::deletions::{Deletions, Version};
use super::history::{self, Interruption, RangeHistory};
use super::spool::{Spool, SpoolWriter, spool_error};
use super::{Before, Progress, Undelete};
use crate::archive::{Archive, Next, history_ends};
use crate::cluster::{Cluster, Connector};
use crate::encryption::{KeyFile, SnapshotFile};
use crate::error::Error;
use crate::restore::{RestorePoint, scratch_file};
use crate::time::Timestamp;

/// Where deleted keys can still be found.
pub enum Source<'a> {
    /// The cluster's own history, since its last compaction.
    History(&'a dyn Connector),
    /// A snapshot file of Balsa or etcd. [`Source::snapshot`] opens it.
    #[non_exhaustive]
    Snapshot {
        /// The file's name, for messages.
        path: PathBuf,
        /// The file's contents.
        file: SnapshotFile,
    },
    /// A continuous backup.
    Archive(Archive),
}

impl Source<'_> {
    /// Opens a snapshot file, and verifies it. A plain file needs no `keys`.
    ///
    /// # Errors
    ///
    /// Those of [`SnapshotFile::open`].
    pub fn snapshot(path: &Path, keys: Option<&KeyFile>) -> Result<Source<'static>, Error> {
        Ok(Source::Snapshot { path: path.to_owned(), file: SnapshotFile::open(path, keys)? })
    }
}

impl fmt::Display for Source<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Source::History(_) => f.write_str("the cluster's history"),
            Source::Snapshot { path, .. } => write!(f, "the snapshot {}", path.display()),
            Source::Archive(archive) => write!(f, "the archive {}", archive.location()),
        }
    }
}

impl fmt::Debug for Source<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

type Visitor<'a> = &'a mut dyn FnMut(Version) -> io::Result<()>;

impl Undelete<'_> {
    /// Adds the source's versions of the selected keys to `found`. Returns the source's revisions.
    pub(super) async fn find_deletions(
        &self,
        found: &mut Deletions,
        progress: Progress<'_>,
    ) -> Result<RangeInclusive<Revision>, Error> {
        let add = |found: &mut Deletions, version: Version| {
            if self.selection.contains(&version.kv.key) {
                found.add(&version);
            }
            Ok(())
        };

        match &self.source {
            Source::History(connector) => {
                let mut oldest = Revision(1);
                loop {
                    *found = Deletions::default();
                    let visit = &mut |version| add(found, version);
                    match self.read_history(*connector, oldest, visit, progress).await {
                        Ok(latest) => return Ok(oldest..=latest),
                        Err(Interruption::Compacted(revision)) => oldest = revision,
                        Err(Interruption::Failed(error)) => return Err(error),
                    }
                }
            }
            Source::Snapshot { path, file } => {
                read_snapshot(file.clone(), path, &mut |version| add(found, version))
            }
            Source::Archive(archive) => {
                let mut snapshots = snapshots_of_last_history(archive).await?;
                // Each generation is read from its first snapshot to its end.
                snapshots.dedup_by_key(|snapshot| snapshot.generation.as_ref().map(|of| of.id));

                let mut latest = Revision::NONE;
                for snapshot in &snapshots {
                    let visit = &mut |version| add(found, version);
                    latest = read_archive(archive, snapshot, None, visit, progress).await?;
                }
                Ok(Revision(snapshots[0].revision)..=latest)
            }
        }
    }

    /// Spools the selected keys as they were just before a revision or a time.
    pub(super) async fn state_before(
        &self,
        before: Before,
        progress: Progress<'_>,
    ) -> Result<Spool, Error> {
        let mut spool = SpoolWriter::new()?;
        let mut add_up_to = |last: Revision, kv: KeyValue| {
            let is_wanted = kv.mod_revision <= last && self.selection.contains(&kv.key);
            if is_wanted { spool.add(&kv) } else { Ok(()) }
        };

        let revision = match (&self.source, before) {
            (_, Before::Revision(revision)) if revision <= 1 => {
                return Err(Error::Rejected("no key exists before revision 2".to_owned()));
            }
            (Source::History(_), Before::Revision(revision)) => {
                let last = revision - 1;
                self.read_keys(last, &mut |kv| add_up_to(last, kv), progress).await?;
                last
            }
            (Source::Snapshot { path, file }, Before::Revision(revision)) => {
                let last = revision - 1;
                let read =
                    read_snapshot(file.clone(), path, &mut |version| add_up_to(last, version.kv));
                let (oldest, latest) = read?.into_inner();
                if last < oldest {
                    return Err(Error::Rejected(format!(
                        "that is too early: {} begins at revision {oldest}",
                        self.source
                    )));
                }
                last.min(latest)
            }
            (Source::Archive(archive), Before::Revision(_) | Before::Time(_)) => {
                let (snapshot, last) = find_in_archive(archive, before).await?;
                let visit = &mut |version: Version| add_up_to(last, version.kv);
                read_archive(archive, &snapshot, Some(last), visit, progress).await?;
                last
            }
            (source, _) => {
                return Err(Error::Rejected(format!(
                    "{source} has no times: name a revision, or read from an archive"
                )));
            }
        };
        spool.finish(revision)
    }

    /// Visits the versions after the revision `oldest`, and returns the cluster's latest revision.
    async fn read_history(
        &self,
        connector: &dyn Connector,
        oldest: Revision,
        visit: Visitor<'_>,
        progress: Progress<'_>,
    ) -> Result<Revision, Interruption> {
        let ranges = self.selection.ranges();
        let probe = RangeRequest::new(KeyRange::single(ranges[0].key.clone()));
        let latest = self.client.range(probe, Consistency::Linearizable).await;
        let latest = latest.map_err(Error::from)?.revision;

        let cluster = Cluster::source(connector);
        let mut histories = Vec::new();
        for range in ranges {
            let connection = cluster.connect().await?;
            histories.push(RangeHistory::open(connection, range, oldest + 1, latest).await?);
        }

        while let Some(event) = history::next(&mut histories).await? {
            // The watch has not reported what a key was like at the oldest revision.
            let earlier = event.prev_kv.filter(|previous| oldest >= previous.mod_revision);
            for kv in earlier.into_iter().chain(event.kv).map(key_value) {
                let can_undo = kv.mod_revision > oldest;
                if can_undo {
                    progress(fraction(oldest, kv.mod_revision, latest));
                }
                visit(Version { kv, time: None, can_undo }).map_err(spool_error)?;
            }
        }
        Ok(latest)
    }

    /// Visits the keys that the cluster had at a revision.
    async fn read_keys(
        &self,
        revision: Revision,
        visit: &mut dyn FnMut(KeyValue) -> io::Result<()>,
        progress: Progress<'_>,
    ) -> Result<(), Error> {
        let explain = |error| match error {
            balsa_client::Error::Request(KvError::Compacted) => Error::Rejected(format!(
                "the cluster has compacted revision {revision}: read from a snapshot file or an \
                 archive"
            )),
            balsa_client::Error::Request(KvError::FutureRevision) => {
                Error::Rejected(format!("the cluster has not reached revision {revision}"))
            }
            error => error.into(),
        };

        for range in self.selection.ranges() {
            let mut pages =
                self.client.pages(RangeRequest { revision, ..RangeRequest::new(range) });
            let mut read = 0;
            while let Some(page) = pages.next().await {
                let page = page.map_err(explain)?;
                progress(read as f64 / (read + page.count).max(1) as f64);
                read += page.kvs.len() as i64;
                page.kvs.into_iter().try_for_each(&mut *visit).map_err(spool_error)?;
            }
        }
        Ok(())
    }
}

/// Visits the versions in a snapshot file, and returns its revisions.
fn read_snapshot(
    mut file: impl Read + Seek,
    path: &Path,
    visit: Visitor<'_>,
) -> Result<RangeInclusive<Revision>, Error> {
    file.rewind().map_err(Error::file(path))?;
    let mut has_failed_visit = false;
    let read = read_versions(file, &mut |oldest, kv| {
        let version = Version { can_undo: kv.mod_revision > oldest, kv, time: None };
        visit(version).inspect_err(|_| has_failed_visit = true)
    });
    read.map_err(|error| match error {
        BackupError::Io(error) if has_failed_visit => spool_error(error),
        BackupError::Io(error) => Error::file(path)(error),
        error => Error::broken(format!("{}: {error}", path.display())),
    })
}

/// Finds the revision just before a moment, and the snapshot from which it can be reached.
async fn find_in_archive(
    archive: &Archive,
    before: Before,
) -> Result<(SnapshotManifest, Revision), Error> {
    let (point, chosen) = match before {
        Before::Revision(revision) => {
            let last = revision.0 - 1;
            // Several histories may have this revision. The newest one is the cluster's.
            let mut ranges = archive.list().await?.into_iter();
            let range =
                ranges.rfind(|range| (range.from_revision..=range.to_revision).contains(&last));
            (RestorePoint::Revision(last), range.map(|range| range.snapshot))
        }
        Before::Time(time) => (RestorePoint::Time(Timestamp(time.0.saturating_sub(1))), None),
        Before::LastDeletion => unreachable!("it has been replaced with its revision"),
    };
    let (snapshot, last) = archive.plan(point, chosen).await?;
    Ok((snapshot, Revision(last.expect("a revision or a time has an end"))))
}

/// Visits the versions in a snapshot of an archive, and those after it up to the segment that has
/// `last`, or to the end of the generation. Returns the revision that it has reached.
async fn read_archive(
    archive: &Archive,
    snapshot: &SnapshotManifest,
    last: Option<Revision>,
    visit: Visitor<'_>,
    progress: Progress<'_>,
) -> Result<Revision, Error> {
    let directory = env::temp_dir();
    let file = scratch_file(&directory)?;
    archive.download_to(snapshot, &file, &directory, &mut |done| progress(done / 2.0)).await?;
    // An archive cannot restore the history inside of a snapshot.
    let mut visit_base = |version| visit(Version { can_undo: false, ..version });
    let first = *read_snapshot(&file, &directory, &mut visit_base)?.end();
    drop(file);

    let mut reached = first;
    let mut complete_at = Timestamp(snapshot.time_ms);
    let mut reader = archive.segments_after(snapshot, first.0).await?;
    while last.is_none_or(|last| reached < last) {
        let segment = match reader.next().await? {
            Next::Segment(segment) => segment,
            _ if last.is_none() => break,
            Next::End => return Err(history_ends(snapshot.segment, reached.0, complete_at, None)),
            Next::NewGeneration(next) => {
                let reason = Some(next.reason.as_str());
                return Err(history_ends(snapshot.segment, reached.0, complete_at, reason));
            }
        };

        for revision in segment.revisions.into_iter().filter(|changes| reached < changes.revision) {
            for change in revision.changes {
                let kv = KeyValue {
                    key: change.key,
                    create_revision: Revision(change.create_revision),
                    mod_revision: Revision(revision.revision),
                    version: change.version,
                    value: change.value,
                    lease: LeaseId(change.lease),
                };
                let time = Some(Timestamp(revision.time_ms));
                visit(Version { kv, time, can_undo: true }).map_err(spool_error)?;
            }
        }

        reached = reached.max(Revision(segment.last_revision));
        complete_at = Timestamp(segment.time_ms);
        let segments = (reader.listed_end() - snapshot.segment) as f64;
        let read = (reader.position() - snapshot.segment) as f64 / segments;
        progress(0.5 + last.map_or(read, |last| fraction(first, reached, last)) / 2.0);
    }
    Ok(reached)
}

/// The snapshots of the history that was recorded last, oldest first. There is at least one.
async fn snapshots_of_last_history(archive: &Archive) -> Result<Vec<SnapshotManifest>, Error> {
    let history = |snapshot: &SnapshotManifest| snapshot.generation.as_ref().map(|of| of.history);
    let (newest, _) = archive.plan(RestorePoint::Latest, None).await?;
    let mut snapshots = archive.snapshots().await?.complete;
    snapshots.retain(|older| older.segment < newest.segment && history(older) == history(&newest));
    snapshots.push(newest);
    Ok(snapshots)
}

fn fraction(first: Revision, reached: Revision, last: Revision) -> f64 {
    (reached.0 - first.0) as f64 / (last.0 - first.0).max(1) as f64
}

fn key_value(kv: mvccpb::KeyValue) -> KeyValue {
    let mvccpb::KeyValue { key, create_revision, mod_revision, version, value, lease } = kv;
    let (create_revision, mod_revision) = (Revision(create_revision), Revision(mod_revision));
    KeyValue { key, create_revision, mod_revision, version, value, lease: LeaseId(lease) }
}
