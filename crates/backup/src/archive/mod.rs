//! The archive: immutable objects in a directory or a bucket.
//!
//! ```text
//!   balsa-archive                    says what this is, and its format
//!   segments/NUMBER                  about a second of whole revisions
//!   snapshots/SEGMENT                a manifest: the snapshot is complete, and SEGMENT precedes it
//!   parts/SEGMENT-ID-NUMBER          up to 8 MiB of a snapshot in etcd's format, compressed
//!   reservations/REVISION            a restored cluster may have begun with this revision
//!   rebuilds/approved-ID-SEGMENT     the member ID may rebuild while SEGMENT is the last one
//!   rebuilds/superseded-CLUSTER      another cluster has taken this one's place, at least for a time
//! ```
//!
//! `proto/balsa/standby/v1/archive.proto` defines the contents of the objects, and [`envelope`]
//! their encoding. Segments have consecutive numbers throughout the archive. An object is written
//! only if its name is unused, so two recorders cannot both append the next segment.
//!
//! An archive becomes *encrypted* when a recorder with a key starts on it. Its format is then 2,
//! which keeps out every writer without a key. Older objects stay as they are until they expire, so
//! an archive may begin with plain objects, and may have objects for several keys.
//!
//! A *generation* is a run of segments in which no revision is missing. A revision can be restored
//! if its generation has a snapshot at or before that revision.
//!
//! A *history* is a sequence of generations that recorded the same data as it evolved. If the
//! recorder merely misses some revisions, the next generation belongs to the same history. If the
//! source comes back with different data, for example from an old backup, a new history begins, but
//! only after the operator has accepted it.

mod directory;
mod envelope;
mod head;
mod inspect;
mod reader;
mod reservations;
mod retention;
#[cfg(feature = "s3")]
mod s3;
mod times;

use std::collections::BTreeMap;
use std::path::{self, PathBuf};
use std::sync::Arc;
use std::{fmt, io};

use async_trait::async_trait;
use aws_lc_rs::digest::{Context, SHA256, SHA256_OUTPUT_LEN};
use balsa_proto::balsa::standby::v1::{Segment, SnapshotManifest};
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};

use crate::encryption::{Key, KeyFile, KeyId, missing_key};
use crate::error::Error;

pub(crate) use envelope::MAX_OBJECT_BYTES;
use envelope::{Envelopes, Stored, has_label};
pub(crate) use head::{End, Head, MISSED_POLLS, NO_RECORDER, has_auth};
pub use inspect::{RestorableRange, VerifyReport};
pub(crate) use reader::{Next, SegmentReader};
pub use retention::PruneReport;
pub(crate) use times::{history_ends, too_early};

const MARKER: &str = "balsa-archive";
const MARKER_PREFIX: &[u8] = b"A continuous backup, format ";
const PLAIN_MARKER: &[u8] = b"A continuous backup, format 1. `kvctl backup list` describes it.\n";
const ENCRYPTED_MARKER: &[u8] =
    b"A continuous backup, format 2. It is encrypted. `kvctl backup list` describes it.\n";

const SEGMENTS: &str = "segments";
const SNAPSHOTS: &str = "snapshots";
const PARTS: &str = "parts";
const RESERVATIONS: &str = "reservations";
const REBUILDS: &str = "rebuilds";

/// How many objects are deleted at a time.
const CONCURRENT_DELETES: usize = 16;

/// Stores the objects of an archive. The name of an object is `FILE` or `DIRECTORY/FILE`. The
/// `Display` implementation must print the archive's location.
#[async_trait]
pub trait Storage: fmt::Debug + fmt::Display + Send + Sync {
    /// Creates the archive's directories. A storage without directories does nothing.
    async fn create_directories(&self, directories: &[&str]) -> io::Result<()>;

    /// Writes an object atomically and durably, unless it exists. Returns whether it was written.
    async fn create(&self, name: &str, contents: Bytes) -> io::Result<bool>;

    /// Reads an object. Returns `None` if it does not exist.
    async fn get(&self, name: &str) -> io::Result<Option<Bytes>>;

    /// The names of a directory's files that sort after `after`, in any order.
    async fn list(&self, directory: &str, after: &str) -> io::Result<Vec<String>>;

    /// Deletes an object if it exists.
    async fn delete(&self, name: &str) -> io::Result<()>;

    /// Whether the storage is known to keep a copy of what is deleted.
    fn keeps_deleted_objects(&self) -> bool {
        false
    }
}

/// A continuous backup. Clones share the storage.
#[derive(Clone, Debug)]
pub struct Archive {
    storage: Arc<dyn Storage>,
    envelopes: Arc<Envelopes>,
}

/// A segment or a manifest, and the id of its key if it is encrypted.
type Keyed<M> = (M, Option<KeyId>);

/// What the marker says about an archive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Format {
    Plain,
    Encrypted,
}

impl Format {
    fn marker(self) -> Bytes {
        match self {
            Format::Plain => PLAIN_MARKER.into(),
            Format::Encrypted => ENCRYPTED_MARKER.into(),
        }
    }
}

/// An object whose existence records a fact about a rebuild. Its contents do not matter.
#[derive(Clone, Copy, Debug)]
pub(crate) enum RebuildMarker {
    Approved { id: u64, segment: u64 },
    Superseded { cluster: u64 },
}

impl RebuildMarker {
    fn name(self) -> String {
        match self {
            RebuildMarker::Approved { id, segment } => {
                format!("{REBUILDS}/approved-{id:016x}-{segment}")
            }
            RebuildMarker::Superseded { cluster } => format!("{REBUILDS}/superseded-{cluster:x}"),
        }
    }
}

/// The manifests of an archive.
#[derive(Default)]
pub(crate) struct Snapshots {
    /// The readable manifests, oldest first.
    pub complete: Vec<SnapshotManifest>,
    /// The numbers of the manifests that cannot be read, each with a description.
    pub damaged: Vec<(u64, String)>,
    /// The last of the `damaged` manifests that is unreadable only for the lack of its key.
    pub locked: Option<(u64, String)>,
    /// The key of each readable manifest that is encrypted, by the manifest's number.
    pub keys: BTreeMap<u64, KeyId>,
}

impl Snapshots {
    /// Fails if the key of the newest snapshot is missing.
    pub(crate) fn check_newest_key(&self) -> Result<(), Error> {
        let newest = self.complete.last().map(|newest| newest.segment);
        match &self.locked {
            Some((number, why)) if Some(*number) > newest => Err(Error::Key(why.clone())),
            _ => Ok(()),
        }
    }
}

impl Archive {
    /// The archive at `s3://BUCKET/PREFIX`, or in a directory. A bucket's endpoint and credentials
    /// come from the `AWS_*` variables of the environment. This does not use the archive yet.
    ///
    /// # Errors
    ///
    /// [`Error::Rejected`] for any other URL, for an unusable variable, or for a bucket without the
    /// feature `s3`.
    pub fn at(location: &str) -> Result<Archive, Error> {
        match location.split_once("://") {
            None => Ok(Archive::in_directory(location)),
            #[cfg(feature = "s3")]
            Some(("s3", path)) => Ok(Archive::new(Arc::new(s3::Bucket::from_environment(path)?))),
            #[cfg(not(feature = "s3"))]
            Some(("s3", _)) => Err(Error::Rejected(
                "this build has no support for buckets: build it with the feature `production`"
                    .to_owned(),
            )),
            Some(_) => Err(Error::Rejected(format!(
                "{location} is not an archive: name a directory, or s3://BUCKET/PREFIX"
            ))),
        }
    }

    /// Returns the archive in a directory. Its files can be read only by their owner.
    pub fn in_directory(path: impl Into<PathBuf>) -> Archive {
        let path = path.into();
        // The path must be absolute, because a standby stores it for other processes to use.
        let root = path::absolute(&path).unwrap_or(path);
        Archive::new(Arc::new(directory::Directory { root }))
    }

    /// Returns the archive in a custom storage.
    pub fn new(storage: Arc<dyn Storage>) -> Archive {
        Archive { storage, envelopes: Arc::default() }
    }

    /// Sets the keys that decrypt the archive. Its plain objects stay readable.
    ///
    /// With keys, a [`Recorder`](crate::Recorder) encrypts the archive from then on, and
    /// [`Archive::restore`] and [`Archive::download`] write encrypted files. Every method fails with
    /// [`Error::Key`] if it needs a key that is missing.
    #[must_use]
    pub fn with_keys(self, keys: Option<KeyFile>) -> Archive {
        Archive { envelopes: Arc::new(Envelopes::with_keys(keys)), ..self }
    }

    pub(crate) fn keys(&self) -> Option<&KeyFile> {
        self.envelopes.keys.as_ref()
    }

    /// The key with which a recorder encrypts, if there are keys.
    pub(crate) fn current_key(&self) -> Result<Option<Arc<Key>>, Error> {
        self.envelopes.current_key()
    }

    /// A view of the archive that needs no key. Its encrypted segments and manifests have only their
    /// public fields, so it must not be used for writing.
    pub(crate) fn labels(&self) -> Archive {
        Archive { storage: Arc::clone(&self.storage), envelopes: Arc::new(Envelopes::for_labels()) }
    }

    /// The archive's location, in the form that [`Archive::at`] accepts.
    pub fn location(&self) -> String {
        self.storage.to_string()
    }

    pub(crate) fn keeps_deleted_objects(&self) -> bool {
        self.storage.keeps_deleted_objects()
    }

    /// Creates the archive unless it exists, and checks that the storage refuses to overwrite an
    /// existing object.
    ///
    /// # Errors
    ///
    /// [`Error::Storage`], [`Error::Rejected`] if the storage or the format is not supported, or
    /// [`Error::Key`] if the archive's last segment needs a key that is missing.
    pub async fn initialize(&self) -> Result<(), Error> {
        let directories = self
            .storage
            .create_directories(&[SEGMENTS, SNAPSHOTS, PARTS, RESERVATIONS, REBUILDS])
            .await;
        directories.map_err(failed("create", &format!("the directories of {}", self.storage)))?;

        let format = match self.format().await? {
            Some(format) => format,
            None if self.keys().is_some() => Format::Encrypted,
            None => Format::Plain,
        };
        self.check_keys(format)?;
        if format == Format::Encrypted {
            // This fails with a wrong key.
            self.end().await?;
        }

        let create = || self.storage.create(MARKER, format.marker());
        if self.get(MARKER).await?.is_none() {
            create().await.map_err(failed("write", MARKER))?;
        }
        self.check_format().await?;

        // Writing the marker again must be refused. Try twice, because a bucket's lifecycle rule
        // may delete the marker just before the first attempt.
        for _ in 0..2 {
            if !create().await.map_err(failed("write", MARKER))? {
                return Ok(());
            }
        }
        let why = "this storage ignores `If-None-Match`, so a second recorder would overwrite the \
                   archive. Use another server, or a directory";
        Err(Error::Rejected(why.to_owned()))
    }

    /// Raises the format of a plain archive, after which no writer adds plain data. Returns whether
    /// the archive was plain.
    pub(crate) async fn require_encryption(&self) -> Result<bool, Error> {
        if self.get(MARKER).await?.is_some_and(|text| text == ENCRYPTED_MARKER) {
            return Ok(false);
        }
        // A storage cannot overwrite. A crash between these two steps leaves a plain archive
        // without a marker, which is still recognized.
        self.storage.delete(MARKER).await.map_err(failed("delete", MARKER))?;
        self.create(MARKER, Format::Encrypted.marker()).await.map(|()| true)
    }

    /// Fails unless there is an archive that this version reads. An encrypted archive needs keys.
    pub(crate) async fn check_format(&self) -> Result<(), Error> {
        let why = "is not an archive: check the location, or start `kvctl backup record`";
        let missing = || Error::Rejected(format!("{} {why}", self.storage));
        self.check_keys(self.format().await?.ok_or_else(missing)?)
    }

    /// Whether an archive exists at this location.
    pub(crate) async fn exists(&self) -> Result<bool, Error> {
        Ok(self.format().await?.is_some())
    }

    /// The format of the archive at this location, or `None` if there is no archive.
    ///
    /// If the marker file is missing, this looks at the last snapshot and segment. The marker is the
    /// oldest object, so a bucket's lifecycle rule may have deleted it while the rest remains.
    async fn format(&self) -> Result<Option<Format>, Error> {
        match self.get(MARKER).await? {
            Some(text) if text == PLAIN_MARKER => Ok(Some(Format::Plain)),
            Some(text) if text == ENCRYPTED_MARKER => Ok(Some(Format::Encrypted)),
            Some(text) if text.starts_with(MARKER_PREFIX) => Err(Error::Rejected(format!(
                "{} is an archive in another format: use the version of kvctl that wrote it",
                self.storage
            ))),
            Some(_) | None => {
                let mut format = None;
                for directory in [SNAPSHOTS, SEGMENTS] {
                    let files = self.files_if_present(directory).await?;
                    if let Some(last) = files.iter().filter_map(|file| unpadded(file)).max() {
                        if self.is_encrypted(directory, last).await? {
                            return Ok(Some(Format::Encrypted));
                        }
                        format = Some(Format::Plain);
                    }
                }
                Ok(format)
            }
        }
    }

    fn check_keys(&self, format: Format) -> Result<(), Error> {
        if format == Format::Plain || self.keys().is_some() || self.envelopes.reads_labels {
            return Ok(());
        }
        Err(missing_key(&format!("the archive {}", self.storage), None, None))
    }

    /// Whether the segment before the snapshot `number` is encrypted. Without keys this is not
    /// checked, so that a plain archive needs no further requests.
    async fn follows_encrypted(&self, number: u64) -> Result<bool, Error> {
        Ok(self.keys().is_some() && self.is_encrypted(SEGMENTS, number).await?)
    }

    /// Whether this segment or manifest exists, and is encrypted.
    async fn is_encrypted(&self, directory: &str, number: u64) -> Result<bool, Error> {
        Ok(self.get(&numbered(directory, number)).await?.is_some_and(|object| has_label(&object)))
    }

    /// Whether the archive has any snapshots, snapshot parts or reserved revisions. If so, it has
    /// been used before.
    pub(crate) async fn has_leftovers(&self) -> Result<bool, Error> {
        for directory in [SNAPSHOTS, PARTS, RESERVATIONS] {
            if !self.files_if_present(directory).await?.is_empty() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Encodes a recorder's segment.
    pub(crate) fn seal_segment(&self, segment: &Segment) -> Result<Bytes, Error> {
        let name = numbered(SEGMENTS, segment.number);
        Ok(self.envelopes.seal(&name, segment, self.current_key()?.as_deref()))
    }

    /// Writes a segment that [`Archive::seal_segment`] has encoded. This is safe to repeat.
    pub(crate) async fn write_segment(&self, number: u64, sealed: Bytes) -> Result<(), Error> {
        self.create(&numbered(SEGMENTS, number), sealed).await
    }

    pub(crate) async fn write_marker(&self, marker: RebuildMarker) -> Result<(), Error> {
        self.create(&marker.name(), "yes\n".into()).await
    }

    /// Deletes the approvals of rebuilds that have not taken place.
    ///
    /// A member calls this when it starts with data. Otherwise a leftover approval could trigger a
    /// rebuild the next time that the cluster's volumes are missing.
    ///
    /// # Errors
    ///
    /// [`Error::Storage`].
    pub async fn withdraw_approvals(&self) -> Result<(), Error> {
        let files = self.files_if_present(REBUILDS).await?.into_iter();
        let approvals = files.filter(|file| file.starts_with("approved-"));
        self.delete(approvals.map(|file| format!("{REBUILDS}/{file}"))).await
    }

    pub(crate) async fn has_marker(&self, marker: RebuildMarker) -> Result<bool, Error> {
        Ok(self.get(&marker.name()).await?.is_some())
    }

    /// Reads a segment. Returns `None` if it does not exist.
    pub(crate) async fn read_segment(&self, number: u64) -> Result<Option<Segment>, Error> {
        Ok(self.read_segment_and_key(number).await?.map(|(segment, _)| segment))
    }

    /// Like [`Archive::read_segment`], but also returns the key of an encrypted segment.
    async fn read_segment_and_key(&self, number: u64) -> Result<Option<Keyed<Segment>>, Error> {
        let name = numbered(SEGMENTS, number);
        let Some((segment, key)) = self.read::<Segment>(&name).await? else { return Ok(None) };
        if segment.number != number || segment.generation.is_none() {
            return Err(Error::broken(format!("{name} is a copy of segment {}", segment.number)));
        }
        Ok(Some((segment, key)))
    }

    /// The numbers of the segments from `first` on, in order.
    pub(crate) async fn segment_numbers(&self, first: u64) -> Result<Vec<u64>, Error> {
        self.numbers(SEGMENTS, first).await
    }

    /// Encodes and writes one part of a snapshot. Returns its stored size.
    pub(crate) async fn write_part(
        &self,
        snapshot: &SnapshotManifest,
        number: u64,
        contents: &[u8],
    ) -> Result<u64, Error> {
        let part = Envelopes::seal_part(contents, self.current_key()?.as_deref());
        self.create(&part_name(snapshot, number), part.clone()).await?;
        Ok(part.len() as u64)
    }

    pub(crate) async fn write_manifest(&self, snapshot: &SnapshotManifest) -> Result<(), Error> {
        let name = numbered(SNAPSHOTS, snapshot.segment);
        self.write(&name, snapshot, self.current_key()?.as_deref()).await
    }

    /// Reads all manifests. Those whose key is missing count as damaged, so that a lost key costs
    /// only its own snapshots. If that leaves none, the call fails with [`Error::Key`].
    pub(crate) async fn snapshots(&self) -> Result<Snapshots, Error> {
        let mut snapshots = Snapshots::default();
        for number in self.numbers(SNAPSHOTS, 0).await? {
            let name = numbered(SNAPSHOTS, number);
            let problem = match self.read::<SnapshotManifest>(&name).await {
                // The manifest was pruned after the listing.
                Ok(None) => continue,
                Ok(Some((SnapshotManifest { segment, .. }, _))) if segment != number => {
                    format!("{name} is a copy of snapshot {segment}")
                }
                Ok(Some((_, None))) if !snapshots.keys.is_empty() => unencrypted(&name),
                Ok(Some((_, None))) if self.follows_encrypted(number).await? => unencrypted(&name),
                Ok(Some((manifest, key))) => {
                    snapshots.complete.push(manifest);
                    snapshots.keys.extend(key.map(|key| (number, key)));
                    continue;
                }
                Err(Error::Broken { problem, .. }) => problem,
                Err(Error::Key(why)) => {
                    snapshots.locked = Some((number, why.clone()));
                    why
                }
                Err(error) => return Err(error),
            };
            snapshots.damaged.push((number, problem));
        }

        if snapshots.complete.is_empty() {
            snapshots.check_newest_key()?;
        }
        Ok(snapshots)
    }

    /// Reads the parts of a snapshot in order, passes each to `receive`, and finally checks the
    /// snapshot's SHA-256.
    pub(crate) async fn read_snapshot(
        &self,
        snapshot: &SnapshotManifest,
        mut receive: impl FnMut(&[u8]) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let mut hash = SnapshotHash::default();
        for number in 0..snapshot.parts {
            let name = part_name(snapshot, number);
            let part = self.get(&name).await?;
            let part = part.ok_or_else(|| Error::broken(format!("{name} is missing")))?;
            let part = self.envelopes.open_part(part)?;
            let part = part.ok_or_else(|| Error::broken(format!("{name} is damaged")))?;
            hash.update(&part);
            receive(&part)?;
        }

        if hash.finish().is_none_or(|hash| hash != snapshot.sha256) {
            let parts = part_prefix(snapshot);
            return Err(Error::broken(format!(
                "snapshot {} is damaged: {PARTS}/{parts}* do not match their SHA-256",
                snapshot.segment
            )));
        }
        Ok(())
    }

    /// Deletes the parts of expired and interrupted snapshots. Parts that are newer than the newest
    /// complete snapshot are kept, because their upload may still be in progress.
    async fn delete_unused_parts(&self) -> Result<(), Error> {
        let Snapshots { complete, damaged, .. } = self.snapshots().await?;
        let Some(newest) = complete.last() else { return Ok(()) };

        let mut used: Vec<String> = complete.iter().map(part_prefix).collect();
        used.extend(damaged.iter().map(|(number, _)| padded(*number)));
        let end = padded(newest.segment + 1);
        let is_unused =
            |file: &String| *file < end && !used.iter().any(|prefix| file.starts_with(prefix));

        let files = self.storage.list(PARTS, "").await.map_err(failed("list", PARTS))?;
        self.delete(files.into_iter().filter(is_unused).map(|file| format!("{PARTS}/{file}"))).await
    }

    /// Deletes the parts of a snapshot that has no manifest.
    pub(crate) async fn delete_parts(&self, snapshot: &SnapshotManifest) -> Result<(), Error> {
        self.delete((0..snapshot.parts).map(|number| part_name(snapshot, number))).await
    }

    async fn create(&self, name: &str, contents: Bytes) -> Result<(), Error> {
        if self.storage.create(name, contents.clone()).await.map_err(failed("write", name))? {
            return Ok(());
        }
        match self.get(name).await? {
            // An earlier attempt wrote the object, although it reported a failure.
            Some(existing) if existing == contents => Ok(()),
            Some(_) => Err(Error::SecondRecorder(name.to_owned())),
            None => Err(failed("write", name)(io::Error::other("another write is in progress"))),
        }
    }

    async fn get(&self, name: &str) -> Result<Option<Bytes>, Error> {
        self.storage.get(name).await.map_err(failed("read", name))
    }

    /// Writes a segment or a manifest. This is safe to repeat.
    async fn write<M: Stored>(
        &self,
        name: &str,
        message: &M,
        key: Option<&Key>,
    ) -> Result<(), Error> {
        let outcome = self.create(name, self.envelopes.seal(name, message, key)).await;
        if key.is_none() || !matches!(outcome, Err(Error::SecondRecorder(_))) {
            return outcome;
        }

        // Each attempt encrypts the message to other bytes, so compare the contents.
        match self.read::<M>(name).await {
            Ok(Some((existing, _))) if existing == *message => Ok(()),
            Err(error) if error.is_transient() => Err(error),
            _ => outcome,
        }
    }

    /// Reads a segment or a manifest. Returns `None` if it does not exist.
    async fn read<M: Stored>(&self, name: &str) -> Result<Option<Keyed<M>>, Error> {
        self.get(name).await?.map(|object| self.envelopes.open(name, object)).transpose()
    }

    async fn files_if_present(&self, directory: &str) -> Result<Vec<String>, Error> {
        match self.storage.list(directory, "").await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            listed => listed.map_err(failed("list", directory)),
        }
    }

    async fn numbers(&self, directory: &str, first: u64) -> Result<Vec<u64>, Error> {
        let after = first.checked_sub(1).map(padded).unwrap_or_default();
        let files =
            self.storage.list(directory, &after).await.map_err(failed("list", directory))?;
        let mut numbers: Vec<u64> = files.iter().filter_map(|file| unpadded(file)).collect();
        numbers.sort_unstable();
        Ok(numbers)
    }

    async fn delete(&self, names: impl Iterator<Item = String>) -> Result<(), Error> {
        let delete =
            async |name: String| self.storage.delete(&name).await.map_err(failed("delete", &name));
        stream::iter(names).map(delete).buffer_unordered(CONCURRENT_DELETES).try_collect().await
    }
}

/// Checks a stream in etcd's snapshot format against the SHA-256 at its end.
pub struct SnapshotHash {
    context: Context,
    /// The last 32 bytes received. They are not hashed yet, because they may be the trailing
    /// SHA-256.
    held_back: Vec<u8>,
}

impl fmt::Debug for SnapshotHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SnapshotHash").finish_non_exhaustive()
    }
}

impl Default for SnapshotHash {
    fn default() -> SnapshotHash {
        SnapshotHash { context: Context::new(&SHA256), held_back: Vec::new() }
    }
}

impl SnapshotHash {
    /// Adds the next bytes.
    pub fn update(&mut self, bytes: &[u8]) {
        let hashed = (self.held_back.len() + bytes.len()).saturating_sub(SHA256_OUTPUT_LEN);
        let released = hashed.min(self.held_back.len());
        let (now, later) = bytes.split_at(hashed - released);
        self.context.update(self.held_back.drain(..released).as_slice());
        self.context.update(now);
        self.held_back.extend_from_slice(later);
    }

    /// Returns the SHA-256 if it is correct.
    pub fn finish(self) -> Option<Bytes> {
        (self.context.finish().as_ref() == self.held_back).then(|| self.held_back.into())
    }
}

fn failed(action: &'static str, name: &str) -> impl FnOnce(io::Error) -> Error {
    move |source| Error::Storage { action, name: name.to_owned(), source }
}

/// Describes a plain object that follows an encrypted one. No recorder writes such an object, and
/// anybody with access to the storage could have made it up.
fn unencrypted(name: &str) -> String {
    format!("{name} is not encrypted, although the archive was encrypted before it")
}

/// Pads a number with leading zeros, so that object names sort in numeric order.
fn padded(number: u64) -> String {
    format!("{number:012}")
}

/// Parses a name that [`padded`] has produced. Returns `None` for a file that is not the archive's.
fn unpadded(file: &str) -> Option<u64> {
    let is_padded = file.len() == padded(0).len() && file.bytes().all(|byte| byte.is_ascii_digit());
    file.parse().ok().filter(|_| is_padded)
}

fn numbered(directory: &str, number: u64) -> String {
    format!("{directory}/{}", padded(number))
}

fn part_prefix(snapshot: &SnapshotManifest) -> String {
    format!("{}-{:016x}-", padded(snapshot.segment), snapshot.id)
}

fn part_name(snapshot: &SnapshotManifest, number: u64) -> String {
    format!("{PARTS}/{}{number:06}", part_prefix(snapshot))
}

#[cfg(test)]
mod tests {
    use aws_lc_rs::digest::digest;

    use super::*;

    #[test]
    fn a_snapshot_is_checked_in_chunks_of_any_size() {
        let database: Vec<u8> = (0..100).collect();
        let expected = digest(&SHA256, &database);
        let snapshot = [&database, expected.as_ref()].concat();

        for chunk_bytes in 1..=snapshot.len() {
            let check = |snapshot: &[u8]| {
                let mut hash = SnapshotHash::default();
                snapshot.chunks(chunk_bytes).for_each(|chunk| hash.update(chunk));
                hash.finish()
            };
            assert_eq!(check(&snapshot).as_deref(), Some(expected.as_ref()), "{chunk_bytes}");
            assert_eq!(check(&snapshot[1..]), None, "{chunk_bytes}");
        }
    }
}
