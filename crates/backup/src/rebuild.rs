//! Rebuilds a cluster from its archive after all members have lost their disks. The operator must
//! approve each rebuild.
//!
//! ```text
//!   poll ─▶ decide ─▶ restore the latest moment ─▶ (the server imports it) ─▶ claim ─▶ finish ─▶ serve
//!    ▲        │ wait                                                            │ the archive has moved
//!    └────────┴─────────────────────────────────────────────────────────────────┘
//! ```
//!
//! An empty data directory does not prove that the disk is lost: the volume may be unmounted, or
//! the machine may be a clone. So the member waits for the operator's *approval*. An approval is
//! valid for one member, identified by a random id in its data directory, and only while the
//! archive's last segment stays the same. A new segment shows that the old cluster is still alive,
//! and so invalidates the approval.
//!
//! After the restore, the member appends a *claim*: a segment that names the new cluster. Like any
//! segment, it is written only if its number is unused. So the claim fails if a recorder has stored
//! another segment, a standby was promoted, or another rebuild was faster. The recorder later
//! recognizes the new cluster by the claim, and continues recording.
//!
//! The claim contains the approval, so a member that crashes can repeat the rebuild without a new
//! one. It also names the cluster that it replaces, so that the repeated rebuild replaces the same
//! one. The step *finish* removes the approval.
//!
//! A rebuilt cluster can itself be lost before the recorder has stored any of its writes. The next
//! rebuild then appends a new claim, and starts at a higher revision. docs/operations/starting.md
//! has a table of all cases.

use std::fs::File;
use std::path::Path;
use std::time::Duration;

use balsa_proto::balsa::standby::v1::{Claim, SnapshotManifest};
use tokio::time::Instant;

use crate::Log;
use crate::archive::{Archive, End, Head, RebuildMarker, Snapshots, has_auth};
use crate::error::Error;
use crate::restore::{REVISION_BUMP, Restore, scratch_file};
use crate::time::Timestamp;

/// The settings of a [`Rebuild`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RebuildConfig {
    /// Whether the cluster may begin without data if the archive is empty.
    pub is_first_installation: bool,
}

/// What a rebuild would restore now.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RebuildPlan {
    /// The id of the cluster that the rebuild replaces.
    pub cluster: u64,
    /// The last recorded revision.
    pub revision: i64,
    /// The number of keys at that revision.
    pub keys: i64,
    /// The time up to which the archive has every write, by the recorder's clock. Later writes are
    /// lost.
    pub time: Timestamp,
    /// Whether authentication is enabled.
    pub has_auth: bool,
    /// Whether users or roles have changed since the newest snapshot. Those changes are lost.
    pub has_outdated_users: bool,
    /// How long the archive must stay without a new segment before the rebuild begins.
    pub silence: Duration,
    segment: u64,
}

/// A running member of an earlier cluster. It is noticed when it tries to connect to the member
/// that waits for a rebuild.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Survivor {
    /// A voter or a learner. It prevents the rebuild, since it may have later writes.
    Voter {
        /// Its cluster.
        cluster: u64,
        /// Its member id.
        member: u64,
    },
    /// A read replica. It does not prevent the rebuild, and sets its old data aside once the
    /// cluster is rebuilt.
    ReadReplica {
        /// Its cluster.
        cluster: u64,
        /// Its name.
        name: String,
        /// The revision of its data.
        revision: i64,
    },
}

/// The result of [`Rebuild::poll`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RebuildState {
    /// The rebuild cannot proceed yet, for this reason. The caller should poll again.
    Waiting(String),
    /// The archive is empty, and the cluster may begin without data.
    FirstInstallation,
    /// [`Rebuild::database`] is ready, and the archive has not changed since it was restored.
    Restored,
}

/// Performs a rebuild on the member that bootstraps the new cluster. The caller must have
/// established that no member has data.
#[derive(Debug)]
pub struct Rebuild {
    archive: Archive,
    config: RebuildConfig,
    /// The number of the archive's last segment, and when a poll first saw it.
    seen: Option<(u64, Instant)>,
    restored: Option<Restored>,
}

#[derive(Debug)]
struct Restored {
    id: u64,
    head: Head,
    database: File,
    first_revision: i64,
}

/// The methods for the operator who approves a rebuild, and for members that start with data.
impl Archive {
    /// Describes what a rebuild would restore. This reads only the end of the archive.
    ///
    /// # Errors
    ///
    /// [`Error::Storage`], or [`Error::Rejected`] if the operator must restore by hand.
    pub async fn plan_rebuild(&self) -> Result<RebuildPlan, Error> {
        self.check_format().await?;
        Ok(plan(&self.end().await?, &self.snapshots().await?)?)
    }

    /// Approves `plan` for the waiting member that has logged `id`. The approval becomes invalid if
    /// a segment is appended to the archive before the rebuild takes place.
    ///
    /// # Errors
    ///
    /// Those of [`Archive::initialize`]. The call is safe to repeat.
    pub async fn approve_rebuild(&self, plan: &RebuildPlan, id: u64) -> Result<(), Error> {
        self.initialize().await?;
        self.write_marker(RebuildMarker::Approved { id, segment: plan.segment }).await
    }

    /// Marks the rebuild of `cluster` as finished, so that its approval cannot be used again.
    /// Returns whether `cluster` is the archive's current cluster.
    ///
    /// Call this once the rebuilt data is durable, and before the cluster serves clients.
    ///
    /// # Errors
    ///
    /// [`Error::Storage`], or [`Error::Key`] if the rebuild is unfinished and the key is missing.
    /// The call is safe to repeat.
    pub async fn finish_rebuild(&self, cluster: u64) -> Result<bool, Error> {
        let is_unfinished = |head: &Head| {
            head.claim.is_some_and(|claim| claim.cluster == cluster && claim.approval != 0)
        };
        // Usually there is nothing to write, and then no key is needed.
        let label = self.labels().end().await?.head.unwrap_or_default();
        if !is_unfinished(&label) {
            return Ok(label.current_cluster() == cluster);
        }

        loop {
            let mut head = self.end().await?.head.unwrap_or_default();
            if !is_unfinished(&head) {
                return Ok(head.current_cluster() == cluster);
            }
            head.spend_approval();
            match self.append(head).await {
                Err(Error::SecondRecorder(_)) => {}
                appended => return appended.map(|()| true),
            }
        }
    }

    /// Records that another cluster has replaced `cluster`. The members of `cluster` then refuse to
    /// start, unless `cluster` becomes the archive's current cluster again.
    ///
    /// # Errors
    ///
    /// [`Error::Storage`]. The call is safe to repeat.
    pub async fn supersede(&self, cluster: u64) -> Result<(), Error> {
        self.write_marker(RebuildMarker::Superseded { cluster }).await
    }

    /// Whether `cluster` was ever marked as replaced by another cluster. The check is cheap,
    /// because it does not list the segments. It needs no key.
    ///
    /// The mark is never removed. So after a result of `true`, call [`Archive::current_cluster`] to
    /// find out whether `cluster` has become the current cluster again.
    ///
    /// # Errors
    ///
    /// [`Error::Storage`], or [`Error::Rejected`] if there is no archive.
    pub async fn may_be_superseded(&self, cluster: u64) -> Result<bool, Error> {
        self.labels().check_format().await?;
        self.has_marker(RebuildMarker::Superseded { cluster }).await
    }

    /// Returns a message for the operator that says why a member of the replaced `cluster` refuses
    /// to start, and what to do.
    pub fn explain_superseded(&self, cluster: u64) -> String {
        format!(
            "this data directory belongs to the cluster {cluster:x}, but the archive {} says that \
             another cluster has replaced it. To join the new cluster, move the directory \
             `member` aside and start again. To keep the old cluster instead and lose the new \
             cluster's writes, stop all members of the new cluster, and start this member without \
             --restore-from \
             (https://github.com/balsa-kv/balsa/blob/main/docs/operations/lost-cluster.md#old-disks)",
            self.location()
        )
    }

    /// The id of the cluster that was recorded or rebuilt last; 0 if there is none. This needs no
    /// key.
    ///
    /// # Errors
    ///
    /// [`Error::Storage`].
    pub async fn current_cluster(&self) -> Result<u64, Error> {
        Ok(self.labels().end().await?.head.unwrap_or_default().current_cluster())
    }
}

impl Rebuild {
    /// Creates a rebuild, without any I/O.
    pub fn new(archive: Archive, config: RebuildConfig) -> Rebuild {
        Rebuild { archive, config, seen: None, restored: None }
    }

    /// Checks the archive, and restores its latest state once the operator has approved the
    /// rebuild.
    ///
    /// `id` identifies this member in the operator's approval. It must be random and not 0.
    /// `survivors` are the members of earlier clusters that are known to be still running.
    ///
    /// `directory` holds temporary files, and needs as much room as for [`Archive::restore`]. The
    /// call blocks the thread while it writes these files.
    ///
    /// # Errors
    ///
    /// [`Error::Rejected`] if the operator must restore by hand, [`Error::Key`], or
    /// [`Error::File`]. An outage of the archive is not an error.
    pub async fn poll(
        &mut self,
        id: u64,
        survivors: &[Survivor],
        directory: &Path,
        log: Log<'_>,
    ) -> Result<RebuildState, Error> {
        match self.advance(id, survivors, directory, log).await {
            Err(error) if error.is_transient() => {
                // Restart the wait for new segments. The outage may affect the recorder too, which
                // needs time afterwards to store the segments that it has queued.
                self.seen = None;
                Ok(RebuildState::Waiting(format!("the archive is unreachable: {error}")))
            }
            Err(damage @ Error::Broken { .. }) => Err(Refusal::Damaged(damage.to_string()).into()),
            outcome => outcome,
        }
    }

    /// The restored database, in etcd's format but without a SHA-256. Its revision is bumped.
    pub fn database(&self) -> Option<&File> {
        self.restored.as_ref().map(|restored| &restored.database)
    }

    /// Records in the archive that `cluster` starts with the restored database. The cluster's id
    /// must be random.
    ///
    /// The cluster must not serve clients unless this returns `true`. `false` means that the
    /// archive has changed, and the caller must poll again.
    ///
    /// # Errors
    ///
    /// [`Error::Storage`]. The call is safe to repeat.
    pub async fn claim(&mut self, cluster: u64) -> Result<bool, Error> {
        let Some(Restored { id, head, first_revision, .. }) = &self.restored else {
            return Ok(false);
        };
        let revision = *first_revision;
        let replaced = head.replaced_cluster();
        let claim = Some(Claim { cluster, revision, is_promotion: false, approval: *id, replaced });
        let is_claimed =
            match self.archive.append(Head { claim, lockout: String::new(), ..head.clone() }).await
            {
                Ok(()) => true,
                Err(Error::SecondRecorder(_)) => false,
                Err(error) => return Err(error),
            };
        if is_claimed {
            self.archive.supersede(replaced).await?;
            self.archive.supersede(head.current_cluster()).await?;
        }
        self.restored = None;
        Ok(is_claimed)
    }

    async fn advance(
        &mut self,
        id: u64,
        survivors: &[Survivor],
        directory: &Path,
        log: Log<'_>,
    ) -> Result<RebuildState, Error> {
        // Take the time before the request. Otherwise a slow response would count as time without
        // new segments.
        let asked_at = Instant::now();
        let end =
            if self.archive.exists().await? { self.archive.end().await? } else { End::default() };
        let Some(head) = end.head.clone() else { return self.begin_empty().await };
        self.restored.take_if(|restored| restored.head.number != head.number);
        self.seen.take_if(|(number, _)| *number != head.number);
        let (_, since) = *self.seen.get_or_insert((head.number, Instant::now()));

        let snapshots = self.archive.snapshots().await?;
        let plan = plan(&end, &snapshots)?;
        let is_approved = head.claim.is_some_and(|claim| claim.approval == id)
            || self
                .archive
                .has_marker(RebuildMarker::Approved { id, segment: head.number })
                .await?;
        let unchanged = asked_at.saturating_duration_since(since);

        let why = match decide(&plan, survivors, is_approved, unchanged) {
            Decision::VoterIsAlive(member) => format!(
                "the rebuild is refused, since member {member:x} of the old cluster is still \
                 running, and may have later writes. Recover from that member \
                 (https://github.com/balsa-kv/balsa/blob/main/docs/operations/lost-quorum.md), \
                 or stop it"
            ),
            Decision::AwaitApproval => format!(
                "no member has data, but the archive holds a cluster. If the volumes are only missing, \
                 mount them and restart. If they are lost, run \
                 `kvctl backup rebuild {} --approve {id:016x}`",
                self.archive.location()
            ),
            Decision::AwaitSilence => format!(
                "the rebuild is approved. The archive must stay unchanged for {:?} first, to show \
                 that the old cluster is not running",
                plan.silence
            ),
            Decision::Restore if self.restored.is_some() => return Ok(RebuildState::Restored),
            Decision::Restore => {
                self.restored =
                    Some(self.restore(id, head, &snapshots.complete, directory, log).await?);
                "the archive is downloaded; checking that nothing has changed meanwhile".to_owned()
            }
        };
        Ok(RebuildState::Waiting(why + &describe_replicas_ahead(&plan, survivors)))
    }

    async fn begin_empty(&self) -> Result<RebuildState, Error> {
        if self.archive.has_leftovers().await? {
            Err(Refusal::Damaged("its segments are missing".to_owned()).into())
        } else if self.config.is_first_installation {
            Ok(RebuildState::FirstInstallation)
        } else {
            Err(Refusal::Empty.into())
        }
    }

    async fn restore(
        &self,
        id: u64,
        head: Head,
        snapshots: &[SnapshotManifest],
        directory: &Path,
        log: Log<'_>,
    ) -> Result<Restored, Error> {
        let newest = snapshots.last().ok_or(Refusal::NoSnapshot)?;

        // Check before the download that the storage is writable and refuses to overwrite, since
        // the claim depends on both.
        self.archive.initialize().await?;

        let age = humantime::format_duration(Duration::from_secs(head.time.elapsed().as_secs()));
        log(&format!(
            "rebuilding the cluster from {} of {}, which is {age} old. Any later write is lost",
            head.describe(),
            head.time
        ));
        if head.users != newest.users {
            log("the last changes of users or roles are not in any snapshot, and are lost");
        }

        // If the newest snapshot is damaged, an older one with the same users replays to the same
        // state.
        let mut older =
            snapshots.iter().rev().skip(1).take_while(|older| older.users == newest.users);
        let mut replayed = self.replay(newest, directory).await;
        while let Err(Error::Broken { last_revision: None, problem }) = &replayed
            && let Some(older) = older.next()
        {
            log(&format!("trying snapshot {}, because {problem}", older.segment));
            replayed = self.replay(older, directory).await;
        }
        let replayed = replayed?;

        let highest = self.archive.highest_revision().await?.max(replayed.replay.revision().0);
        let first_revision = self.archive.reserve(highest, REVISION_BUMP).await?;
        let database = scratch_file(directory)?;
        replayed.write(&mut &database, directory, first_revision)?;
        Ok(Restored { id, head, database, first_revision })
    }

    async fn replay(
        &self,
        snapshot: &SnapshotManifest,
        directory: &Path,
    ) -> Result<Restore<File>, Error> {
        let scratch = scratch_file(directory)?;
        let replayed = self.archive.replay(snapshot, None, directory, scratch, &mut |_| {}).await?;
        match replayed.missing {
            Some(missing) => Err(Refusal::Damaged(missing).into()),
            None => Ok(replayed),
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Decision {
    VoterIsAlive(u64),
    AwaitApproval,
    AwaitSilence,
    Restore,
}

/// Why the cluster cannot be rebuilt automatically.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum Refusal {
    #[error("the archive is missing or empty")]
    Empty,
    #[error("the recorder has halted, because {0}")]
    Halted(String),
    #[error("a standby, the cluster {0:x}, was promoted in this cluster's place")]
    Promoted(u64),
    #[error("the latest moment cannot be restored: {0}")]
    Damaged(String),
    #[error("the archive has no complete snapshot")]
    NoSnapshot,
    #[error(
        "authentication was enabled after the last snapshot, so the cluster would run without it"
    )]
    NoAuthentication,
}

impl From<Refusal> for Error {
    fn from(refusal: Refusal) -> Error {
        let remedy = if refusal == Refusal::Empty {
            "Check its location and its mount. If this cluster has never had any data, start it once \
             with --first-installation"
        } else {
            "To restore it by hand, write a file with `kvctl backup restore`, and pass that file \
             to --restore-from instead of the archive \
             (https://github.com/balsa-kv/balsa/blob/main/docs/operations/lost-cluster.md)"
        };
        Error::Rejected(format!("{refusal}. {remedy}"))
    }
}

/// Determines what a rebuild would restore, from the end of the archive and its snapshots.
fn plan(end: &End, snapshots: &Snapshots) -> Result<RebuildPlan, Refusal> {
    let head = end.head.as_ref().ok_or(Refusal::Empty)?;
    if let Some(damage) = &end.damage {
        return Err(Refusal::Damaged(damage.clone()));
    }
    if let Some(claim) = head.claim.filter(|claim| claim.is_promotion) {
        return Err(Refusal::Promoted(claim.cluster));
    }
    if let Some(halt) = &head.halt {
        return Err(Refusal::Halted(halt.reason.clone()));
    }

    let newest = snapshots.complete.last().ok_or(Refusal::NoSnapshot)?;
    if has_auth(head.users) && !has_auth(newest.users) {
        return Err(Refusal::NoAuthentication);
    }
    let has_outdated_users = head.users != newest.users || !head.lockout.is_empty();
    // If the latest users are only in a damaged snapshot, an older snapshot would bring deleted
    // users back.
    if let Some((number, problem)) = snapshots.damaged.last()
        && *number > newest.segment
        && has_outdated_users
    {
        return Err(Refusal::Damaged(problem.clone()));
    }

    Ok(RebuildPlan {
        cluster: head.replaced_cluster(),
        revision: head.revision,
        keys: head.fingerprint.as_ref().map_or(0, |fingerprint| fingerprint.key_count),
        time: head.time,
        has_auth: has_auth(newest.users),
        has_outdated_users,
        silence: head.silence(),
        segment: head.number,
    })
}

/// Decides the next step of a rebuild. `unchanged` is how long the archive has had no new segment.
fn decide(
    plan: &RebuildPlan,
    survivors: &[Survivor],
    is_approved: bool,
    unchanged: Duration,
) -> Decision {
    let voter = survivors.iter().find_map(|survivor| match survivor {
        Survivor::Voter { cluster, member } if *cluster == plan.cluster => Some(*member),
        _ => None,
    });
    match voter {
        Some(member) => Decision::VoterIsAlive(member),
        None if !is_approved => Decision::AwaitApproval,
        None if unchanged < plan.silence => Decision::AwaitSilence,
        None => Decision::Restore,
    }
}

/// Describes the read replicas that have writes which the archive lacks, with one sentence for
/// each. The caller appends the text to its status message.
fn describe_replicas_ahead(plan: &RebuildPlan, survivors: &[Survivor]) -> String {
    let sentence = |survivor: &Survivor| match survivor {
        Survivor::ReadReplica { cluster, name, revision }
            if *cluster == plan.cluster && *revision > plan.revision =>
        {
            Some(format!(
                ". The read replica {name:.100} is ahead of the archive, at revision {revision} \
                 instead of {}",
                plan.revision
            ))
        }
        _ => None,
    };
    survivors.iter().filter_map(sentence).collect()
}
