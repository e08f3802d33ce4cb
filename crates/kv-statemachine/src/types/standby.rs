//! The state and the commands of a standby; see [`standby`](crate::standby).

use bytes::Bytes;

use crate::types::ids::{LeaseId, Revision};
use crate::types::request::GrantLeaseRequest;

/// The TTL of a replayed lease that had ended before its TTL could be looked up, in seconds.
pub(crate) const STAND_IN_TTL_SECONDS: i64 = 60;

/// What a standby knows about its source. Times are in milliseconds since 1970.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct StandbyState {
    /// The SHA-256 of the backup that the standby was restored from.
    pub origin: Bytes,
    /// `None` before the first replay.
    pub position: Option<ArchivePosition>,
    /// The last hash that was equal to the source's.
    pub verified: Option<Verification>,
    /// How the standby differs from its source. Once this is set, replay has stopped for good.
    pub divergence: Option<String>,
    /// Set while the source is fenced, and the standby has all of its keys and leases.
    pub cutover: Option<Cutover>,
    /// Where the last follower has found the archive; empty before the first replay.
    pub archive: String,
    /// The revision of the row without a key that `etcdutl snapshot restore --bump-revision` has left
    /// in the source. etcd hashes that row for ever, so the standby does too.
    pub keyless_revision: Option<Revision>,
}

/// How far a standby has replayed its archive.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct ArchivePosition {
    /// The source's cluster id.
    pub source_cluster: u64,
    /// The id of the archive's generation. A standby replays only one.
    pub generation: u64,
    /// The segment at which replay resumes.
    pub segment: u64,
    /// The standby has all that the source had at this time; 0 if unknown.
    pub time_ms: u64,
}

/// A comparison of hashes that found no difference.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Verification {
    /// The revision up to which the history was hashed.
    pub revision: Revision,
    /// When the hashes were compared.
    pub time_ms: u64,
}

/// A cutover that lacks only the stop of the source, and the promotion.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Cutover {
    /// The source's last revision.
    pub revision: Revision,
    /// One endpoint for each member of the source.
    pub source_endpoints: Vec<String>,
}

/// A command that only a standby accepts. Each is safe to repeat.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum StandbyCommand {
    /// Write the source's next revisions.
    Replay(Replay),
    /// Make these the store's leases, but remove none that has keys. Has no effect during a cutover.
    SetLeases(Vec<GrantLeaseRequest>),
    /// Compact to this revision, unless the history is compacted that far already.
    Compact(Revision),
    /// Record an equal hash.
    MarkVerified(Verification),
    /// Stop replay, for this reason.
    MarkDiverged(String),
    /// Install the leases of the fenced source. The store must be at the cutover's revision.
    PrepareCutover(Cutover, Vec<GrantLeaseRequest>),
    /// Forget a prepared cutover, before the source is unfenced.
    CancelCutover,
    /// End the standby. A cutover must be prepared at this revision.
    Promote(Revision),
    /// End the standby in any state. Clients may have seen later revisions at the source, so this
    /// also adds `revision_bump` to the revision, and compacts all history.
    ForcePromote {
        /// How much to add.
        revision_bump: u64,
    },
}

/// Consecutive revisions of the source. Those that the store has already are skipped.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Replay {
    /// The position after these revisions.
    pub position: ArchivePosition,
    /// The leases that the revisions refer to. Any other lease gets a TTL of 60 seconds.
    pub leases: Vec<GrantLeaseRequest>,
    /// The revisions, in order.
    pub revisions: Vec<RevisionChanges>,
    /// See [`StandbyState::archive`].
    pub archive: String,
}

/// All changes of one revision, in the order of a watch's events. A key may occur more than once.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct RevisionChanges {
    /// The revision.
    pub revision: Revision,
    /// The changes. A revision has at least one.
    pub changes: Vec<KeyChange>,
}

/// A put, with the fields of a [`KeyValue`](crate::KeyValue), or a deletion, which has only a key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct KeyChange {
    /// The key.
    pub key: Bytes,
    /// The revision at which the key was last created.
    pub create_revision: Revision,
    /// The number of writes since then; 0 for a deletion.
    pub version: i64,
    /// The value.
    pub value: Bytes,
    /// The lease that the key is attached to, or [`LeaseId::NONE`].
    pub lease: LeaseId,
}

impl KeyChange {
    /// Whether the change deletes its key.
    pub fn is_deletion(&self) -> bool {
        self.version == 0
    }

    /// Checks that the source made this change to the same version of the key as we have. `previous`
    /// is its create revision and version, if it exists. The error describes the difference.
    pub(crate) fn check_follows(
        &self,
        previous: Option<(i64, i64)>,
        revision: Revision,
    ) -> Result<(), String> {
        let key = self.key[..self.key.len().min(200)].escape_ascii();
        if self.is_deletion() {
            let missing = || format!("revision {revision} deletes \"{key}\", which does not exist");
            return previous.map(drop).ok_or_else(missing);
        }

        let (create, version) = previous.unwrap_or((revision.0, 0));
        if self.key.is_empty() || (self.create_revision.0, self.version) != (create, version + 1) {
            return Err(format!(
                "revision {revision} writes version {} of \"{key}\", created at revision {}, \
                 instead of version {}, created at revision {create}",
                self.version,
                self.create_revision,
                version + 1,
            ));
        }
        Ok(())
    }
}

/// A store's revision, and its state as a standby.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct StandbyStatus {
    /// The latest revision.
    pub revision: Revision,
    /// `None` unless the store is a standby.
    pub standby: Option<StandbyState>,
}

/// Why a request that involves a standby was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, thiserror::Error)]
#[non_exhaustive]
pub enum StandbyError {
    /// An ordinary write to a standby.
    #[error("the cluster is a standby")]
    ReadOnly,
    /// A [`StandbyCommand`] to any other cluster.
    #[error("the cluster is not a standby")]
    NotStandby,
    /// See [`StandbyState::divergence`].
    #[error("the standby has diverged from its source")]
    Diverged,
    /// A replay from another archive, or from another generation of it.
    #[error("the standby follows another archive or generation")]
    OtherGeneration,
    /// A replay would skip a revision, or a cutover names another revision than the latest.
    #[error("the standby is at another revision")]
    OtherRevision,
    /// A promotion without a prepared cutover.
    #[error("no cutover is prepared at this revision")]
    NotPrepared,
}
