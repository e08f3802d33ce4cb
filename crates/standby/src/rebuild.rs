//! Brings a cluster that has lost all its disks back from its archive.
//!
//! ```text
//!   poll ─▶ decide ─▶ restore the latest moment ─▶ (the server imports it) ─▶ claim ─▶ serve
//!    ▲        │ wait                                                            │ the archive has moved
//!    └────────┴─────────────────────────────────────────────────────────────────┘
//! ```
//!
//! The *claim* is the segment after the one that was restored, and names the new cluster. It is written
//! only if its number is free. So it fails if a recorder has stored more, a standby was promoted, or
//! another rebuild was faster. The recorder recognizes the cluster by it, and continues.
//!
//! A claim may be all that is left of its cluster, so a later rebuild supersedes it, with higher
//! revisions. docs/operations/starting.md has the decision as a table.

use std::fs::File;
use std::path::Path;
use std::time::Duration;

use balsa_proto::balsa::standby::v1::{Claim, SnapshotManifest};
use tokio::time::Instant;

use crate::Log;
use crate::archive::{Archive, End, Head, MISSED_POLLS, Snapshots, has_auth};
use crate::error::Error;
use crate::restore::{REVISION_BUMP, Restore, scratch_file};

/// The settings of a [`Rebuild`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RebuildConfig {
    /// The name that the archive's recorder was [given](crate::Recorder::with_installation).
    pub installation: String,
    /// Whether the cluster may begin without data if the archive is empty.
    pub is_first_installation: bool,
}

/// How far a [`Rebuild`] has come.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RebuildState {
    /// Poll again. The text says why.
    Waiting(String),
    /// The archive is empty, and the cluster may begin without data.
    FirstInstallation,
    /// An earlier poll has restored [`Rebuild::database`], and that is still the latest moment.
    Restored,
}

/// The attempts of one server to rebuild its cluster. The caller must know that no member has data.
#[derive(Debug)]
pub struct Rebuild {
    archive: Archive,
    config: RebuildConfig,
    /// The number of the last segment, and since when every poll has found that.
    seen: Option<(u64, Instant)>,
    restored: Option<Restored>,
}

#[derive(Debug)]
struct Restored {
    head: Head,
    database: File,
    first_revision: i64,
}

impl Rebuild {
    /// This does no I/O.
    pub fn new(archive: Archive, config: RebuildConfig) -> Rebuild {
        Rebuild { archive, config, seen: None, restored: None }
    }

    /// Looks at the archive, and restores it once that is allowed. `directory` needs the room that
    /// [`Archive::restore`] does, for files without names. This blocks the thread while it writes.
    ///
    /// # Errors
    ///
    /// [`Error::Rejected`] if the operator must restore by hand, or [`Error::File`]. An outage of the
    /// archive is not an error.
    pub async fn poll(&mut self, directory: &Path, log: Log<'_>) -> Result<RebuildState, Error> {
        match self.advance(directory, log).await {
            Err(error) if error.is_transient() => {
                // The recorder may be cut off too, and must get the time to store what it holds.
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

    /// Records that this cluster, whose id must be random, begins with the database. It must not serve
    /// unless this returns `true`. After `false`, the archive has gone on: poll again.
    ///
    /// # Errors
    ///
    /// [`Error::Storage`]. The call is safe to repeat.
    pub async fn claim(&mut self, cluster: u64) -> Result<bool, Error> {
        let Some(Restored { head, first_revision, .. }) = &self.restored else { return Ok(false) };
        let claim = Some(Claim { cluster, revision: *first_revision, is_promotion: false });
        let is_claimed = match self.archive.append(Head { claim, ..head.clone() }).await {
            Ok(()) => true,
            Err(Error::SecondRecorder(_)) => false,
            Err(error) => return Err(error),
        };
        self.restored = None;
        Ok(is_claimed)
    }

    async fn advance(&mut self, directory: &Path, log: Log<'_>) -> Result<RebuildState, Error> {
        // A slow response proves no silence.
        let asked_at = Instant::now();
        let end =
            if self.archive.exists().await? { self.archive.end().await? } else { End::default() };
        let head = end.head.clone().unwrap_or_default();
        self.restored.take_if(|restored| restored.head.number != head.number);
        self.seen.take_if(|(number, _)| *number != head.number);
        let (_, since) = self.seen.get_or_insert((head.number, Instant::now()));

        match decide(&end, asked_at.saturating_duration_since(*since), &self.config)? {
            Decision::BeginEmpty if self.archive.has_leftovers().await? => {
                Err(Refusal::Damaged("its segments are missing".to_owned()).into())
            }
            Decision::BeginEmpty => Ok(RebuildState::FirstInstallation),
            Decision::Wait(silence) => Ok(RebuildState::Waiting(format!(
                "the archive must stay unchanged for {silence:?}, or its cluster may still be running"
            ))),
            Decision::Restore if self.restored.is_some() => Ok(RebuildState::Restored),
            Decision::Restore => {
                self.restored = Some(self.restore(head, directory, log).await?);
                let why = "the archive is downloaded; checking that nothing has changed meanwhile";
                Ok(RebuildState::Waiting(why.to_owned()))
            }
        }
    }

    async fn restore(&self, head: Head, directory: &Path, log: Log<'_>) -> Result<Restored, Error> {
        let Snapshots { complete: snapshots, mut damaged } = self.archive.snapshots().await?;
        let newest = snapshots.last().ok_or(Refusal::NoSnapshot)?;
        if has_auth(head.users) && !has_auth(newest.users) {
            return Err(Refusal::NoAuthentication.into());
        }
        // Deleted users would come back.
        if let Some((number, problem)) = damaged.pop()
            && number > newest.segment
            && head.users != newest.users
        {
            return Err(Refusal::Damaged(problem).into());
        }

        // Before the download: the storage must accept a claim, and reject a second one.
        self.archive.initialize().await?;

        let age = humantime::format_duration(Duration::from_secs(head.time.elapsed().as_secs()));
        log(&format!(
            "rebuilding the cluster from {} of {}, which is {age} old. Any later write is lost",
            head.describe(),
            head.time
        ));
        if head.users != newest.users {
            log("the last changes of users or roles are in no snapshot yet, and are lost");
        }

        // An older snapshot with the same users leads to the same state.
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
        replayed.write(&database, directory, first_revision)?;
        Ok(Restored { head, database, first_revision })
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
    /// Until the archive has been unchanged for this long.
    Wait(Duration),
    BeginEmpty,
    Restore,
}

/// Why only an operator can decide how the cluster begins.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum Refusal {
    #[error("the archive is empty")]
    Empty,
    #[error("the archive belongs to the installation {0:?}, by its recorder's --installation")]
    OtherInstallation(String),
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
            "Check its location. If this cluster has never had any data, start it once with \
             --first-installation"
        } else {
            "To restore it by hand, write a file with `kvctl backup restore`, and name that with \
             --restore-from, without --installation (docs/operations/backups.md)"
        };
        Error::Rejected(format!("{refusal}. {remedy}"))
    }
}

/// Decides about an archive whose end has not moved for the time `unchanged`.
fn decide(end: &End, unchanged: Duration, config: &RebuildConfig) -> Result<Decision, Refusal> {
    let Some(head) = &end.head else {
        return if config.is_first_installation {
            Ok(Decision::BeginEmpty)
        } else {
            Err(Refusal::Empty)
        };
    };

    // A recorder notices only at its next tick that a segment is due, so one interval is too short.
    let silence = head.poll_interval.saturating_mul(MISSED_POLLS);
    if let Some(damage) = &end.damage {
        Err(Refusal::Damaged(damage.clone()))
    } else if head.installation != config.installation {
        Err(Refusal::OtherInstallation(head.installation.clone()))
    } else if let Some(claim) = head.claim.filter(|claim| claim.is_promotion) {
        Err(Refusal::Promoted(claim.cluster))
    } else if let Some(halt) = &head.halt {
        Err(Refusal::Halted(halt.reason.clone()))
    } else if unchanged < silence {
        Ok(Decision::Wait(silence))
    } else {
        Ok(Decision::Restore)
    }
}
