//! Moves the files of a [`FileStateMachine`](super::FileStateMachine) into a snapshot and out of
//! one, and lists them for the scrub.
//!
//! ```text
//!   the state ── checkpoint ──▶ pin-N ── link ──▶ the snapshot ── link or copy ──▶ a new state
//!            the apply thread        the snapshot thread          the apply thread
//! ```
//!
//! The snapshot store does the rest, as it does for the key-value store. In particular, a file that
//! the previous snapshot has too keeps its checksum, and is not read again.
//!
//! Where a link is impossible, the bytes are copied. That is the case across file systems, in
//! simulations, and for a backup that is streamed.

use std::fs::{self, Metadata};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use balsa_raft_storage::files::{ChecksummedFile, File, Files, Lock, OsFiles};
use balsa_raft_storage::{
    MAX_FILE_NAME_BYTES, SnapshotSink, SnapshotSource, SnapshotStore, StorageError, is_file_name,
};

use super::BoxError;
use super::applier::CHUNK_BYTES;
use super::checkpointed::{at, current_directory};

/// An empty file that says that the rest of a snapshot consists of the state's files.
pub(super) const MARKER_FILE: &str = "replicated-state-files";
/// The state's files have this prefix in a snapshot, so no name can clash with the library's.
const PREFIX: &str = "state-";

/// A checkpoint. Dropping it deletes its directory.
#[derive(Debug)]
#[expect(unnameable_types, reason = "only hidden methods of `StateMachine` lead to it")]
pub struct CapturedFiles {
    directory: PathBuf,
    names: Vec<String>,
}

impl CapturedFiles {
    /// Lets `checkpoint` create `directory`, and makes sure that later batches cannot change it.
    pub(super) fn new(
        directory: PathBuf,
        checkpoint: &dyn Fn(&Path) -> Result<(), BoxError>,
        is_immutable: fn(&str) -> bool,
    ) -> Result<CapturedFiles, BoxError> {
        let mut captured = CapturedFiles { directory, names: Vec::new() };
        let directory = &captured.directory;
        checkpoint(directory)?;

        for entry in fs::read_dir(directory).map_err(at(directory))? {
            let entry = entry.map_err(at(directory))?;
            let path = entry.path();
            let metadata = entry.metadata().map_err(at(&path))?;
            let name = entry.file_name().into_string().ok();
            let is_valid = |name: &String| metadata.is_file() && is_file_name(&in_snapshot(name));
            let Some(name) = name.filter(is_valid) else {
                let limit = MAX_FILE_NAME_BYTES - PREFIX.len();
                let why = format!(
                    "its checkpoint contains {:?}, but may hold only regular files, whose names \
                     are UTF-8 of at most {limit} bytes without a backslash",
                    entry.file_name()
                );
                return Err(why.into());
            };

            if metadata.nlink() > 1 && !is_immutable(&name) {
                unshare(&path).map_err(at(&path))?;
            }
            captured.names.push(name);
        }

        captured.names.sort();
        Ok(captured)
    }

    /// Adds the files to a snapshot.
    pub(super) fn write(self, sink: &mut dyn SnapshotSink) -> Result<(), StorageError> {
        sink.begin_file(MARKER_FILE)?;

        let target = sink.directory();
        let mut link_error = None;
        for name in &self.names {
            let path = self.directory.join(name);
            let name = in_snapshot(name);
            match target.as_ref().map(|target| fs::hard_link(&path, target.join(&name))) {
                Some(Ok(())) => continue,
                Some(Err(error)) => link_error = Some(error),
                None => {}
            }
            sink.begin_file(&name)?;
            copy_into(&path, sink)?;
        }

        if let Some(error) = link_error {
            tracing::warn!(
                %error,
                "the snapshot is a full copy, because the state's files cannot be linked: keep the \
                 state and the snapshots on one file system that has hard links"
            );
        }
        Ok(())
    }
}

impl Drop for CapturedFiles {
    fn drop(&mut self) {
        // On failure, the directory is removed at the next start.
        let _ = fs::remove_dir_all(&self.directory);
    }
}

/// Puts the remaining files of a snapshot into an empty directory, and syncs them. Linked files are
/// read too, to verify their checksums.
pub(super) fn unpack(
    snapshot: &mut dyn SnapshotSource,
    target: &Path,
    is_immutable: fn(&str) -> bool,
) -> Result<(), BoxError> {
    // The file that is being copied; `None` for one that was linked.
    let mut copy = None;
    while let Some(chunk) = snapshot.next_chunk(CHUNK_BYTES)? {
        let name = in_state(&chunk.file)?;
        let path = target.join(name);
        if chunk.offset == 0 {
            let link = |source: PathBuf| fs::hard_link(source.join(&chunk.file), &path).is_ok();
            let is_linked = is_immutable(name) && snapshot.directory().is_some_and(link);
            let created = (!is_linked).then(|| fs::File::create_new(&path));
            copy = created.transpose().map_err(at(&path))?;
        }

        if let Some(file) = &mut copy {
            file.write_all(&chunk.bytes).map_err(at(&path))?;
            if chunk.ends_file {
                file.sync_all().map_err(at(&path))?;
            }
        }
    }
    Ok(())
}

/// Reads the remaining files of a snapshot, and checks that [`unpack`] would accept them.
pub(super) fn check(snapshot: &mut dyn SnapshotSource) -> io::Result<()> {
    while let Some(chunk) = snapshot.next_chunk(CHUNK_BYTES).map_err(io::Error::other)? {
        in_state(&chunk.file)?;
    }
    Ok(())
}

/// Lists the files that the state below `root` shares with the newest snapshot, for the scrub.
///
/// Damage to such a file must count as damage to the state. If it counted against the snapshot, the
/// node would try to repair it with a new snapshot, which would link the same file again.
pub(crate) fn shared_files(root: &Path, snapshots: &dyn SnapshotStore) -> Vec<ChecksummedFile> {
    // The scrub lists the snapshot's files too, and reports that error then.
    let Ok(files) = snapshots.checksummed_files() else { return Vec::new() };
    let Ok(Some(directory)) = current_directory(root) else { return Vec::new() };

    let shared = |file: ChecksummedFile| {
        let path = file.files.real_path(&file.name)?;
        let name = in_state(path.file_name()?.to_str()?).ok()?;
        let listed = ListedFile {
            files: OsFiles::at(&directory),
            identity: identity(&path.metadata().ok()?),
        };
        listed.check(name).ok()?;
        Some(ChecksummedFile { files: Arc::new(listed), name: name.to_owned(), ..file })
    };
    files.into_iter().filter_map(shared).collect()
}

fn in_snapshot(name: &str) -> String {
    format!("{PREFIX}{name}")
}

/// The name that a snapshot's file has in the state. The snapshot may come from a peer or a backup.
fn in_state(file: &str) -> io::Result<&str> {
    let name = file.strip_prefix(PREFIX).filter(|name| is_file_name(name));
    name.ok_or_else(|| unknown_file(file))
}

pub(super) fn unknown_file(file: &str) -> io::Error {
    io::Error::other(format!("it has an unknown file {file:?}: upgrade this node"))
}

/// Replaces a hard link by a copy.
fn unshare(path: &Path) -> io::Result<()> {
    let mut shared = fs::File::open(path)?;
    fs::remove_file(path)?;
    io::copy(&mut shared, &mut fs::File::create_new(path)?).map(drop)
}

fn copy_into(path: &Path, sink: &mut dyn SnapshotSink) -> Result<(), StorageError> {
    let failed = |error| StorageError::io("read", path.display().to_string(), error);
    let mut file = fs::File::open(path).map_err(failed)?;
    let mut buffer = vec![0; CHUNK_BYTES];
    loop {
        match file.read(&mut buffer).map_err(failed)? {
            0 => return Ok(()),
            length => sink.write(&buffer[..length])?,
        }
    }
}

/// A file's device, inode and modification time. The time tells it from a later file that has
/// received the same inode.
type Identity = (u64, u64, i64, i64);

fn identity(file: &Metadata) -> Identity {
    (file.dev(), file.ino(), file.mtime(), file.mtime_nsec())
}

/// A read-only view of the state's directory, for verifying one file.
///
/// The scrub may read a file days after it was listed. If the state has given its name to other
/// contents by then, the file must appear deleted, or it would be reported as damaged.
struct ListedFile {
    files: OsFiles,
    identity: Identity,
}

impl ListedFile {
    fn check(&self, name: &str) -> io::Result<()> {
        let found = self.real_path(name).ok_or(ErrorKind::NotFound)?.metadata()?;
        if identity(&found) == self.identity { Ok(()) } else { Err(ErrorKind::NotFound.into()) }
    }
}

impl Files for ListedFile {
    fn describe(&self, name: &str) -> String {
        self.files.describe(name)
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn File>> {
        let file = self.files.open(name)?;
        self.check(name).map(|()| file)
    }

    fn real_path(&self, name: &str) -> Option<PathBuf> {
        self.files.real_path(name)
    }

    fn is_same_file(&self, one: &str, other: &str) -> io::Result<bool> {
        self.files.is_same_file(one, other)
    }

    fn list(&self, name: &str) -> io::Result<Vec<String>> {
        self.files.list(name)
    }

    fn create(&self, _: &str) -> io::Result<Arc<dyn File>> {
        read_only()
    }

    fn create_dir(&self, _: &str) -> io::Result<()> {
        read_only()
    }

    fn directory(&self, _: &str) -> io::Result<Arc<dyn Files>> {
        read_only()
    }

    fn rename(&self, _: &str, _: &str) -> io::Result<()> {
        read_only()
    }

    fn remove(&self, _: &str) -> io::Result<()> {
        read_only()
    }

    fn remove_dir(&self, _: &str) -> io::Result<()> {
        read_only()
    }

    fn sync_dir(&self, _: &str) -> io::Result<()> {
        read_only()
    }

    fn lock(&self, _: &str) -> io::Result<Box<dyn Lock>> {
        read_only()
    }
}

fn read_only<T>() -> io::Result<T> {
    Err(ErrorKind::ReadOnlyFilesystem.into())
}

#[cfg(test)]
mod tests {
    use balsa_raft_core::SnapshotMeta;
    use balsa_raft_storage::snapshots::FileSnapshots;

    use super::*;

    #[test]
    fn no_name_in_a_snapshot_leads_out_of_the_state() {
        assert_eq!(in_state("state-CURRENT").unwrap(), "CURRENT");
        for file in ["CURRENT", "state-", "state-..", "state-../record", "state-/record"] {
            in_state(file).unwrap_err();
        }
    }

    #[test]
    fn a_listed_file_that_the_state_has_replaced_is_not_damaged() {
        let root = tempfile::tempdir().unwrap();
        let state = root.path().join("db-0000000000000001");
        fs::create_dir(&state).unwrap();
        fs::write(state.join("table"), "old").unwrap();
        fs::write(state.join("journal"), "grows").unwrap();

        let link_all = |target: &Path| {
            fs::create_dir(target)?;
            fs::hard_link(state.join("table"), target.join("table"))?;
            Ok(fs::hard_link(state.join("journal"), target.join("journal"))?)
        };
        let captured =
            CapturedFiles::new(root.path().join("pin"), &link_all, |name| name == "table");
        let files = OsFiles::new(root.path().join("snapshots")).unwrap();
        let snapshots = FileSnapshots::open(Arc::new(files)).unwrap();
        let mut sink = snapshots.create().unwrap();
        captured.unwrap().write(sink.as_mut()).unwrap();
        sink.finish(SnapshotMeta::default()).unwrap();

        let [table] = &shared_files(root.path(), &snapshots)[..] else { panic!("one is shared") };
        assert_eq!(table.verify(0..3, 0).unwrap(), Some(table.checksum));

        fs::write(state.join("next"), "new").unwrap();
        fs::rename(state.join("next"), state.join("table")).unwrap();
        assert_eq!(table.verify(0..3, 0).unwrap(), None);
        assert!(shared_files(root.path(), &snapshots).is_empty());
    }
}
