//! Recognizes whether a cluster still has the history that an archive has recorded.
//!
//! Comparing cluster ids is not enough. A cluster that has lost its disks, or was restored from an
//! older snapshot, can come back with the same id. So every segment has a *fingerprint* of the
//! source: the number of keys, and the versions of a small sample of keys. The sample has two
//! parts:
//!
//! - *Anchors* are keys that are expected to live long. They reveal a source that has restarted
//!   empty. The first anchors are picked from different key prefixes, to make it likely that some
//!   of them last. An anchor stays in the sample until its key is deleted.
//! - *Recent* keys are the keys that changed last. They reveal a source that was restored from a
//!   snapshot, because such a source has older versions of these keys.
//!
//! If the source can still read the last recorded revision, the fingerprint must match exactly at
//! that revision.
//!
//! If the source has compacted that revision, its current keys are compared instead. Each sampled
//! key must be in a state that later writes could have produced. In addition, some keys must
//! *prove* that the source descends from the recorded state, for example by being unchanged.
//!
//! The sample can fail to prove this by bad luck, if all its keys were short-lived. So before the
//! recorder halts for lack of proof, it looks for other old keys in the source, and compares them
//! with the archive.

use std::collections::BTreeSet;

use aws_lc_rs::digest::{SHA256, digest};
use balsa_proto::balsa::standby::v1::{Fingerprint, KeyChange, KeyVersion, RevisionChanges};
use balsa_proto::etcdserverpb::RangeRequest;
use balsa_proto::mvccpb::KeyValue;
use bytes::Bytes;
use futures_util::future::try_join_all;
use prost::Message;

use crate::archive::{Archive, Head};
use crate::cluster::{Connection, FIRST_KEY};
use crate::error::Error;
use crate::restore::{REVISION_BUMP, replay_error, scratch_file};

/// How many anchors a fingerprint has at most. The same limit applies to its recent keys.
pub(crate) const SAMPLED_KEYS: usize = 8;

/// The maximum length of a sampled key. Every segment contains the fingerprint, so the fingerprint
/// must stay small.
const MAX_KEY_BYTES: usize = 512;

/// If a source is compacted this far beyond the last recorded revision, it is assumed to have been
/// restored with a revision bump. Ordinary writes would not advance it so far between two checks.
const MIN_BUMP: i64 = REVISION_BUMP.cast_signed() / 10;

/// The page size when listing the source's keys in search of keys that have not changed since the
/// archive's last revision.
const KEYS_PER_PAGE: i64 = 5000;

/// What was read from a source in order to compare it with an archive's fingerprint.
#[derive(Clone, Debug, Default)]
pub(crate) struct SourceHistory {
    pub cluster: u64,
    pub revision: i64,
    /// The lowest revision that can be read.
    pub compact_revision: i64,
    /// The source's number of keys at the last recorded revision. It is `None` if the source cannot
    /// read that revision.
    key_count: Option<i64>,
    /// The sampled keys, in the fingerprint's order. They are read at the last recorded revision if
    /// that is possible, or else at the latest one.
    keys: Vec<Option<KeyVersion>>,
    /// Whether old keys outside the sample were found to match the archive. That proves that the
    /// source has the recorded history.
    has_archived_keys: bool,
}

impl SourceHistory {
    /// Reads what is needed for a comparison with an archive that ends at `head`.
    pub(crate) async fn read(connection: &Connection, head: Option<&Head>) -> Result<Self, Error> {
        let header = connection.header().await?;
        let revision = header.revision;
        let compact_revision = connection.compact_revision(1, revision).await?;
        let cluster = header.cluster_id;
        let mut source = SourceHistory { cluster, revision, compact_revision, ..Self::default() };
        let Some(Head { fingerprint: Some(fingerprint), revision: recorded, .. }) = head else {
            return Ok(source);
        };

        let mut read_at = revision;
        if (compact_revision..=revision).contains(recorded) {
            read_at = *recorded;
            source.key_count = Some(connection.keys_from(FIRST_KEY, read_at, 0).await?.count);
        }

        let reads = sample(fingerprint).map(|sampled| connection.get(sampled.key.clone(), read_at));
        let found = try_join_all(reads).await?;
        source.keys = found.iter().map(|kv| kv.as_ref().map(version_of)).collect();
        Ok(source)
    }

    /// Looks for further proof that the source has the recorded history, if the sampled keys were
    /// inconclusive.
    ///
    /// It finds keys in the source that have not changed since the archive's last revision, and
    /// compares them with the archive. To do that, it replays the newest snapshot in the temporary
    /// directory.
    pub(crate) async fn seek_proof(
        &mut self,
        connection: &Connection,
        archive: &Archive,
        head: &Head,
    ) -> Result<(), Error> {
        if self.contradiction(head).is_some() || self.is_proven(head) {
            return Ok(());
        }
        let old_keys = unchanged_keys(connection, head.revision).await?;
        let newest = archive.snapshots().await?.complete.pop();
        let Some(newest) = newest.filter(|_| !old_keys.is_empty()) else { return Ok(()) };

        let directory = std::env::temp_dir();
        let scratch = scratch_file(&directory)?;
        let mut replay =
            archive.replay(&newest, None, &directory, scratch, &mut |_| {}).await?.replay;
        for old in old_keys {
            let archived = replay.get(&old.key).map_err(replay_error(&directory))?;
            if archived.and_then(|row| KeyValue::decode(row).ok()) != Some(old) {
                return Ok(());
            }
        }
        let history = newest.generation.map(|generation| generation.history);
        self.has_archived_keys = history == Some(head.generation.history);
        Ok(())
    }

    /// Returns why the source's history differs from the one that ends at `head`, or `None` if they
    /// are the same.
    pub(crate) fn difference(&self, head: &Head) -> Option<String> {
        let unproven = || {
            format!(
                "too few of the keys of revision {} are left to confirm that it is the same",
                head.revision
            )
        };
        self.contradiction(head).or_else(|| (!self.is_proven(head)).then(unproven))
    }

    /// Whether a restore or a forced new cluster appears to have bumped the source's revision since
    /// the source was at `revision`. A bump is assumed if the source is compacted at least
    /// `MIN_BUMP` revisions beyond `revision`.
    pub(crate) fn is_bumped_after(&self, revision: i64) -> bool {
        self.compact_revision.saturating_sub(revision) >= MIN_BUMP
    }

    fn is_proven(&self, head: &Head) -> bool {
        self.key_count.is_some()
            || self.has_archived_keys
            || head.fingerprint.as_ref().is_none_or(|fingerprint| self.descends_from(fingerprint))
    }

    fn contradiction(&self, head: &Head) -> Option<String> {
        let recorded = head.revision;
        if self.cluster != head.generation.source_cluster {
            return Some(format!("it is another cluster, {:x}", self.cluster));
        }
        if self.revision < recorded {
            return Some(format!("it has gone back from revision {recorded} to {}", self.revision));
        }
        if self.is_bumped_after(recorded) {
            return Some(format!("its revision was bumped from {recorded} to {}", self.revision));
        }

        let fingerprint = head.fingerprint.as_ref()?;
        if let Some(count) = self.key_count.filter(|count| *count != fingerprint.key_count) {
            let expected = fingerprint.key_count;
            return Some(format!("its revision {recorded} has {count} keys, not {expected}"));
        }

        for (sampled, found) in sample(fingerprint).zip(&self.keys) {
            let is_possible = match found {
                None => self.key_count.is_none() || sampled.version == 0,
                Some(found) => may_follow(found, sampled, recorded),
            };
            if !is_possible {
                let key = sampled.key.escape_ascii();
                return Some(format!(
                    "the state of its key \"{key}\" contradicts revision {recorded} in the archive"
                ));
            }
        }
        None
    }

    /// Whether the sampled keys prove that the source's data has evolved from the state that
    /// `fingerprint` describes. The caller has already checked that no key contradicts the
    /// fingerprint.
    ///
    /// One unchanged key is proof. An updated key is weaker evidence, because only its create
    /// revision can be compared, and in a small store that may match by chance. So two updated keys
    /// are required, unless the sample has only one key.
    fn descends_from(&self, fingerprint: &Fingerprint) -> bool {
        let mut sampled_keys = BTreeSet::new();
        let mut updated_keys = BTreeSet::new();
        for (sampled, found) in sample(fingerprint).zip(&self.keys) {
            if found.as_ref() == Some(sampled) {
                return true;
            }
            if sampled.version > 0 {
                sampled_keys.insert(&sampled.key);
            }
            if found.as_ref().is_some_and(|found| found.create_revision == sampled.create_revision)
            {
                updated_keys.insert(&sampled.key);
            }
        }
        fingerprint.key_count == 0 || updated_keys.len() >= sampled_keys.len().clamp(1, 2)
    }
}

/// Reads a source, and returns why its history differs from the one that ends at `head`. Returns
/// `None` if they are the same.
pub(crate) async fn difference(
    connection: &Connection,
    head: &Head,
) -> Result<Option<String>, Error> {
    Ok(SourceHistory::read(connection, Some(head)).await?.difference(head))
}

/// The fingerprint of a source at a revision.
pub(crate) async fn take_fingerprint(
    connection: &Connection,
    revision: i64,
) -> Result<Fingerprint, Error> {
    let first = connection.keys_from(FIRST_KEY, revision, SAMPLED_KEYS as i64 / 2).await?;
    let mut found = first.kvs;
    while let Some(last) = found.last().filter(|_| found.len() < SAMPLED_KEYS) {
        let next = connection.keys_from(after_directory(&last.key), revision, 1).await?.kvs.pop();
        let Some(next) = next else { break };
        found.push(next);
    }

    let anchors = found.iter().filter(|kv| kv.key.len() <= MAX_KEY_BYTES).map(version_of);
    Ok(Fingerprint { key_count: first.count, anchors: anchors.collect(), recent: Vec::new() })
}

/// Brings a fingerprint up to date with the next revisions.
pub(crate) fn advance(fingerprint: &mut Fingerprint, revisions: &[RevisionChanges]) {
    let Fingerprint { key_count, anchors, recent } = fingerprint;
    let changes = || {
        revisions.iter().flat_map(|next| next.changes.iter().map(|change| (next.revision, change)))
    };

    for (revision, change) in changes() {
        *key_count += i64::from(change.version == 1) - i64::from(change.version == 0);
        recent.retain(|sampled| sampled.key != change.key);
        anchors.retain(|anchor| anchor.key != change.key);
        if change.version > 0 && anchors.len() < SAMPLED_KEYS && change.key.len() <= MAX_KEY_BYTES {
            anchors.push(version_after(revision, change));
        }
    }

    let mut latest: Vec<KeyVersion> = Vec::new();
    for (revision, change) in changes().rev() {
        if latest.len() == SAMPLED_KEYS {
            break;
        }
        if change.key.len() <= MAX_KEY_BYTES && latest.iter().all(|later| later.key != change.key) {
            latest.push(version_after(revision, change));
        }
    }
    recent.splice(..0, latest);
    recent.truncate(SAMPLED_KEYS);
}

/// Returns a few keys that have not changed after `revision`. The keys are listed page by page and
/// filtered on the client, because a revision filter in the request would make etcd load all
/// values.
async fn unchanged_keys(connection: &Connection, revision: i64) -> Result<Vec<KeyValue>, Error> {
    let mut key = FIRST_KEY;
    loop {
        let request = RangeRequest {
            key,
            range_end: FIRST_KEY,
            limit: KEYS_PER_PAGE,
            keys_only: true,
            ..RangeRequest::default()
        };
        let page = connection.range(request).await?;
        let is_old = |kv: &KeyValue| kv.mod_revision <= revision;
        let old = page.kvs.iter().filter(|kv| is_old(kv)).take(SAMPLED_KEYS);
        let read = try_join_all(old.map(|kv| connection.get(kv.key.clone(), 0))).await?;
        let found: Vec<KeyValue> = read.into_iter().flatten().filter(is_old).collect();

        match page.kvs.last() {
            Some(last) if page.more && found.is_empty() => {
                key = [&last.key[..], &[0]].concat().into()
            }
            _ => return Ok(found),
        }
    }
}

/// The first key after the directory that contains `key`. For a key without a directory, this is
/// the next possible key.
fn after_directory(key: &[u8]) -> Bytes {
    match key.iter().rposition(|byte| *byte == b'/').filter(|slash| *slash > 0) {
        Some(slash) => [&key[..slash], &[b'/' + 1]].concat().into(),
        None => [key, &[0]].concat().into(),
    }
}

fn sample(fingerprint: &Fingerprint) -> impl Iterator<Item = &KeyVersion> {
    fingerprint.anchors.iter().chain(&fingerprint.recent)
}

/// Whether ordinary writes could have taken a key from the state `sampled`, which it had at the
/// revision `recorded`, to the state `found`.
fn may_follow(found: &KeyVersion, sampled: &KeyVersion, recorded: i64) -> bool {
    if found.mod_revision <= recorded {
        return found == sampled;
    }
    let is_update =
        found.create_revision == sampled.create_revision && found.version > sampled.version;
    is_update || found.create_revision > recorded
}

fn version_of(kv: &KeyValue) -> KeyVersion {
    let KeyValue { key, create_revision, mod_revision, version, value, lease } = kv.clone();
    version_after(mod_revision, &KeyChange { key, create_revision, version, value, lease })
}

fn version_after(revision: i64, change: &KeyChange) -> KeyVersion {
    let hash = digest(&SHA256, &change.value);
    let (first_bytes, _) = hash.as_ref().split_first_chunk().expect("a SHA-256 has 32 bytes");
    KeyVersion {
        // Copy the key, because a slice would keep the whole response in memory.
        key: Bytes::copy_from_slice(&change.key),
        create_revision: change.create_revision,
        mod_revision: revision,
        version: change.version,
        value_hash: u64::from_be_bytes(*first_bytes),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(key: &'static str, create_revision: i64, version: i64) -> KeyChange {
        KeyChange { key: key.into(), create_revision, version, ..KeyChange::default() }
    }

    /// An archive in which revision 2 creates `a`, 3 creates `b`, 4 updates `a`, and 5 deletes `b`.
    fn head() -> Head {
        let changes = [change("a", 2, 1), change("b", 3, 1), change("a", 2, 2), change("b", 0, 0)];
        let mut fingerprint = Fingerprint::default();
        for (revision, change) in (2..).zip(changes) {
            let next = RevisionChanges { revision, changes: vec![change], time_ms: 0 };
            advance(&mut fingerprint, &[next]);
        }
        Head { revision: 5, fingerprint: Some(fingerprint), ..Head::default() }
    }

    /// A source that has compacted revision 5, and has these keys, each with its last revision.
    fn compacted(keys: &[(i64, KeyChange)]) -> SourceHistory {
        let find = |sampled: &KeyVersion| {
            let (revision, change) = keys.iter().find(|(_, change)| change.key == sampled.key)?;
            Some(version_after(*revision, change))
        };
        let keys = sample(&head().fingerprint.expect("a fingerprint")).map(find).collect();
        SourceHistory { revision: 20, compact_revision: 10, keys, ..SourceHistory::default() }
    }

    #[test]
    fn a_readable_revision_must_be_equal() {
        let readable = |key_count, keys: &[_]| {
            let key_count = Some(key_count);
            SourceHistory { compact_revision: 1, key_count, ..compacted(keys) }.difference(&head())
        };
        assert_eq!(readable(1, &[(4, change("a", 2, 2))]), None);

        let other_value = KeyChange { value: "other".into(), ..change("a", 2, 2) };
        assert!(readable(1, &[(4, other_value)]).is_some());
        assert!(readable(2, &[(4, change("a", 2, 2))]).is_some());
        assert!(readable(1, &[]).is_some());
    }

    #[test]
    fn after_a_compaction_the_keys_must_descend_from_the_recorded_ones() {
        let is_same = |keys: &[_]| compacted(keys).difference(&head()).is_none();
        assert!(is_same(&[(4, change("a", 2, 2))]));
        assert!(is_same(&[(9, change("a", 2, 3)), (7, change("b", 7, 1))]));

        assert!(!is_same(&[(2, change("a", 2, 1))]), "an older version");
        assert!(!is_same(&[(9, change("a", 2, 2))]), "an older version that was updated");
        assert!(!is_same(&[(4, change("a", 2, 2)), (3, change("b", 3, 1))]), "a deleted key");
        assert!(!is_same(&[(9, change("a", 9, 1))]), "nothing proves the descent");
    }

    #[test]
    fn another_cluster_or_a_jump_of_the_revision_is_another_history() {
        let same = compacted(&[(4, change("a", 2, 2))]);
        let bumped = 5 + REVISION_BUMP.cast_signed();
        for other in [
            SourceHistory { cluster: 7, ..same.clone() },
            SourceHistory { revision: 4, ..same.clone() },
            SourceHistory { revision: bumped, compact_revision: bumped, ..same.clone() },
        ] {
            assert!(other.difference(&head()).is_some(), "{other:?}");
        }
    }
}
