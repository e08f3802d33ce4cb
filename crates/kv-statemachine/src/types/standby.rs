//! The state and the commands of a standby; see [`standby`](crate::standby).

use bytes::Bytes;

use crate::types::ids::{LeaseId, Revision};
use crate::types::request::GrantLeaseRequest;

pub use balsa_kv_types::StandbyError;

/// The placeholder TTL for a replayed lease whose real TTL is unknown, in seconds. This happens if
/// the lease ended on the source before its TTL could be recorded.
pub(crate) const STAND_IN_TTL_SECONDS: i64 = 60;

/// What a standby knows about its source. Times are in milliseconds since 1970.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct StandbyState {
    /// The SHA-256 of the backup that the standby was restored from.
    pub origin: Bytes,
    /// How far the standby has replayed its archive; `None` before the first replay.
    pub position: Option<ArchivePosition>,
    /// The last comparison in which the standby's hash matched the source's.
    pub verified: Option<Verification>,
    /// A description of how the standby differs from its source. Once this is set, the replay has
    /// stopped permanently.
    pub divergence: Option<String>,
    /// The prepared cutover. It is set while the source is fenced (rejects all writes) and the
    /// standby has all of the source's keys and leases.
    pub cutover: Option<Cutover>,
    /// The location of the archive, as reported by the last process that replayed it; empty before
    /// the first replay.
    pub archive: String,
    /// The revision of the source's placeholder row, if it has one.
    ///
    /// `etcdutl snapshot restore --bump-revision` writes a row without a key to record the new
    /// revision. etcd includes that row in its hash, so the standby must include it too.
    pub keyless_revision: Option<Revision>,
}

/// How far a standby has replayed its archive.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct ArchivePosition {
    /// The source's cluster id.
    pub source_cluster: u64,
    /// The id of the archive's generation. A standby replays only one generation.
    pub generation: u64,
    /// The segment at which replay resumes.
    pub segment: u64,
    /// The time up to which the standby is complete: it has all changes that the source made before
    /// this time. 0 if unknown.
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

/// A prepared cutover. The remaining steps are to stop the source and to promote the standby.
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
    /// Replace the store's leases with these. A lease that still has keys is kept even if it is not
    /// listed. Has no effect while a cutover is prepared.
    SetLeases(Vec<GrantLeaseRequest>),
    /// Compact to this revision, unless the history is compacted that far already.
    Compact(Revision),
    /// Record that the standby's hash matched the source's.
    MarkVerified(Verification),
    /// Record that the standby has diverged from its source, and why. This permanently stops the
    /// replay.
    MarkDiverged(String),
    /// Prepare a cutover, and copy the source's leases one last time. The source must already be
    /// fenced (reject all writes), and the standby must have replayed up to the cutover's revision.
    PrepareCutover(Cutover, Vec<GrantLeaseRequest>),
    /// Cancel a prepared cutover. Do this before the source is allowed to accept writes again.
    CancelCutover,
    /// Promote the standby to an ordinary store. This fails unless a cutover has been prepared at
    /// the given revision.
    Promote(Revision),
    /// Promote the standby even if it has diverged or has no prepared cutover.
    ///
    /// Clients may have seen later revisions on the source than the standby has. To make such
    /// clients reload their data, set `revision_bump`: a nonzero bump is added to the store's
    /// revision, and all history is compacted.
    ForcePromote {
        /// How much to add to the revision.
        revision_bump: u64,
    },
}

/// Consecutive revisions of the source. Revisions that the store already has are skipped.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Replay {
    /// The standby's position in the archive once these revisions are applied.
    pub position: ArchivePosition,
    /// The leases that the revisions refer to. A lease that is neither listed here nor in the store
    /// is created with a TTL of 60 seconds.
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
    /// The number of writes since the key was last created; 0 for a deletion.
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

    /// Checks that applying this change locally would give the key the same version number and
    /// create revision as on the source. The error describes any difference.
    ///
    /// `previous` is the key's local create revision and version number, or `None` if the key does
    /// not exist.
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

/// A store's revision and standby state.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct StandbyStatus {
    /// The latest revision.
    pub revision: Revision,
    /// `None` unless the store is a standby.
    pub standby: Option<StandbyState>,
}
