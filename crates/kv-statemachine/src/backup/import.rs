//! Restores a new store from a backup.

use std::io::{Read, Seek};
use std::sync::Arc;

use balsa_raft_core::{Index, LogId, Membership, SnapshotMeta};
use balsa_raft_storage::{Order, RawStateMachine, StateStore, StorageError};
use bytes::Bytes;
use twox_hash::XxHash3_128;

use super::auth::read_status;
use super::bolt::BoltReader;
use super::{
    ALARMS, BackupError, FINISHED_COMPACTION, KEYS, LEASES, META, ROLES, SCHEDULED_COMPACTION,
    USERS, VERSION, invalid,
};
use crate::codec::backup as codec;
use crate::exec::leases::grant;
use crate::exec::writer::{Writer, write_change, write_latest};
use crate::machine::KvStateMachine;
use crate::mvcc::overlay::{Overlay, RowCache};
use crate::mvcc::rows::{
    CHANGES, Change, ChangeRow, LATEST, Version, change_at, latest, read_latest,
};
use crate::read::hash::{LargeValues, value_hash};
use crate::state::auth::AuthState;
use crate::state::leases;
use crate::state::meta;
use crate::types::alarm::{Alarm, AlarmAction, AlarmRequest, AlarmSource};
use crate::types::error::ExecError;
use crate::types::ids::{LeaseId, Revision};
use crate::types::limits::MAX_REVISION;
use crate::types::response::StateHash;
use crate::types::standby::StandbyState;

/// The etcd storage versions that can be imported. A database from etcd 3.5 or older records no
/// version, and is accepted too.
const KNOWN_VERSIONS: [&str; 2] = ["3.6.", "3.7."];

/// A store restored from a backup.
#[derive(Debug)]
pub struct ImportedStore {
    /// The store. Its applied position is where the log of the new cluster must begin.
    pub machine: KvStateMachine,
    /// The number of keys whose lease is missing from the backup. They are restored without a
    /// lease; etcd never expires such keys either.
    pub keys_of_missing_leases: u64,
    /// The store's [`state_hash`](crate::KvView::state_hash).
    pub state_hash: StateHash,
}

/// Restores a backup's database into an empty store. `membership` lists the members of the new
/// cluster that will use the store. The result is deterministic.
///
/// If `revision_bump` is nonzero, it is added to the store's revision, and all history is
/// compacted. This forces clients that have seen revisions newer than the backup to reload
/// everything.
///
/// # Errors
///
/// Returns [`BackupError::Invalid`] if the file is corrupt or is not a backup, and an I/O error if
/// the file or the store fails. After an error, the store is incomplete and must be deleted.
pub fn import(
    database: impl Read + Seek,
    store: Arc<dyn StateStore>,
    membership: Membership,
    revision_bump: u64,
) -> Result<ImportedStore, BackupError> {
    import_as(database, store, membership, revision_bump, None)
}

/// Like [`import`], but the store becomes a [standby](crate::standby). `origin` is the SHA-256 of
/// the database, which the standby stores to identify the backup that it came from.
///
/// # Errors
///
/// Those of [`import`], and [`BackupError::Diverged`] if the lease of a key is missing.
pub fn import_standby(
    database: impl Read + Seek,
    store: Arc<dyn StateStore>,
    membership: Membership,
    origin: Bytes,
) -> Result<ImportedStore, BackupError> {
    let standby = StandbyState { origin, ..StandbyState::default() };
    import_as(database, store, membership, 0, Some(standby))
}

fn import_as(
    database: impl Read + Seek,
    store: Arc<dyn StateStore>,
    membership: Membership,
    revision_bump: u64,
    mut standby: Option<StandbyState>,
) -> Result<ImportedStore, BackupError> {
    let mut file = BoltReader::open(database)?;
    check_layout(&mut file)?;

    let bootstrap = SnapshotMeta::bootstrap(membership);
    let empty = KvStateMachine::open(Arc::clone(&store), bootstrap.clone())?.reader().view();
    assert_eq!(empty.applied().index, Index::ZERO, "a backup is imported into an empty store");

    let writer = empty.writer(Arc::clone(&store), RowCache::default());
    let compact_revision = read_compact_revision(&mut file)?;
    let removed_through = if revision_bump > 0 { i64::MAX } else { compact_revision };
    let mut import = Importer {
        store: store.as_ref(),
        writer,
        seen: SeenKeys::new(file.bytes()),
        removed_through,
        value_sum: 0,
        keyless: None,
    };

    let revision = import.history(&mut file, compact_revision)?.max(compact_revision);
    import.leases(&mut file)?;
    let keys_of_missing_leases = import.attach_keys_to_leases()?;
    if standby.is_some() && keys_of_missing_leases > 0 {
        return Err(BackupError::Diverged(format!(
            "{keys_of_missing_leases} keys refer to leases that do not exist, so a standby's hash \
             would differ. Delete or rewrite these keys, and wait for the next snapshot"
        )));
    }
    import.users(&mut file)?;
    for alarm in read_corruption_alarms(&mut file)? {
        let source = AlarmSource::Operator;
        import.writer.change_alarm(AlarmRequest { action: AlarmAction::Raise, alarm, source });
    }

    // etcd's hash includes the keyless row that a revision bump leaves, so a standby of etcd must
    // remember that row. Balsa writes such rows to its backups, but does not hash them.
    if let Some(standby) = &mut standby
        && is_from_etcd(&mut file)?
    {
        standby.keyless_revision = import.keyless;
    }

    let revision = revision.saturating_add_unsigned(revision_bump);

    if revision > MAX_REVISION {
        return Err(invalid(format!("the revision would exceed {MAX_REVISION}")));
    }
    let compact_revision = if revision_bump > 0 { revision } else { compact_revision };

    // Each imported lease was assigned its own log index, so the applied index starts after the
    // last of them. It is never 0, which ensures that a member that joins later receives the
    // imported state as a snapshot.
    let mut writer = import.writer;
    writer.position = LogId::new(1, writer.leases.newest.next().0);
    writer.revision = revision;
    writer.compact_revision = compact_revision;
    if standby.is_some() {
        meta::write_standby(&mut writer.overlay, standby.as_ref());
    }
    writer.commit()?;

    let mut machine = KvStateMachine::open(Arc::clone(&store), bootstrap)?;

    // Finish removing compacted history. Until then, the store would assume that it has every
    // change since revision 0, although the backup may lack some of them.
    while machine.idle()? {}

    // The caller needs the state on disk. That can happen while the hash is computed.
    store.begin_flush()?;
    let state_hash = machine.reader().view().state_hash_with(LargeValues::Sum(import.value_sum))?;
    Ok(ImportedStore { machine, keys_of_missing_leases, state_hash })
}

pub(super) fn check_layout(file: &mut BoltReader<impl Read + Seek>) -> Result<(), BackupError> {
    if !file.has_bucket(KEYS) || !file.has_bucket(META) {
        return Err(invalid("not an etcd database"));
    }
    let version = file.get(META, VERSION)?.unwrap_or_default();
    let version = String::from_utf8_lossy(&version);
    if !version.is_empty() && !KNOWN_VERSIONS.iter().any(|known| version.starts_with(known)) {
        return Err(invalid(format!("unsupported etcd storage version {version:?}")));
    }
    Ok(())
}

/// Whether etcd wrote the database, rather than Balsa. Only etcd's backups list the cluster's
/// members.
fn is_from_etcd(file: &mut BoltReader<impl Read + Seek>) -> Result<bool, BackupError> {
    let mut has_members = false;
    file.for_each("members", &mut |_, _| {
        has_members = true;
        Ok(())
    })?;
    Ok(has_members)
}

/// Returns the revision of the last compaction, finished or not, or -1 if there was none.
pub(super) fn read_compact_revision(
    file: &mut BoltReader<impl Read + Seek>,
) -> Result<i64, BackupError> {
    let mut revision = -1;
    for name in [FINISHED_COMPACTION, SCHEDULED_COMPACTION] {
        let Some(row) = file.get(META, name)? else { continue };
        let (at, _) = codec::read_change(&row).ok_or_else(|| bad_row(META, name.as_bytes()))?;
        revision = revision.max(at.main);
    }
    Ok(revision)
}

/// Returns the alarms that say that the data may be corrupt. The other alarms do not outlive their
/// cluster.
pub(super) fn read_corruption_alarms(
    file: &mut BoltReader<impl Read + Seek>,
) -> Result<Vec<Alarm>, BackupError> {
    let mut alarms = Vec::new();
    file.for_each(ALARMS, &mut |key, _| {
        let alarm = codec::read_alarm(&key).ok_or_else(|| bad_row(ALARMS, &key))?;
        alarms.extend(alarm.is_corruption().then_some(alarm));
        Ok(())
    })?;
    Ok(alarms)
}

/// An import in progress.
struct Importer<'a> {
    store: &'a dyn StateStore,
    writer: Writer,
    seen: SeenKeys,
    /// Versions that were replaced or deleted at or before this revision count as compacted.
    removed_through: i64,
    /// The sum of the hashes of the large values imported so far; see [`LargeValues::Sum`].
    value_sum: u128,
    /// The revision of the last placeholder row in the backup. Such a row has no key, and only
    /// records a revision, for example after a revision bump.
    keyless: Option<Revision>,
}

impl Importer<'_> {
    /// Writes all key changes, and returns the revision of the last one.
    fn history(
        &mut self,
        file: &mut BoltReader<impl Read + Seek>,
        compact_revision: i64,
    ) -> Result<i64, BackupError> {
        let mut last = Change::first_of(0);
        file.for_each(KEYS, &mut |row_key, row| {
            let change = codec::read_key_row(&row_key, row).filter(|(at, ..)| *at > last);
            let (at, key, version) = change.ok_or_else(|| bad_row(KEYS, &row_key))?;
            last = at;
            // `etcdutl snapshot restore --bump-revision` writes a change without a key.
            if key.is_empty() {
                self.keyless = Some(Revision(at.main));
            } else {
                self.change(at, key, version, compact_revision)?;
            }
            Ok(self.writer.commit_if_full()?)
        })?;
        Ok(last.main.max(1))
    }

    /// Writes one change of a key: a put of `version`, or a deletion if `version` is `None`.
    fn change(
        &mut self,
        at: Change,
        key: Bytes,
        version: Option<Version>,
        compact_revision: i64,
    ) -> Result<(), StorageError> {
        let is_new = self.seen.insert(&key);
        let old = if is_new { None } else { latest(&self.writer.overlay, &key)? };

        // Skip a deletion if the version that it deleted has been compacted. A deletion at the
        // compact revision itself is kept, because a watch can start there.
        if version.is_none() && old.is_none() && at.main != compact_revision {
            return Ok(());
        }

        let overlay = &self.writer.overlay;
        if let Some(version) = &version {
            self.value_sum = self.value_sum.wrapping_add(value_hash(overlay, version)?);
        }
        if let Some(old) = old.as_ref().filter(|_| at.main <= self.removed_through) {
            self.value_sum = self.value_sum.wrapping_sub(value_hash(overlay, old)?);
        }

        write_change(&mut self.writer.overlay, at, key, version, old.as_ref());
        Ok(())
    }

    fn leases(&mut self, file: &mut BoltReader<impl Read + Seek>) -> Result<(), BackupError> {
        file.for_each(LEASES, &mut |id, row| {
            let request = codec::read_lease(&row).ok_or_else(|| bad_row(LEASES, &id))?;
            // The store identifies a grant by its log index, so each lease needs a different index.
            let index = self.writer.leases.newest.next();
            match grant(&mut self.writer, &request, index) {
                Ok(_) => Ok(self.writer.commit_if_full()?),
                Err(ExecError::Request(_)) => Err(bad_row(LEASES, &id)),
                Err(ExecError::Storage(error)) => Err(error.into()),
            }
        })
    }

    /// Attaches each current key to its lease. Returns the number of keys whose lease is missing.
    ///
    /// This is a separate pass after the history is imported, because old versions may refer to
    /// leases that have ended.
    fn attach_keys_to_leases(&mut self) -> Result<u64, StorageError> {
        self.writer.commit()?;

        let view = self.store.view();
        let mut missing = 0;

        for row in view.scan(LATEST, &[], None, Order::Ascending) {
            let (key, version) = read_latest(row)?;
            if version.lease == LeaseId::NONE {
                continue;
            }

            let overlay = &mut self.writer.overlay;
            if leases::find(overlay, version.lease)?.is_some() {
                leases::move_key(overlay, &key, None, Some(&version))?;
            } else {
                detach(overlay, key, version)?;
                missing += 1;
            }

            self.writer.commit_if_full()?;
        }
        Ok(missing)
    }

    fn users(&mut self, file: &mut BoltReader<impl Read + Seek>) -> Result<(), BackupError> {
        let status = read_status(file)?;
        let overlay = &mut self.writer.overlay;
        let mut auth = AuthState::default();

        file.for_each(ROLES, &mut |name, row| {
            let (name, permissions) =
                codec::read_role(&row).ok_or_else(|| bad_account(ROLES, &name))?;
            auth.set_role(overlay, name, permissions);
            Ok(())
        })?;

        file.for_each(USERS, &mut |name, row| {
            let user = codec::read_user(&row, status.revision);
            let (name, user) = user.ok_or_else(|| bad_account(USERS, &name))?;
            auth.set_user(overlay, name, user);
            Ok(())
        })?;

        if status != auth.status() {
            auth.set_status(overlay, status);
        }
        Ok(())
    }
}

/// A Bloom filter of the keys imported so far, with one hash function.
///
/// Most rows of a compacted backup are the first of their key. Looking for an earlier version in the
/// store would cost a fifth of the import.
struct SeenKeys(Vec<u8>);

impl SeenKeys {
    const MAX_BYTES: u64 = 16 << 20;

    /// A row takes at least 48 bytes of a database, so a key gets six bits or more, up to the limit.
    fn new(database_bytes: u64) -> SeenKeys {
        SeenKeys(vec![0; (database_bytes / 64).clamp(1, Self::MAX_BYTES) as usize])
    }

    /// Adds a key. Returns true only if it is certainly new.
    fn insert(&mut self, key: &[u8]) -> bool {
        let bit = XxHash3_128::oneshot(key) as usize % (8 * self.0.len());
        let byte = &mut self.0[bit / 8];
        let mask = 1 << (bit % 8);
        let is_new = *byte & mask == 0;
        *byte |= mask;
        is_new
    }
}

/// Removes the lease from the latest version of a key, and from the change that wrote it.
fn detach(overlay: &mut Overlay, key: Bytes, version: Version) -> Result<(), StorageError> {
    let detached = Version { lease: LeaseId::NONE, ..version.clone() };
    write_latest(overlay, &key, Some(&detached), Some(&version));

    let change = ChangeRow { written: Some(detached), ..change_at(overlay, version.written)? };
    overlay.put(CHANGES, Bytes::copy_from_slice(&change.at.encode()), change.encode());
    Ok(())
}

/// The error for a user or a role that cannot be decoded.
fn bad_account(bucket: &str, name: &[u8]) -> BackupError {
    if str::from_utf8(name).is_ok() {
        return bad_row(bucket, name);
    }
    invalid(format!(
        "the name {} in bucket {bucket} is not UTF-8. Replace that user or role in etcd, and save \
         another snapshot",
        name[..name.len().min(64)].escape_ascii()
    ))
}

pub(super) fn bad_row(bucket: &str, key: &[u8]) -> BackupError {
    let key = key[..key.len().min(64)].escape_ascii();
    invalid(format!("cannot decode row {key} in bucket {bucket}"))
}
