//! Replays later revisions on top of a backup to produce a newer backup, without opening a store.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io::{BufReader, BufWriter, Read, Seek, SeekFrom, Write};

use bytes::Bytes;
use twox_hash::XxHash3_128;

use super::bolt::{BoltReader, BoltWriter};
use super::import::{bad_row, check_layout, read_compact_revision, read_corruption_alarms};
use super::{
    ALARMS, AUTH, BackupError, FINISHED_COMPACTION, KEYS, LEASES, META, ROLES,
    SCHEDULED_COMPACTION, USERS, invalid,
};
use crate::codec::backup as codec;
use crate::mvcc::rows::Change;
use crate::types::ids::{LeaseId, Revision};
use crate::types::limits::MAX_REVISION;
use crate::types::request::GrantLeaseRequest;
use crate::types::response::KeyValue;
use crate::types::standby::{KeyChange, RevisionChanges, STAND_IN_TTL_SECONDS};

/// How much of the scratch file is written or read at a time.
const BUFFER_BYTES: usize = 256 << 10;

type Rows = BTreeMap<Bytes, Bytes>;

/// A backup that is being rolled forward. Revisions are checked and applied as on a
/// [standby](crate::standby).
///
/// The new backup contains the latest version of each key, the leases, and the users of the
/// original backup. Versions are written to a scratch file, so the replay needs only about 150
/// bytes of memory per key.
pub struct BackupReplay<S: Write> {
    scratch: BufWriter<S>,
    scratch_bytes: u64,
    /// The keys that exist, by their hash.
    keys: BTreeMap<u128, LatestVersion>,
    leases: BTreeMap<LeaseId, LeaseUse>,
    revision: i64,
    /// The rows that are copied unchanged from the original backup to the new one, by bucket name.
    inherited: BTreeMap<&'static str, Rows>,
}

#[derive(Clone, Copy)]
struct LatestVersion {
    written: Change,
    create: i64,
    version: i64,
    lease: LeaseId,
    /// The offset of the version's row in the scratch file.
    offset: u64,
    length: usize,
}

struct LeaseUse {
    /// The lease's TTL. `None` means that keys refer to the lease, but the original backup does not
    /// contain it. Such keys never expire.
    ttl_seconds: Option<i64>,
    keys: u64,
}

impl<S: Write> fmt::Debug for BackupReplay<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BackupReplay").field("revision", &self.revision).finish_non_exhaustive()
    }
}

impl<S: Read + Write + Seek> BackupReplay<S> {
    /// Starts a replay from a backup's database. `scratch` must be an empty file, in which the
    /// replay keeps the versions of the keys so that they need not fit in memory.
    ///
    /// # Errors
    ///
    /// [`BackupError::Invalid`] if the database is corrupt, or an I/O error of either file.
    pub fn open(database: impl Read + Seek, scratch: S) -> Result<BackupReplay<S>, BackupError> {
        let mut file = BoltReader::open(database)?;
        check_layout(&mut file)?;

        let mut replay = BackupReplay {
            scratch: BufWriter::with_capacity(BUFFER_BYTES, scratch),
            scratch_bytes: 0,
            keys: BTreeMap::new(),
            leases: BTreeMap::new(),
            revision: read_compact_revision(&mut file)?.max(1),
            inherited: BTreeMap::new(),
        };

        file.for_each(KEYS, &mut |row_key, row| {
            let change = codec::read_key_row(&row_key, row.clone());
            let (at, key, version) = change.ok_or_else(|| bad_row(KEYS, &row_key))?;
            replay.revision = replay.revision.max(at.main);

            let mut change = KeyChange { key, ..KeyChange::default() };
            if let Some(version) = version {
                change.create_revision = Revision(version.create);
                change.version = version.version;
                change.lease = version.lease;
            }
            replay.record(at, &change, &row)
        })?;

        let mut leases = Vec::new();
        file.for_each(LEASES, &mut |id, row| {
            leases.push(codec::read_lease(&row).ok_or_else(|| bad_row(LEASES, &id))?);
            Ok(())
        })?;
        replay.leases.values_mut().for_each(|lease| lease.ttl_seconds = None);
        replay.set_leases(&leases);

        for bucket in [AUTH, ROLES, USERS, META] {
            let rows = replay.inherited.entry(bucket).or_default();
            file.for_each(bucket, &mut |key, row| {
                rows.insert(key, row);
                Ok(())
            })?;
        }
        let alarms = read_corruption_alarms(&mut file)?.into_iter();
        replay
            .inherited
            .insert(ALARMS, alarms.map(|alarm| (codec::alarm(alarm), Bytes::new())).collect());
        Ok(replay)
    }

    /// The latest revision.
    pub fn revision(&self) -> Revision {
        Revision(self.revision)
    }

    /// The number of keys.
    pub fn key_count(&self) -> u64 {
        self.keys.len() as u64
    }

    /// The number of leases.
    pub fn lease_count(&self) -> u64 {
        self.leases.values().filter(|lease| lease.ttl_seconds.is_some()).count() as u64
    }

    /// Applies the next revision. A revision that the backup already contains is skipped.
    ///
    /// # Errors
    ///
    /// [`BackupError::Diverged`] if the revision does not continue the backup's history, or an I/O
    /// error. The replay cannot be used after an error.
    pub fn apply(&mut self, revision: RevisionChanges) -> Result<(), BackupError> {
        let RevisionChanges { revision, changes } = revision;
        if revision.0 <= self.revision {
            return Ok(());
        }
        if revision.0 > self.revision + 1 {
            let missing = self.revision + 1;
            return Err(BackupError::Diverged(format!("revision {missing} is missing")));
        }

        for (sub, change) in (0..).zip(changes) {
            let previous = self.keys.get(&XxHash3_128::oneshot(&change.key));
            let previous = previous.map(|previous| (previous.create, previous.version));
            change.check_follows(previous, revision).map_err(BackupError::Diverged)?;

            let KeyChange { key, create_revision, version, value, lease } = change.clone();
            let mod_revision = revision;
            let kv = KeyValue { key, create_revision, mod_revision, version, value, lease };
            self.record(Change { main: revision.0, sub }, &change, &codec::key_value(kv))?;
        }

        self.revision = revision.0;
        Ok(())
    }

    /// Raises the revision without changing any key, like a restore with a revision bump.
    pub fn skip_to(&mut self, revision: Revision) {
        self.revision = self.revision.max(revision.0.min(MAX_REVISION));
    }

    /// The latest version of a key, as an encoded `mvccpb.KeyValue`; `None` if it does not exist.
    ///
    /// # Errors
    ///
    /// An I/O error of the scratch file. The replay cannot be used after that.
    pub fn get(&mut self, key: &[u8]) -> Result<Option<Bytes>, BackupError> {
        let Some(version) = self.keys.get(&XxHash3_128::oneshot(key)) else { return Ok(None) };
        let mut row = vec![0; version.length];
        self.scratch.seek(SeekFrom::Start(version.offset))?;
        self.scratch.get_mut().read_exact(&mut row)?;
        self.scratch.seek(SeekFrom::End(0))?;
        Ok(Some(row.into()))
    }

    /// Adds these leases to the backup. If a lease already exists, its TTL is updated.
    pub fn add_leases(&mut self, leases: &[GrantLeaseRequest]) {
        for request in leases {
            self.lease(request.lease).ttl_seconds = Some(request.ttl_seconds);
        }
    }

    /// Replaces the set of leases with `leases`. A lease that is not listed is kept if keys are
    /// still attached to it.
    pub fn set_leases(&mut self, leases: &[GrantLeaseRequest]) {
        let listed: BTreeSet<LeaseId> = leases.iter().map(|request| request.lease).collect();
        self.leases.retain(|id, lease| lease.keys > 0 || listed.contains(id));
        self.add_leases(leases);
    }

    /// Writes the new database from its start to its end, without the trailing SHA-256.
    ///
    /// `revision_bump` is added to the latest revision. The new backup is compacted at that raised
    /// revision, so it contains no history.
    ///
    /// # Errors
    ///
    /// If the revision gets too high, or an I/O error.
    pub fn write(mut self, out: &mut impl Write, revision_bump: u64) -> Result<(), BackupError> {
        let revision = self.revision.saturating_add_unsigned(revision_bump);
        if revision > MAX_REVISION {
            return Err(invalid(format!("the revision would exceed {MAX_REVISION}")));
        }

        let compacted = codec::change(Change::first_of(revision), false);
        let meta = self.inherited.entry(META).or_default();
        meta.insert(FINISHED_COMPACTION.into(), compacted.clone());
        meta.insert(SCHEDULED_COMPACTION.into(), compacted.clone());

        let mut versions: Vec<LatestVersion> = self.keys.into_values().collect();
        versions.sort_unstable_by_key(|version| version.offset);
        // `etcdutl` takes the revision from the last row. If no key was written at the final
        // revision, a row without a key records that revision.
        let last = versions.last().map_or(1, |version| version.written.main);
        let keyless = (last < revision).then(|| (compacted, Bytes::new()));

        let mut scratch = self.scratch.into_inner().map_err(|error| error.into_error())?;
        scratch.rewind()?;
        let mut scratch = BufReader::with_capacity(BUFFER_BYTES, scratch);
        let mut position = 0;
        let mut keys = versions.iter().map(|version| {
            let mut row = vec![0; version.length];
            // Unlike `seek`, this keeps the buffer.
            scratch.seek_relative((version.offset - position).cast_signed())?;
            scratch.read_exact(&mut row)?;
            position = version.offset + version.length as u64;
            Ok((codec::change(version.written, false), row.into()))
        });
        let leases = self.leases.iter();
        let leases: Rows =
            leases.filter_map(|(id, lease)| Some(codec::lease(*id, lease.ttl_seconds?))).collect();

        let inherited = |bucket| self.inherited.get(bucket).cloned().into_iter().flatten().map(Ok);
        let write_pages = |mut writer: BoltWriter, keys: &mut dyn Iterator<Item = _>| {
            for bucket in [ALARMS, AUTH, ROLES, USERS] {
                writer.bucket(bucket, inherited(bucket))?;
            }
            writer.bucket("cluster", [])?;
            writer.bucket(KEYS, keys.chain(keyless.clone().map(Ok)))?;
            writer.bucket(LEASES, leases.clone().into_iter().map(Ok))?;
            writer.bucket("members", [])?;
            writer.bucket("members_removed", [])?;
            writer.bucket(META, inherited(META))?;
            Ok::<_, BackupError>(writer.finish()?)
        };

        // The two meta pages come first, but depend on all other pages. The layout depends only on
        // the sizes of the rows, so a dry run with blank rows determines it.
        let longest = versions.iter().map(|version| version.length).max().unwrap_or(0);
        let blank_row = Bytes::from(vec![0; longest]);
        let blank_key = codec::change(Change::first_of(revision), false);
        let blank =
            |version: &LatestVersion| Ok((blank_key.clone(), blank_row.slice(..version.length)));
        write_pages(BoltWriter::new(None), &mut versions.iter().map(blank))?.write(out)?;

        write_pages(BoltWriter::new(Some(out)), &mut keys)?;
        Ok(out.flush()?)
    }

    /// Records a change as the latest change of its key. `row` is the change as encoded for the
    /// backup's `key` bucket.
    fn record(&mut self, at: Change, change: &KeyChange, row: &[u8]) -> Result<(), BackupError> {
        let hash = XxHash3_128::oneshot(&change.key);
        let old = if change.is_deletion() {
            self.keys.remove(&hash)
        } else {
            let version = LatestVersion {
                written: at,
                create: change.create_revision.0,
                version: change.version,
                lease: change.lease,
                offset: self.scratch_bytes,
                length: row.len(),
            };
            self.scratch.write_all(row)?;
            self.scratch_bytes += row.len() as u64;

            if change.lease != LeaseId::NONE {
                self.lease(change.lease).keys += 1;
            }
            self.keys.insert(hash, version)
        };

        if let Some(old) = old.filter(|old| old.lease != LeaseId::NONE) {
            self.lease(old.lease).keys -= 1;
        }
        Ok(())
    }

    fn lease(&mut self, id: LeaseId) -> &mut LeaseUse {
        let stand_in = LeaseUse { ttl_seconds: Some(STAND_IN_TTL_SECONDS), keys: 0 };
        self.leases.entry(id).or_insert(stand_in)
    }
}
