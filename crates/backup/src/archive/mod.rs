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
//! `proto/balsa/standby/v1/archive.proto` defines the contents of the objects. Segments have
//! consecutive numbers throughout the archive. An object is written only if its name is unused, so
//! two recorders cannot both append the next segment.
//!
//! A *generation* is a run of segments in which no revision is missing. A revision can be restored
//! if its generation has a snapshot at or before that revision.
//!
//! A *history* is a sequence of generations that recorded the same data as it evolved. If the
//! recorder merely misses some revisions, the next generation belongs to the same history. If the
//! source comes back with different data, for example from an old backup, a new history begins, but
//! only after the operator has accepted it.

mod directory;
mod head;
mod inspect;
mod reader;
mod reservations;
mod retention;
#[cfg(feature = "s3")]
mod s3;
mod times;

use std::path::{self, PathBuf};
use std::sync::Arc;
use std::{fmt, io};

use async_trait::async_trait;
use aws_lc_rs::digest::{Context, SHA256, SHA256_OUTPUT_LEN, digest};
use balsa_proto::balsa::standby::v1::{Segment, SnapshotManifest};
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use prost::Message;

use crate::error::Error;

pub(crate) use head::{End, Head, MISSED_POLLS, NO_RECORDER, has_auth};
pub use inspect::{RestorableRange, VerifyReport};
pub(crate) use reader::{Next, SegmentReader};
pub use retention::PruneReport;
pub(crate) use times::{history_ends, too_early};

const MARKER: &str = "balsa-archive";
const MARKER_PREFIX: &[u8] = b"A continuous backup, format ";
const MARKER_TEXT: &[u8] = b"A continuous backup, format 1. `kvctl backup list` describes it.\n";

const SEGMENTS: &str = "segments";
const SNAPSHOTS: &str = "snapshots";
const PARTS: &str = "parts";
const RESERVATIONS: &str = "reservations";
const REBUILDS: &str = "rebuilds";

/// The Zstandard compression level. It is the fastest of the regular levels, so that compressing a
/// snapshot does not delay the recording of segments.
const COMPRESSION_LEVEL: i32 = 1;

/// The maximum decompressed size of an object. A recorder never writes a larger object, so a larger
/// one is treated as damaged.
pub(crate) const MAX_OBJECT_BYTES: usize = 1 << 30;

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
pub(crate) struct Snapshots {
    /// The readable manifests, oldest first.
    pub complete: Vec<SnapshotManifest>,
    /// The numbers of the manifests that cannot be read, each with a description.
    pub damaged: Vec<(u64, String)>,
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
        Archive { storage }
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
    /// [`Error::Storage`], or [`Error::Rejected`] if the storage or the format is not supported.
    pub async fn initialize(&self) -> Result<(), Error> {
        let directories = self
            .storage
            .create_directories(&[SEGMENTS, SNAPSHOTS, PARTS, RESERVATIONS, REBUILDS])
            .await;
        directories.map_err(failed("create", &format!("the directories of {}", self.storage)))?;

        let create = || self.storage.create(MARKER, Bytes::from_static(MARKER_TEXT));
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

    /// Fails unless there is an archive that this version reads.
    pub(crate) async fn check_format(&self) -> Result<(), Error> {
        if self.exists().await? {
            return Ok(());
        }
        let why = "is not an archive: check the location, or start `kvctl backup record`";
        Err(Error::Rejected(format!("{} {why}", self.storage)))
    }

    /// Whether an archive exists at this location.
    ///
    /// If the marker file is missing, this also looks for snapshots and segments. The marker is the
    /// oldest object, so a bucket's lifecycle rule may have deleted it while the rest remains.
    pub(crate) async fn exists(&self) -> Result<bool, Error> {
        match self.get(MARKER).await? {
            Some(text) if text == MARKER_TEXT => Ok(true),
            Some(text) if text.starts_with(MARKER_PREFIX) => Err(Error::Rejected(format!(
                "{} is an archive in another format: use the version of kvctl that wrote it",
                self.storage
            ))),
            Some(_) | None => {
                for directory in [SNAPSHOTS, SEGMENTS] {
                    let files = self.files_if_present(directory).await?;
                    if files.iter().any(|file| unpadded(file).is_some()) {
                        return Ok(true);
                    }
                }
                Ok(false)
            }
        }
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

    /// Writes a segment that [`seal`] has encoded. Like all writes to the archive, this is safe to
    /// repeat.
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
        let name = numbered(SEGMENTS, number);
        let Some(segment) = self.read::<Segment>(&name).await? else { return Ok(None) };
        if segment.number != number || segment.generation.is_none() {
            return Err(Error::broken(format!("{name} is a copy of segment {}", segment.number)));
        }
        Ok(Some(segment))
    }

    /// The numbers of the segments from `first` on, in order.
    pub(crate) async fn segment_numbers(&self, first: u64) -> Result<Vec<u64>, Error> {
        self.numbers(SEGMENTS, first).await
    }

    /// Compresses and writes one part of a snapshot. Returns its compressed size.
    pub(crate) async fn write_part(
        &self,
        snapshot: &SnapshotManifest,
        number: u64,
        contents: &[u8],
    ) -> Result<u64, Error> {
        let part = Bytes::from(compress(contents));
        self.create(&part_name(snapshot, number), part.clone()).await?;
        Ok(part.len() as u64)
    }

    pub(crate) async fn write_manifest(&self, snapshot: &SnapshotManifest) -> Result<(), Error> {
        self.create(&numbered(SNAPSHOTS, snapshot.segment), seal(snapshot)).await
    }

    /// Reads all manifests.
    pub(crate) async fn snapshots(&self) -> Result<Snapshots, Error> {
        let mut snapshots = Snapshots { complete: Vec::new(), damaged: Vec::new() };
        for number in self.numbers(SNAPSHOTS, 0).await? {
            // A manifest that was pruned after the listing is skipped.
            let name = numbered(SNAPSHOTS, number);
            match self.read::<SnapshotManifest>(&name).await {
                Ok(Some(SnapshotManifest { segment, .. })) if segment != number => {
                    snapshots
                        .damaged
                        .push((number, format!("{name} is a copy of snapshot {segment}")));
                }
                Ok(manifest) => snapshots.complete.extend(manifest),
                Err(Error::Broken { problem, .. }) => snapshots.damaged.push((number, problem)),
                Err(error) => return Err(error),
            }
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
            let part =
                decompress(&part).ok_or_else(|| Error::broken(format!("{name} is damaged")))?;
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
        let Snapshots { complete, damaged } = self.snapshots().await?;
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

    /// Reads an object, and decodes it as a message that [`seal`] has encoded.
    async fn read<M: Message + Default>(&self, name: &str) -> Result<Option<M>, Error> {
        let Some(mut contents) = self.get(name).await? else { return Ok(None) };
        let hash = contents.split_off(contents.len().saturating_sub(SHA256_OUTPUT_LEN));

        let is_intact = digest(&SHA256, &contents).as_ref() == hash;
        let encoded = is_intact.then(|| decompress(&contents)).flatten();
        let message = encoded.and_then(|encoded| M::decode(encoded).ok());
        let damaged = || Error::broken(format!("{name} is damaged: its SHA-256 does not match"));
        message.map(Some).ok_or_else(damaged)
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

/// Encodes and compresses a message, and appends the SHA-256 of the compressed bytes.
pub(crate) fn seal(message: &impl Message) -> Bytes {
    let mut sealed = compress(&message.encode_to_vec());
    let hash = digest(&SHA256, &sealed);
    sealed.extend_from_slice(hash.as_ref());
    sealed.into()
}

fn compress(bytes: &[u8]) -> Vec<u8> {
    let mut frame = zstd::bulk::compress(bytes, COMPRESSION_LEVEL).expect("the level is valid");
    frame.shrink_to_fit();
    frame
}

/// Decompresses a Zstandard frame. Returns `None` if the frame is damaged.
fn decompress(frame: &[u8]) -> Option<Bytes> {
    // `compress` records the size in the frame, so the contents go straight to their final place.
    let size = zstd::zstd_safe::get_frame_content_size(frame).ok()??;
    let size = usize::try_from(size).ok().filter(|size| *size < MAX_OBJECT_BYTES)?;
    zstd::bulk::decompress(frame, size).ok().map(Bytes::from)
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

impl io::Write for SnapshotHash {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.update(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn failed(action: &'static str, name: &str) -> impl FnOnce(io::Error) -> Error {
    move |source| Error::Storage { action, name: name.to_owned(), source }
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

    #[test]
    fn only_a_whole_frame_is_decompressed() {
        for contents in [&b""[..], &[7; 1000]] {
            let frame = compress(contents);
            assert_eq!(decompress(&frame).as_deref(), Some(contents));
            assert_eq!(decompress(&frame[..frame.len() - 1]), None);
        }
    }
}
