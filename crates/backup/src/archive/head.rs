//! The *head* of an archive: the state that its last segment describes.
//!
//! Most segments are appended by the recorder. Three other operations append a segment that has no
//! revisions and only changes the head: accepting another history, rebuilding the cluster, and
//! promoting a standby.

use std::time::Duration;

use balsa_proto::balsa::standby::v1::{
    Claim, Fingerprint, Generation, Halt, Segment, UsersVersion,
};
use tokio::time::{Instant, sleep};

use super::{Archive, Format, SEGMENTS, numbered, unencrypted};
use crate::encryption::KeyId;
use crate::error::{Error, RETRY_BACKOFF};
use crate::record::SEGMENT_INTERVAL;
use crate::time::Timestamp;

/// A recorder is considered stopped if it has stored nothing for this many poll intervals.
pub(crate) const MISSED_POLLS: u32 = 3;

/// The recorder id that is stored in a segment if no recorder has written it, but an operator's
/// command or a rebuild.
pub(crate) const NO_RECORDER: u64 = 0;

/// The state of the archive as of one segment. Every segment stores it, and `archive.proto`
/// describes the fields.
#[derive(Clone, Debug, Default)]
pub(crate) struct Head {
    pub number: u64,
    pub generation: Generation,
    pub recorder: u64,
    pub revision: i64,
    /// The source's key count and a sample of its keys at `revision`. It is `None` if the segments
    /// after the newest snapshot are lost.
    pub fingerprint: Option<Fingerprint>,
    pub users: Option<UsersVersion>,
    pub time: Timestamp,
    pub closed_at: Timestamp,
    pub recorded: Duration,
    pub halt: Option<Halt>,
    pub claim: Option<Claim>,
    pub lockout: String,
    pub poll_interval: Duration,
    /// The result of [`Head::highest_revision`] at the time this head's segment was written. It is
    /// carried from segment to segment, so that the highest revision is remembered even if the
    /// source goes back to a lower revision.
    pub earlier_highest: i64,
    /// A random id of the recorder's current connection to its source. It is not stored.
    pub session: u64,
    /// The key of the segment that this head was read from, if that segment is encrypted.
    pub key: Option<KeyId>,
}

impl Head {
    /// If the recorder has halted, returns a head with the cluster id, revision and fingerprint
    /// that the source had at that moment.
    pub(crate) fn halted_at(&self) -> Option<Head> {
        let Halt { source_cluster, revision, fingerprint, .. } = self.halt.clone()?;
        let generation = Generation { source_cluster, ..Generation::default() };
        Some(Head { generation, revision, fingerprint, ..Head::default() })
    }

    /// The highest revision that any cluster recorded in this archive is known to have reached.
    pub(crate) fn highest_revision(&self) -> i64 {
        let halted = self.halt.as_ref().map_or(0, |halt| halt.revision);
        let claimed = self.claim.map_or(0, |claim| claim.revision);
        self.earlier_highest.max(self.revision).max(halted).max(claimed)
    }

    /// The id of the cluster that the archive belongs to: the one that was most recently recorded,
    /// rebuilt, or accepted by the operator.
    pub(crate) fn current_cluster(&self) -> u64 {
        if let Some(halt) = self.halt.as_ref().filter(|halt| halt.is_accepted) {
            return halt.source_cluster;
        }
        let is_recorded = self.recorder != NO_RECORDER && self.halt.is_none();
        let rebuilt = self.claim.filter(|claim| !claim.is_promotion && !is_recorded);
        rebuilt.map_or(self.generation.source_cluster, |claim| claim.cluster)
    }

    /// The id of the cluster that a new rebuild would replace. If an earlier rebuild is unfinished,
    /// its cluster is skipped, because that cluster has never served clients.
    pub(crate) fn replaced_cluster(&self) -> u64 {
        match self.claim.filter(|claim| claim.approval != 0) {
            Some(Claim { replaced: 0, .. }) => self.generation.source_cluster,
            Some(unfinished) => unfinished.replaced,
            None => self.current_cluster(),
        }
    }

    /// How long the archive must go without a new segment before the recorder or its source is
    /// considered stopped.
    ///
    /// This is several poll intervals. One would be too short, because the recorder checks only
    /// periodically whether a segment is due, and so may store it a little late.
    pub(crate) fn silence(&self) -> Duration {
        self.poll_interval.saturating_mul(MISSED_POLLS)
    }

    /// Whether the recording has stopped or is far behind, by this machine's clock.
    pub(crate) fn is_stale(&self) -> bool {
        // A poll's result waits for the next segment, which then has to be stored.
        self.time.elapsed() > self.silence() + 2 * SEGMENT_INTERVAL
    }

    /// Removes the operator's approval from the record of a rebuild, so that the approval cannot be
    /// used for a second rebuild.
    pub(crate) fn spend_approval(&mut self) {
        self.claim = self.claim.map(|claim| Claim { approval: 0, ..claim });
    }

    /// Describes the revision and the number of keys, for a message to an operator.
    pub(crate) fn describe(&self) -> String {
        let keys = self.fingerprint.as_ref().map(|known| format!(" with {} keys", known.key_count));
        format!("revision {}{}", self.revision, keys.unwrap_or_default())
    }

    /// Builds a segment that has this head and no revisions.
    pub(crate) fn to_segment(&self) -> Segment {
        Segment {
            number: self.number,
            generation: Some(self.generation.clone()),
            recorder: self.recorder,
            last_revision: self.revision,
            fingerprint: self.fingerprint.clone(),
            users: self.users,
            time_ms: self.time.0,
            closed_ms: self.closed_at.0,
            recorded_ms: u64::try_from(self.recorded.as_millis()).unwrap_or(u64::MAX),
            halt: self.halt.clone(),
            claim: self.claim,
            lockout: self.lockout.clone(),
            poll_interval_ms: u64::try_from(self.poll_interval.as_millis()).unwrap_or(u64::MAX),
            highest_revision: self.highest_revision(),
            ..Segment::default()
        }
    }
}

impl From<Segment> for Head {
    fn from(segment: Segment) -> Head {
        Head {
            number: segment.number,
            generation: segment.generation.unwrap_or_default(),
            recorder: segment.recorder,
            revision: segment.last_revision,
            fingerprint: segment.fingerprint,
            users: segment.users,
            time: Timestamp(segment.time_ms),
            closed_at: Timestamp(segment.closed_ms),
            recorded: Duration::from_millis(segment.recorded_ms),
            halt: segment.halt,
            claim: segment.claim,
            lockout: segment.lockout,
            poll_interval: Duration::from_millis(segment.poll_interval_ms),
            earlier_highest: segment.highest_revision,
            session: 0,
            key: None,
        }
    }
}

/// What was found at the end of an archive.
#[derive(Debug, Default)]
pub(crate) struct End {
    /// The head of the last readable segment; `None` in a new archive. Its `number` is that of the
    /// very last segment, even if that segment is unreadable.
    pub head: Option<Head>,
    /// Describes the damage, if the last segments are missing or unreadable.
    pub damage: Option<String>,
}

/// Whether `users`, from a segment or a snapshot, says that authentication is enabled.
pub(crate) fn has_auth(users: Option<UsersVersion>) -> bool {
    users.is_some_and(|users| users.is_auth_enabled)
}

impl Archive {
    /// Lets a halted recorder resume, although its source has a different history than the archive.
    /// Returns a description of the two histories.
    ///
    /// `seen` is the id that the recorder logged when it halted. If the source's history has
    /// changed again since then, the recorder halts again. The earlier history stays in the archive
    /// until the retention period has passed.
    ///
    /// If no recorder has halted yet, this waits for up to four poll intervals.
    ///
    /// # Errors
    ///
    /// [`Error::Storage`], or [`Error::Rejected`] if no recorder has halted or `seen` is not the
    /// logged id. For a wrong or missing id, the message describes the source and ends with the
    /// correct id.
    pub async fn accept_history(&self, seen: Option<&str>) -> Result<String, Error> {
        self.check_format().await?;
        let head = self.wait_for_recorder().await?;
        let Some(halt) = head.halt.clone() else {
            let mut why = "there is nothing to accept: no recorder has halted".to_owned();
            if !head.lockout.is_empty() {
                why +=
                    ". The source has rejected the recorder: give that a user with the role root";
            }
            return Err(Error::Rejected(why));
        };

        let found = head.halted_at().unwrap_or_default();
        let accepted = found.describe();
        let cluster = halt.source_cluster;
        let description =
            format!("the cluster {cluster:x} at {accepted}, instead of {}", head.describe());
        let id = format!("{:x}", halt.id);
        if seen != Some(&id) {
            let is_empty = found.fingerprint.is_some_and(|found| found.key_count == 0);
            let warning = if is_empty { " THAT CLUSTER IS EMPTY." } else { "" };
            return Err(Error::Rejected(format!(
                "please confirm the cluster. When it halted, the recorder found \
                 {description}.{warning} If you have restored the cluster just now, try again \
                 after the next poll. If this is the right cluster, repeat the command with \
                 --source {id}"
            )));
        }

        if !halt.is_accepted {
            if cluster != head.current_cluster() {
                self.supersede(head.current_cluster()).await?;
            }
            self.append(Head { halt: Some(Halt { is_accepted: true, ..halt }), ..head }).await?;
        }
        Ok(description)
    }

    /// Returns the head once a recorder has halted or has stored another segment, or after the time
    /// that this takes a recorder that has just started.
    async fn wait_for_recorder(&self) -> Result<Head, Error> {
        let mut head = self.end().await?.head.unwrap_or_default();
        let first = head.number;
        let patience = (MISSED_POLLS + 1) * head.poll_interval.max(SEGMENT_INTERVAL);
        let deadline = Instant::now() + patience;

        while head.halt.is_none() && head.number == first && Instant::now() < deadline {
            sleep(RETRY_BACKOFF).await;
            if !self.segment_numbers(first + 1).await?.is_empty() {
                head = self.end().await?.head.unwrap_or_default();
            }
        }
        Ok(head)
    }

    /// Stores a changed copy of the last head as the next segment.
    ///
    /// The call is safe to repeat. It fails with [`Error::SecondRecorder`] if another segment was
    /// appended after the head was read.
    pub(crate) async fn append(&self, changed: Head) -> Result<(), Error> {
        let next = Head { number: changed.number + 1, recorder: NO_RECORDER, ..changed };
        let name = numbered(SEGMENTS, next.number);

        // Only a recorder begins to encrypt or changes the key. Otherwise a command with other keys
        // than the recorder's could lock the recorder out.
        let key = match &next.key {
            Some(id) => Some(self.envelopes.key(id, &name)?),
            None if self.format().await? == Some(Format::Encrypted) => {
                self.check_keys(Format::Encrypted)?;
                self.current_key()?
            }
            None => None,
        };
        self.write(&name, &next.to_segment(), key.as_deref()).await
    }

    /// The head of the last readable segment. If its key is missing, it has only the public fields.
    pub(super) async fn head_or_label(&self) -> Result<Option<Head>, Error> {
        match self.end().await {
            Err(Error::Key(_)) => Ok(self.labels().end().await?.head),
            end => Ok(end?.head),
        }
    }

    pub(crate) async fn end(&self) -> Result<End, Error> {
        let mut snapshots = self.snapshots().await?;
        let newest = snapshots.complete.pop().unwrap_or_default();
        let numbers = self.segment_numbers(newest.segment).await?;
        let number = numbers.last().copied().unwrap_or(newest.segment);
        if number == 0 {
            return Ok(End::default());
        }

        let mut damage = None;
        for found in numbers.into_iter().rev() {
            match self.read_segment_and_key(found).await {
                Ok(Some((_, None))) if !snapshots.keys.is_empty() => {
                    damage = Some(unencrypted(&numbered(SEGMENTS, found)));
                }
                Ok(Some((segment, key))) => {
                    return Ok(End { head: Some(Head { number, key, ..segment.into() }), damage });
                }
                Ok(None) => damage = Some(format!("segment {found} is missing")),
                Err(Error::Broken { problem, .. }) => damage = Some(problem),
                Err(error) => return Err(error),
            }
        }

        let head = Head {
            number,
            generation: newest.generation.unwrap_or_default(),
            revision: newest.revision,
            recorded: Duration::from_millis(newest.recorded_ms),
            ..Head::default()
        };
        let damage = damage.or_else(|| Some("the last segments are missing".to_owned()));
        Ok(End { head: Some(head), damage })
    }
}
