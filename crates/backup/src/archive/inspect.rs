//! Finds out what an archive can restore. Listing is quick and mostly uses the names of the
//! objects, while verifying reads their contents.

use std::{env, io};

use balsa_proto::balsa::standby::v1::{Segment, SnapshotManifest};

use super::{Archive, Next, SegmentReader, Snapshots, has_auth};
use crate::error::Error;
use crate::time::Timestamp;

/// The revisions that can be restored from one snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RestorableRange {
    /// The number of the snapshot.
    pub snapshot: u64,
    /// The number of the snapshot's generation.
    pub generation: u64,
    /// The number of the history that the snapshot belongs to. It increases when the operator
    /// accepts a source with different data. In two histories, the same revision may stand for
    /// different data.
    pub history: u64,
    /// Why the previous generation ended; empty for the first generation.
    pub reason: String,
    /// The size of the snapshot, uncompressed.
    pub bytes: u64,
    /// The first revision.
    pub from_revision: i64,
    /// The last revision.
    pub to_revision: i64,
    /// When the snapshot was taken.
    pub from_time: Timestamp,
    /// The last time that can be restored.
    pub to_time: Timestamp,
    /// The first characters of the public key for which the snapshot is encrypted, if it is.
    pub key: Option<String>,
}

/// The result of [`Archive::verify`].
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct VerifyReport {
    /// The number of intact snapshots.
    pub snapshots: u64,
    /// The number of intact segments.
    pub segments: u64,
    /// The last revision that can be restored from the newest intact snapshot.
    pub last_revision: Option<i64>,
    /// The time up to which the archive has every write of the source, by the recorder's clock.
    pub recorded_at: Timestamp,
    /// Whether `recorded_at` is more than a few poll intervals ago, by this machine's clock. The
    /// recorder has then probably stopped.
    pub is_stale: bool,
    /// What was found to be wrong.
    ///
    /// There is an [`Error::Broken`] for each damaged snapshot, and for the first broken segment
    /// after each snapshot. Other errors say why the latest writes cannot be restored.
    pub problems: Vec<Error>,
}

impl Archive {
    /// Lists the snapshots, oldest first, with the revisions that can be restored from each. Only a
    /// few segments are read, so a missing segment is noticed but a damaged one may not be.
    ///
    /// What needs a missing key is left out. [`Archive::check_all_keys`] tells whether that happens.
    ///
    /// # Errors
    ///
    /// [`Error::Storage`], or [`Error::Rejected`] if there is no archive.
    pub async fn list(&self) -> Result<Vec<RestorableRange>, Error> {
        self.check_format().await?;
        let Snapshots { complete: snapshots, keys, .. } = self.snapshots().await?;
        let numbers = self.segment_numbers(0).await?;

        let mut ranges = Vec::new();
        for snapshot in snapshots {
            let generation = snapshot.generation.clone().unwrap_or_default();
            let last = self.last_segment(&snapshot, &numbers).await?.unwrap_or_default();
            ranges.push(RestorableRange {
                snapshot: snapshot.segment,
                generation: generation.number,
                history: generation.history,
                reason: generation.reason,
                bytes: snapshot.bytes,
                from_revision: snapshot.revision,
                to_revision: last.last_revision.max(snapshot.revision),
                from_time: Timestamp(snapshot.time_ms),
                to_time: Timestamp(last.time_ms.max(snapshot.time_ms)),
                key: keys.get(&snapshot.segment).map(ToString::to_string),
            });
        }
        Ok(ranges)
    }

    /// Checks that the keys of all snapshots and of the last segment are at hand.
    ///
    /// # Errors
    ///
    /// [`Error::Key`] if one is missing, or [`Error::Storage`].
    pub async fn check_all_keys(&self) -> Result<(), Error> {
        self.end().await?;
        self.snapshots().await?.locked.map_or(Ok(()), |(_, why)| Err(Error::Key(why)))
    }

    /// Checks that the archive can be restored.
    ///
    /// This reads every snapshot, and every segment that a restore may need. It replays the newest
    /// snapshot and the segments after it, as a restore does. The replay needs room for that snapshot
    /// in the temporary directory.
    ///
    /// If the report lists no problems and has a last revision, the latest recorded write can be
    /// restored. If the source is still in use, also check [`VerifyReport::is_stale`].
    ///
    /// # Errors
    ///
    /// The errors of [`Archive::list`], and [`Error::File`]. Damage is listed in the report, and is
    /// not an error.
    pub async fn verify(&self) -> Result<VerifyReport, Error> {
        self.verify_with_progress(&mut |_| {}).await
    }

    /// Like [`Archive::verify`]. `progress` gets the fraction that is done, from 0 to 1.
    ///
    /// # Errors
    ///
    /// Those of [`Archive::verify`].
    pub async fn verify_with_progress(
        &self,
        progress: &mut dyn FnMut(f64),
    ) -> Result<VerifyReport, Error> {
        self.check_format().await?;
        let snapshots = self.snapshots().await?;

        let head = self.end().await?.head.unwrap_or_default();
        let is_stale = head.is_stale();
        let mut report =
            VerifyReport { recorded_at: head.time, is_stale, ..VerifyReport::default() };
        report.problems.extend(snapshots.damaged.into_iter().map(|(_, why)| Error::broken(why)));

        // Each snapshot is a step, and so are its segments. A replay reads and checks the newest
        // snapshot and its segments. They are read again only to find out why it has failed.
        let steps = 2.0 * snapshots.complete.len() as f64 + 1.0;
        let mut replayed = None;
        if let Some(newest) = snapshots.complete.last() {
            let mut replaying = |fraction| progress(fraction / steps);
            let directory = env::temp_dir();
            replayed =
                Some(self.replay(newest, None, &directory, io::empty(), &mut replaying).await);
        }

        let newest_step = snapshots.complete.len();
        let mut intact = Vec::new();
        for (step, snapshot) in (1..).zip(snapshots.complete) {
            if step == newest_step && matches!(replayed, Some(Ok(_))) {
                intact.push(snapshot);
                break;
            }

            let mut bytes = 0;
            let count = |part: &[u8]| {
                bytes += part.len();
                progress((step as f64 + bytes as f64 / snapshot.bytes as f64) / steps);
                Ok(())
            };
            match self.read_snapshot(&snapshot, count).await {
                Ok(()) => intact.push(snapshot),
                Err(problem @ Error::Broken { .. }) => report.problems.push(problem),
                Err(error) => return Err(error),
            }
        }

        report.snapshots = intact.len() as u64;
        for (index, snapshot) in intact.iter().enumerate() {
            match (intact.get(index + 1), &replayed) {
                (None, Some(Ok(replayed))) => {
                    report.segments += replayed.segments;
                    report.last_revision = Some(replayed.replay.revision().0);
                }
                (next, _) => {
                    let last = next.map_or(u64::MAX, |next| next.segment);
                    self.verify_segments(snapshot, last, &mut report).await?;
                }
            }
            progress((steps + 1.0 - (intact.len() - index) as f64) / steps);
        }

        match replayed.filter(|_| report.problems.is_empty()) {
            Some(Ok(replayed)) => report.problems.extend(replayed.missing.map(Error::Rejected)),
            Some(Err(problem @ Error::Broken { .. })) => {
                report.last_revision = None;
                report.problems.push(problem);
            }
            Some(Err(error)) => return Err(error),
            None => {}
        }

        // A recorder that has halted has logged in since.
        if !head.lockout.is_empty() && head.halt.is_none() {
            report.problems.push(Error::Rejected(format!(
                "the source rejects the recorder ({}), so its later writes are missing: give the \
                 recorder a user or a certificate with the role root",
                head.lockout
            )));
        } else if has_auth(head.users) && intact.last().is_some_and(|last| !has_auth(last.users)) {
            let why = "authentication was enabled after the last snapshot, so a restore would have \
                 authentication disabled";
            report.problems.push(Error::Rejected(why.to_owned()));
        }
        Ok(report)
    }

    /// Reads back a snapshot and the segments after it. Fails with [`Error::Broken`] if one of
    /// these objects is missing or damaged.
    pub(crate) async fn audit(&self, snapshot: &SnapshotManifest) -> Result<(), Error> {
        if !self.snapshots().await?.complete.contains(snapshot) {
            return Err(Error::broken(format!(
                "snapshot {} has lost its manifest",
                snapshot.segment
            )));
        }
        self.read_snapshot(snapshot, |_| Ok(())).await?;

        let mut reader = self.segments_after(snapshot, snapshot.revision).await?;
        while reader.position() < reader.listed_end() {
            let Next::Segment(_) = reader.next().await? else { break };
        }
        Ok(())
    }

    /// Reads and checks the segments that follow a snapshot, up to segment number `last`.
    async fn verify_segments(
        &self,
        snapshot: &SnapshotManifest,
        last: u64,
        report: &mut VerifyReport,
    ) -> Result<(), Error> {
        let mut reader = self.segments_after(snapshot, snapshot.revision).await?;
        report.last_revision = Some(snapshot.revision);

        while reader.position() <= last {
            match reader.next().await {
                Ok(Next::Segment(segment)) => {
                    report.segments += 1;
                    report.last_revision = report.last_revision.max(Some(segment.last_revision));
                }
                Ok(Next::End | Next::NewGeneration(_)) => break,
                Err(problem @ Error::Broken { .. }) => {
                    report.problems.push(problem);
                    break;
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Opens a reader of the segments after a snapshot. `revision` is the revision of the
    /// snapshot's data.
    pub(crate) async fn segments_after(
        &self,
        snapshot: &SnapshotManifest,
        revision: i64,
    ) -> Result<SegmentReader, Error> {
        let generation = snapshot.generation.as_ref().map_or(0, |generation| generation.id);
        SegmentReader::open(self, generation, snapshot.segment + 1, revision).await
    }

    /// Finds the last segment of a snapshot's generation. This is a binary search over the segments
    /// that follow the snapshot, up to the first segment that is missing.
    async fn last_segment(
        &self,
        snapshot: &SnapshotManifest,
        numbers: &[u64],
    ) -> Result<Option<Segment>, Error> {
        let mut low = snapshot.segment + 1;
        let after = &numbers[numbers.partition_point(|number| *number < low)..];
        let consecutive = after.iter().zip(low..).take_while(|(found, number)| *found == number);
        let mut end = low + consecutive.count() as u64;

        let mut last = None;
        while low < end {
            let middle = low + (end - low) / 2;
            match self.read_segment(middle).await {
                Ok(Some(segment)) if segment.generation == snapshot.generation => {
                    last = Some(segment);
                    low = middle + 1;
                }
                Ok(_) | Err(Error::Broken { .. } | Error::Key(_)) => end = middle,
                Err(error) => return Err(error),
            }
        }
        Ok(last)
    }
}
