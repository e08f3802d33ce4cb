//! Feeds a standby from an archive, and compares it with its source.
//!
//! The process that replays the archive, called a *follower* here, has no state of its own. The
//! position in the archive is part of the standby's replicated state, and every command is safe to
//! repeat. So any number of followers may run, on any machine, and each may be killed at any time.

use std::time::Duration;

use balsa_proto::balsa::standby::v1::standby_command::Command;
use balsa_proto::balsa::standby::v1::{
    ArchivePosition, Claim, Compaction, Replay, Segment, StandbyState, StatusResponse, Verification,
};
use prost::Message;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::Log;
use crate::archive::{Archive, End, Head, Next, SegmentReader};
use crate::cluster::{Cluster, Connection, Connector, FIRST_KEY};
use crate::error::{Error, RETRY_BACKOFF, Retries};
use crate::history;
use crate::record::with_hash;
use crate::time::Timestamp;

/// Revisions are replayed in commands of about this size.
const COMMAND_BYTES: usize = 1 << 20;

/// How often the archive is asked for the next segment.
const SEGMENT_POLL: Duration = Duration::from_millis(200);
/// While no new segment arrives, how often to ask the standby whether it has been promoted.
const STATUS_POLL: Duration = Duration::from_secs(1);
/// While no new segment arrives, how often to list the archive. The listing reveals if the next
/// segment was lost.
const LIST_POLL: Duration = Duration::from_secs(30);
/// How often the standby's revision is read while it catches up.
const REVISION_POLL: Duration = Duration::from_millis(20);

const OTHER_USERS: &str =
    "the source's users or roles have changed, so a cutover needs a standby from a newer snapshot";

/// A Balsa cluster that was restored with `--standby`.
pub struct Standby<'a> {
    pub(crate) cluster: Cluster<'a>,
    pub(crate) log: Log<'a>,
}

impl std::fmt::Debug for Standby<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Standby").field(&self.cluster).finish()
    }
}

impl<'a> Standby<'a> {
    /// Creates a handle to the standby that `connector` reaches.
    pub fn new(connector: &'a dyn Connector, log: Log<'a>) -> Standby<'a> {
        Standby { cluster: Cluster::standby(connector), log }
    }

    /// Reads the standby's revision and replay state, with a linearizable read.
    ///
    /// # Errors
    ///
    /// If no member responds, or the cluster is not Balsa.
    pub async fn status(&self) -> Result<StatusResponse, Error> {
        self.cluster.connect().await?.standby_status().await.map_err(|error| match error {
            Error::Call(status) if status.code() == tonic::Code::Unimplemented => {
                Error::Rejected("the endpoints must be those of the Balsa standby".to_owned())
            }
            error => error,
        })
    }

    /// The location of the archive that was last replayed into this standby.
    ///
    /// # Errors
    ///
    /// The errors of [`Standby::status`], or [`Error::Rejected`] if the cluster is not a standby or
    /// has not replayed anything yet.
    pub async fn archive_location(&self) -> Result<String, Error> {
        let state = standby_state(self.status().await?)?;
        state.position.map(|_| state.archive).ok_or_else(nothing_replayed)
    }

    /// Replays an archive until the standby is promoted. During an outage of the archive or the
    /// standby, this logs the error and keeps retrying.
    ///
    /// # Errors
    ///
    /// [`Error::Diverged`], [`Error::Broken`], or [`Error::Rejected`] if the cluster is not a
    /// standby of this archive, or the archive has a gap. After a gap, the standby keeps its data.
    pub async fn follow(&self, archive: &Archive) -> Result<(), Error> {
        let mut retries = Retries::new(self.log, "replay", RETRY_BACKOFF);
        let mut was_standby = false;
        loop {
            let error = match self.status().await {
                Ok(status) if status.standby.is_none() && was_standby => {
                    (self.log)("the standby is promoted");
                    return Ok(());
                }
                // A standby's users never change, but a root password takes effect at its promotion.
                Err(error) if was_standby && error.demands_login() => {
                    (self.log)("the standby is promoted, and has enabled authentication");
                    return Ok(());
                }
                Ok(status) => {
                    was_standby = true;
                    match self.replay(archive, status, &mut retries).await {
                        Ok(()) => continue,
                        Err(error) => error,
                    }
                }
                Err(error) => error,
            };
            retries.after(error).await?;
        }
    }

    /// Compares fresh hashes of the source and of every voter of the standby, and returns the
    /// revision that was compared. An etcd member applies no writes while it computes its hash.
    ///
    /// # Errors
    ///
    /// [`Error::Diverged`], which also stops the standby. Any other error means that nothing was
    /// compared, for example because the standby did not catch up within `timeout`.
    pub async fn verify(
        &self,
        source: &dyn Connector,
        archive: &Archive,
        timeout: Duration,
    ) -> Result<i64, Error> {
        let source = Cluster::source(source).connect().await?;
        let header = source.header().await?;
        let state = healthy_state(self.status().await?)?;
        check_source(&state, header.cluster_id)?;

        // Check the source's history before comparing. If the source has lost its data, the standby
        // must not be marked as diverged.
        let compaction = with_hash(&source.hash_kv(0).await?, None);
        check_history(&source, archive, &state).await?;

        let revision = compaction.hash.unwrap_or_default().revision;
        self.wait_for(revision, timeout).await?;
        let connection = self.cluster.connect().await?;
        self.compact_and_compare(&connection, compaction).await?;

        if source.users_version().await? != connection.users_version().await? {
            (self.log)(OTHER_USERS);
        }
        Ok(revision)
    }

    /// Replays the segments that the archive has now. Fails if the archive has writes that the
    /// standby cannot replay.
    pub(crate) async fn catch_up(&self, archive: &Archive) -> Result<(), Error> {
        let status = self.status().await?;
        let revision = status.revision;
        let mut reader = open_reader(archive, &healthy_state(status)?, revision).await?;
        let connection = self.cluster.connect().await?;

        let mut claim = None;
        while reader.position() < reader.listed_end() {
            match reader.next().await? {
                Next::Segment(segment) => {
                    claim = segment.claim;
                    replay_segment(&connection, *segment, &archive.location()).await?;
                }
                Next::End => break,
                Next::NewGeneration(next) => {
                    let why = format!(
                        "the archive has later writes that the standby cannot replay, because {}",
                        next.reason
                    );
                    return Err(Error::Rejected(why));
                }
            }
        }

        check_unclaimed(claim, connection.header().await?.cluster_id)
    }

    /// Waits until the standby has replayed a revision.
    pub(crate) async fn wait_for(&self, revision: i64, timeout: Duration) -> Result<(), Error> {
        let mut why = "it does not respond".to_owned();
        let wait = async {
            let mut open = None;
            loop {
                match self.status_on(&mut open).await {
                    Ok(status) if status.revision >= revision => return Ok(()),
                    Ok(status) => {
                        why = format!("it is at {}", status.revision);
                        healthy_state(status)?;
                    }
                    Err(error) => why = error.to_string(),
                }
                sleep(REVISION_POLL).await;
            }
        };

        let waited = tokio::time::timeout(timeout, wait).await;
        waited.unwrap_or_else(|_| {
            Err(Error::Unavailable(format!(
                "the standby has not reached revision {revision} within {timeout:?}: {why}. Check \
                 that `kvctl backup record` and `kvctl standby follow` are running"
            )))
        })
    }

    /// Reads the standby's status over the connection in `open`. Opens the connection if there is
    /// none, and drops it after an error.
    async fn status_on(&self, open: &mut Option<Connection>) -> Result<StatusResponse, Error> {
        let connection = match open.take() {
            Some(connection) => connection,
            None => self.cluster.connect().await?,
        };
        let status = connection.standby_status().await?;
        *open = Some(connection);
        Ok(status)
    }

    /// Replays from the position in `status`, until the standby is promoted or something fails.
    async fn replay(
        &self,
        archive: &Archive,
        status: StatusResponse,
        retries: &mut Retries<'_>,
    ) -> Result<(), Error> {
        let revision = status.revision;
        let reader = open_reader(archive, &healthy_state(status)?, revision).await?;
        let connection = self.cluster.connect().await?;
        let opened = format!("replaying after revision {revision}");
        let location = archive.location();

        // Compare hashes concurrently, so that they never delay the replay. During a cutover,
        // clients wait for the replay.
        let (compacted, compactions) = watch::channel(Compaction::default());
        let replay =
            self.replay_segments(reader, &location, &connection, &compacted, &opened, retries);
        tokio::select! {
            biased;
            ended = replay => ended,
            diverged = self.follow_compactions(&connection, compactions) => Err(diverged),
        }
    }

    /// Replays segments until the standby is promoted. `opened` is a message to log once the first
    /// segment has been replayed.
    async fn replay_segments(
        &self,
        mut reader: SegmentReader,
        location: &str,
        connection: &Connection,
        compacted: &watch::Sender<Compaction>,
        opened: &str,
        retries: &mut Retries<'_>,
    ) -> Result<(), Error> {
        let mut is_announced = false;
        let mut users = None;
        let mut status_at = Instant::now();
        let mut listed_at = Instant::now();
        loop {
            match reader.next().await? {
                Next::Segment(segment) => {
                    let compaction = segment.compactions.last().copied();
                    if let Some(halt) = &segment.halt {
                        (self.log)(&format!("the recorder has halted, because {}", halt.reason));
                    }
                    if users.replace(segment.users).is_some_and(|known| known != segment.users) {
                        (self.log)(OTHER_USERS);
                    }

                    replay_segment(connection, *segment, location).await?;
                    if let Some(compaction) = compaction {
                        compacted.send_replace(compaction);
                    }
                    if !std::mem::replace(&mut is_announced, true) {
                        retries.succeeded();
                        (self.log)(opened);
                    }
                    status_at = Instant::now();
                    listed_at = Instant::now();
                    continue;
                }
                Next::NewGeneration(generation) => {
                    let is_promoted = connection.standby_status().await?.standby.is_none();
                    return if is_promoted { Ok(()) } else { Err(left_behind(&generation.reason)) };
                }
                Next::End => sleep(SEGMENT_POLL).await,
            }

            if status_at.elapsed() >= STATUS_POLL {
                let status = connection.standby_status().await?;
                if status.standby.is_none() {
                    return Ok(());
                }
                healthy_state(status)?;
                status_at = Instant::now();
            }
            if listed_at.elapsed() >= LIST_POLL {
                reader.list().await?;
                listed_at = Instant::now();
            }
        }
    }

    /// Repeats the source's compactions on the standby, and compares hashes after each.
    ///
    /// If several compactions are pending, only the latest is repeated. The function returns only
    /// after a permanent error, such as hashes that differ.
    async fn follow_compactions(
        &self,
        connection: &Connection,
        mut compactions: watch::Receiver<Compaction>,
    ) -> Error {
        loop {
            compactions.changed().await.expect("the sender outlives this future");
            let compaction = *compactions.borrow_and_update();
            match self.compact_and_compare(connection, compaction).await {
                Ok(()) => {}
                // The hashes are compared again after the next compaction.
                Err(error) if error.is_transient() => {
                    (self.log)(&format!("the hashes were not compared: {error}"));
                }
                Err(error) => return error,
            }
        }
    }

    /// Compacts the standby to the source's compact revision. If the source's hash is known,
    /// compares it with the hash of every voter.
    async fn compact_and_compare(
        &self,
        connection: &Connection,
        compaction: Compaction,
    ) -> Result<(), Error> {
        if compaction.revision > 0 {
            connection.execute(Command::Compact(compaction.revision)).await?;
        }
        let Some(expected) = compaction.hash else { return Ok(()) };
        let revision = expected.revision;

        let members = self.cluster.connect_to_members().await?;
        for member in members.iter().filter(|member| !member.is_learner) {
            member.connection.header().await?;
            let found = member.connection.hash_kv(revision).await?;

            // A hash does not cover compacted revisions, so hashes are comparable only if the
            // compact revisions are equal.
            if found.compact_revision.max(0) != compaction.revision.max(0) {
                let why = "the standby has compacted more than the source had at that time";
                return Err(Error::Unavailable(why.to_owned()));
            }
            if found.hash != expected.hash {
                // A mismatch proves nothing for a store without keys. In that case, the old
                // versions that etcd hashes depend on its release and on its cache.
                if member.connection.keys_from(FIRST_KEY, revision, 0).await?.count == 0 {
                    return Err(Error::Unavailable(format!("revision {revision} has no keys")));
                }
                let reason = format!(
                    "the hash of {} at revision {revision} is {}, and the source's is {}",
                    member.endpoint, found.hash, expected.hash
                );
                return Err(mark_diverged(connection, reason).await);
            }
        }

        let verification = Verification { revision, time_ms: Timestamp::now().0 };
        connection.execute(Command::MarkVerified(verification)).await?;
        (self.log)(&format!("the hashes at revision {revision} are equal"));
        Ok(())
    }
}

/// Fails unless the cluster is a standby.
pub(crate) fn standby_state(status: StatusResponse) -> Result<StandbyState, Error> {
    let why =
        "the cluster is not a standby: it is promoted already, or was restored without --standby";
    status.standby.ok_or_else(|| Error::Rejected(why.to_owned()))
}

/// How far a standby is behind its source. `None` before the first replay.
pub fn lag(state: &StandbyState) -> Option<Duration> {
    let time_ms = state.position.map(|position| position.time_ms).filter(|time| *time > 0)?;
    Some(Timestamp(time_ms).elapsed())
}

/// Returns the standby's state. Fails if the cluster is not a standby, or has diverged.
pub(crate) fn healthy_state(status: StatusResponse) -> Result<StandbyState, Error> {
    let state = standby_state(status)?;
    if !state.divergence.is_empty() {
        return Err(Error::Diverged(state.divergence));
    }
    Ok(state)
}

/// Fails unless the standby follows the cluster with this id.
pub(crate) fn check_source(state: &StandbyState, cluster: u64) -> Result<(), Error> {
    let why = match state.position {
        Some(position) if position.source_cluster == cluster => return Ok(()),
        Some(position) => format!(
            "the standby follows the cluster {:x}, but the source is {cluster:x}",
            position.source_cluster
        ),
        None => return Err(nothing_replayed()),
    };
    Err(Error::Rejected(why))
}

/// Fails if a cluster other than the standby has replaced the source, by a rebuild or a promotion.
pub(crate) fn check_unclaimed(claim: Option<Claim>, standby: u64) -> Result<(), Error> {
    match claim.map(|claim| claim.cluster).filter(|cluster| *cluster != standby) {
        Some(other) => {
            Err(Error::Rejected(format!("the cluster {other:x} has replaced the source")))
        }
        None => Ok(()),
    }
}

fn nothing_replayed() -> Error {
    Error::Rejected("the standby has not replayed anything yet: run `kvctl standby follow`".into())
}

/// Returns the head of the archive that a standby follows. Fails if the standby can never replay up
/// to that head, for example because the archive has a gap.
pub(crate) async fn archive_head(archive: &Archive, state: &StandbyState) -> Result<Head, Error> {
    archive.check_format().await.map_err(|error| match error {
        Error::Rejected(why) => Error::Rejected(format!(
            "{why}. This command reads the standby's archive: if the archive has another location \
             on this machine, name it with --archive"
        )),
        error => error,
    })?;

    let End { head, damage } = archive.end().await?;
    let head = head.unwrap_or_default();
    if let Some(problem) = damage {
        return Err(Error::broken(problem));
    }
    if state.position.is_some_and(|position| position.generation == head.generation.id) {
        Ok(head)
    } else if head.generation.reason.is_empty() {
        Err(Error::Rejected(format!("the standby does not follow {}", archive.location())))
    } else {
        Err(left_behind(&head.generation.reason))
    }
}

/// Fails unless the source still has the history that the standby is replaying.
pub(crate) async fn check_history(
    source: &Connection,
    archive: &Archive,
    state: &StandbyState,
) -> Result<(), Error> {
    let head = archive_head(archive, state).await?;
    match history::difference(source, &head).await? {
        Some(why) => Err(Error::Rejected(format!(
            "the source has another history than the standby: {why}. If it has lost its data, stop \
             it, and run `kvctl standby promote --force`"
        ))),
        None => Ok(()),
    }
}

/// The error for a standby that cannot continue, because its archive has begun a new generation.
fn left_behind(reason: &str) -> Error {
    Error::Rejected(format!(
        "the standby cannot follow its archive any further, because {reason}. It keeps its data, and \
         can be promoted with --force --ignore-archive. To follow the source again, restore a new \
         standby"
    ))
}

async fn replay_segment(
    connection: &Connection,
    segment: Segment,
    archive: &str,
) -> Result<(), Error> {
    let generation = segment.generation.unwrap_or_default();
    let position = ArchivePosition {
        source_cluster: generation.source_cluster,
        generation: generation.id,
        segment: segment.number,
        time_ms: 0,
    };
    let replay = async |position, leases, revisions| {
        let replay =
            Replay { position: Some(position), leases, revisions, archive: archive.to_owned() };
        healthy_state(connection.execute(Command::Replay(replay)).await?)
    };

    let mut leases = segment.attached_leases;
    let mut revisions = Vec::new();
    let mut bytes = 0;
    for revision in segment.revisions {
        let more = revision.encoded_len();
        if bytes + more > COMMAND_BYTES {
            replay(position, std::mem::take(&mut leases), std::mem::take(&mut revisions)).await?;
            bytes = 0;
        }
        bytes += more;
        revisions.push(revision);
    }
    replay(ArchivePosition { time_ms: segment.time_ms, ..position }, leases, revisions).await?;

    if let Some(list) = segment.all_leases {
        connection.execute(Command::SetLeases(list)).await?;
    }
    Ok(())
}

/// Opens a reader at the standby's position in an archive.
async fn open_reader(
    archive: &Archive,
    state: &StandbyState,
    revision: i64,
) -> Result<SegmentReader, Error> {
    archive.check_format().await?;
    let snapshots = archive.snapshots().await?;
    snapshots.check_newest_key()?;
    let snapshots = snapshots.complete;

    let Some(position) = state.position else {
        let why = "the standby was not restored from a snapshot of this archive, or that \
                   snapshot has expired: restore the standby from `kvctl backup download`";
        let origin = snapshots.iter().rfind(|snapshot| snapshot.sha256 == state.origin);
        let origin = origin.ok_or_else(|| Error::Rejected(why.to_owned()))?;
        // Start with the segment before the snapshot. It always exists, so the standby gets a
        // position without waiting for a new segment.
        let generation = origin.generation.as_ref().map_or(0, |generation| generation.id);
        return SegmentReader::open(archive, generation, origin.segment, revision).await;
    };

    let mut generations = snapshots.iter().filter_map(|snapshot| snapshot.generation.as_ref());
    if !generations.any(|generation| generation.id == position.generation) {
        let why = "the standby follows another archive, or the generation that it was replaying \
                   has expired";
        return Err(Error::Rejected(why.to_owned()));
    }
    SegmentReader::open(archive, position.generation, position.segment, revision).await
}

/// Marks the standby as diverged, which ends its replay permanently. Returns the error to report.
async fn mark_diverged(connection: &Connection, reason: String) -> Error {
    match connection.execute(Command::MarkDiverged(reason.clone())).await {
        Ok(_) => Error::Diverged(reason),
        // The standby was promoted in the meantime, so it is expected to differ from its source.
        Err(error @ Error::Call(_)) if error.to_string().ends_with("not a standby") => error,
        Err(error) => Error::Diverged(format!(
            "{reason} (the standby could not be marked as diverged: {error})"
        )),
    }
}
