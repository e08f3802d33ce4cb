//! A state machine whose snapshots are directories of files (docs/adr/0015-initial-snapshot.md).
//!
//! [`Checkpointed`] owns a directory, and gives each state its own subdirectory there. Installing a
//! snapshot fills a new subdirectory, opens it, and only then switches to it:
//!
//! ```text
//!   db-0000000000000001/              the state: the highest number that is not marked
//!   db-0000000000000004/              a state that is being created...
//!   db-0000000000000004.unfinished    ...and its mark, whose removal is the switch
//!   pin-0000000000000005/             a checkpoint on its way into a snapshot
//!   db-0000000000000000.damaged/      a state that could not be opened, until it is replaced
//! ```

use std::fmt;
use std::io::{self, ErrorKind, Read};
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use balsa_raft_storage::SnapshotSource;
use balsa_raft_storage::files::{Files, OsFiles};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::snapshot_files::{self, CapturedFiles};
use super::{
    Batch, BoxError, Codec, Damaged, MessagePack, Migration, Row, SnapshotWriter, StateMachine,
};

const STATE: &str = "db-";
const PIN: &str = "pin-";
const UNFINISHED: &str = ".unfinished";
const DAMAGED: &str = ".damaged";

/// A large replicated state that lives in one directory, most of whose files never change. RocksDB
/// is such a state.
///
/// A [`StateMachine`] writes all of its data for each snapshot. This trait instead takes a
/// *checkpoint*: a directory with hard links to the unchanging files, and copies of the others. So a
/// snapshot writes little, however large the state is. The library checksums the files, sends them
/// to other members, and replaces a member's directory atomically.
///
/// Start the node with a [`Checkpointed`], which turns this trait into a [`StateMachine`]. The items
/// that both traits have mean the same, and the rules for [versions](StateMachine#versions) apply.
///
/// This example writes a file for each note. `crates/raft/examples/rocksdb_store.rs` in Balsa's
/// repository is a complete program on RocksDB.
///
/// ```
/// use std::collections::BTreeMap;
/// use std::fs;
/// use std::path::{Path, PathBuf};
/// use balsa_raft::{
///     Batch, BoxError, Checkpointed, FileStateMachine, ReplicatedNode, Row, SnapshotWriter,
/// };
///
/// struct Notes {
///     directory: PathBuf,
///     count: u64,
///     raft_rows: BTreeMap<u64, Vec<u8>>,
/// }
///
/// impl Notes {
///     fn open(directory: &Path) -> Result<Notes, BoxError> {
///         let index = directory.join("index");
///         let (count, raft_rows) = if index.try_exists()? {
///             postcard::from_bytes(&fs::read(index)?)?
///         } else {
///             Default::default()
///         };
///         Ok(Notes { directory: directory.to_owned(), count, raft_rows })
///     }
///
///     fn path(&self, number: u64) -> PathBuf {
///         self.directory.join(format!("{number}.note"))
///     }
///
///     fn write_index(&self, directory: &Path) -> Result<(), BoxError> {
///         let index = postcard::to_stdvec(&(self.count, &self.raft_rows))?;
///         write_atomically(&directory.join("index"), &index)
///     }
/// }
///
/// fn write_atomically(path: &Path, bytes: &[u8]) -> Result<(), BoxError> {
///     let temporary = path.with_extension("new");
///     fs::write(&temporary, bytes)?;
///     fs::File::open(&temporary)?.sync_all()?;
///     Ok(fs::rename(temporary, path)?)
/// }
///
/// impl FileStateMachine for Notes {
///     type Command = String;
///     type Reply = ();
///
///     fn rows(&self) -> Result<Vec<Row>, BoxError> {
///         Ok(self.raft_rows.clone().into_iter().collect())
///     }
///
///     fn apply_batch(&mut self, batch: Batch<'_, Checkpointed<Self>>) -> Result<(), BoxError> {
///         let changes = batch.apply(|note| {
///             self.count += 1;
///             write_atomically(&self.path(self.count), note.as_bytes())
///         })?;
///         for (key, value) in changes {
///             match value {
///                 Some(value) => self.raft_rows.insert(key, value),
///                 None => self.raft_rows.remove(&key),
///             };
///         }
///         // The new index commits the batch, so the notes must be on disk before it.
///         fs::File::open(&self.directory)?.sync_all()?;
///         self.write_index(&self.directory)
///     }
///
///     fn checkpoint(&self, target: &Path) -> Result<(), BoxError> {
///         fs::create_dir(target)?;
///         for number in 1..=self.count {
///             fs::hard_link(self.path(number), target.join(format!("{number}.note")))?;
///         }
///         self.write_index(target)
///     }
///
///     fn is_immutable(name: &str) -> bool {
///         name.ends_with(".note")
///     }
///
///     fn prepare_digest(&self) -> Result<SnapshotWriter, BoxError> {
///         let paths: Vec<_> = (1..=self.count).map(|number| self.path(number)).collect();
///         Ok(Box::new(move |out| {
///             for path in paths {
///                 postcard::to_io(&fs::read(path)?, &mut *out)?;
///             }
///             Ok(())
///         }))
///     }
/// }
///
/// # #[tokio::main]
/// # async fn main() -> Result<(), BoxError> {
/// # let directory = tempfile::tempdir()?;
/// # let data_dir = directory.path();
/// let builder = ReplicatedNode::builder().data_dir(data_dir);
/// let node = builder.start_with(|directory| Checkpointed::open(directory, Notes::open)).await?;
/// node.write("buy milk".to_owned()).await?;
/// node.take_snapshot().await?;
/// assert_eq!(node.read(|notes| notes.count).await?, 1);
/// # Ok(node.stop().await?)
/// # }
/// ```
///
/// # Damage
///
/// A file that the state shares with its snapshot exists only once on the disk, so that snapshot is
/// no spare copy of it. The node's scrub verifies such files. If one is damaged, the node replaces
/// its state with the leader's. A cluster of one node needs a backup for that case.
///
/// The library computes a file's checksum when the file first enters a snapshot. Only the state
/// machine's own checksums can reveal damage from before that moment.
pub trait FileStateMachine: Send + Sync + Sized + 'static {
    /// See [`StateMachine::Command`].
    type Command: PartialEq + Serialize + DeserializeOwned + Send + 'static;

    /// See [`StateMachine::Reply`].
    type Reply: Serialize + DeserializeOwned + Send + 'static;

    /// See [`StateMachine::VERSION`].
    const VERSION: u32 = 1;

    /// See [`StateMachine::rows`].
    ///
    /// # Errors
    ///
    /// If the rows cannot be read. The node stops.
    fn rows(&self) -> Result<Vec<Row>, BoxError>;

    /// See [`StateMachine::apply_batch`].
    ///
    /// # Errors
    ///
    /// Only for a local failure, which stops the node. After [`Damaged`], the node repairs itself
    /// instead.
    fn apply_batch(&mut self, batch: Batch<'_, Checkpointed<Self>>) -> Result<(), BoxError>;

    /// Creates the directory `target`, and fills it with files that open as the current state, with
    /// all applied batches. `target` is beside the state's own directory, so hard links work.
    ///
    /// The checkpoint may hold only regular files, whose names are UTF-8 of at most 249 bytes. They
    /// need not be synced. This method blocks reads and writes, so it should link every large file.
    ///
    /// # Errors
    ///
    /// If this fails, the node deletes `target`, logs the error, keeps its log and retries later.
    fn checkpoint(&self, target: &Path) -> Result<(), BoxError>;

    /// Whether a file with this name is never written to again once it is in a checkpoint, like
    /// RocksDB's `.sst` files. The state may still delete it, or rename another file over it.
    ///
    /// The state and its snapshots share these files through hard links. The library copies every
    /// other file, even if [`checkpoint`](FileStateMachine::checkpoint) has linked it. So when in
    /// doubt, return false: writing to a shared file damages the snapshot.
    fn is_immutable(name: &str) -> bool;

    /// See [`StateMachine::prepare_digest`]. It is required here, because equal states usually have
    /// different files. Without it, the initial members of a cluster could not check each other.
    ///
    /// # Errors
    ///
    /// If this method or the returned function fails, the comparison fails.
    fn prepare_digest(&self) -> Result<SnapshotWriter, BoxError>;

    /// See [`StateMachine::flush`].
    ///
    /// # Errors
    ///
    /// If the disk fails. The node stops.
    fn flush(&mut self) -> Result<(), BoxError> {
        Ok(())
    }

    /// Reads a snapshot or a backup from an earlier release, which implemented [`StateMachine`]
    /// directly. `self` was just opened in an empty directory, and becomes the state only if this
    /// method succeeds.
    ///
    /// That release cannot read snapshots of files. So upgrade all members before one of the old
    /// ones needs a snapshot, and do not roll a member back.
    ///
    /// # Errors
    ///
    /// If the snapshot cannot be read or stored, and always by default. The node stops, and keeps
    /// its data.
    fn restore_stream(&mut self, snapshot: &mut dyn Read) -> Result<(), BoxError> {
        let _ = snapshot;
        Err("the snapshot is a stream from `StateMachine::prepare_snapshot`: implement \
             `FileStateMachine::restore_stream` to read it"
            .into())
    }

    /// See [`StateMachine::frees_space`].
    fn frees_space(command: &Self::Command) -> bool {
        let _ = command;
        false
    }

    /// See [`StateMachine::command_version`].
    fn command_version(command: &Self::Command) -> u32 {
        let _ = command;
        1
    }

    /// See [`StateMachine::codec`].
    fn codec() -> impl Codec {
        MessagePack
    }

    /// See [`StateMachine::migrations`].
    fn migrations() -> Vec<Migration<Checkpointed<Self>>> {
        Vec::new()
    }
}

/// Runs a [`FileStateMachine`] as a [`StateMachine`], and manages its directory. It dereferences to
/// that machine, so the functions that read the state use it directly.
pub struct Checkpointed<S> {
    state: S,
    /// The name of the subdirectory that holds `state`.
    name: String,
    directories: Directories,
    open: Box<Open<S>>,
}

type Open<S> = dyn Fn(&Path) -> Result<S, BoxError> + Send + Sync;

impl<S: FileStateMachine> Checkpointed<S> {
    /// Opens the state below `directory`, which is the one that
    /// [`Builder::start_with`](crate::Builder::start_with) passes to its function.
    ///
    /// `open` must open the files in the directory that it is given, and keep no data elsewhere. If
    /// that directory is empty, it creates a new state, which may hold a cluster's initial data.
    ///
    /// `open` is called again for each snapshot that the node installs, with another directory,
    /// while the old state is still open. The old state is then dropped, and its files are deleted.
    ///
    /// If existing files are too corrupt to open, `open` returns [`Damaged`]. They are then set
    /// aside, and the node rebuilds its state from its own snapshot or from the leader's.
    ///
    /// # Errors
    ///
    /// Any other error of `open`, or if `directory` cannot be read or written.
    pub fn open(
        directory: &Path,
        open: impl Fn(&Path) -> Result<S, BoxError> + Send + Sync + 'static,
    ) -> Result<Checkpointed<S>, BoxError> {
        let (directories, current) = Directories::open(directory).map_err(at(directory))?;

        if let Some(name) = current {
            match open(&directories.path(&name)) {
                Err(error) if error.is::<Damaged>() => {
                    tracing::error!(%error, "cannot open the state, which will be rebuilt");
                    directories.set_aside(&name).map_err(at(directory))?;
                }
                state => {
                    return Ok(Checkpointed {
                        state: state?,
                        name,
                        directories,
                        open: Box::new(open),
                    });
                }
            }
        }

        let (state, name) = directories.create_state(&open)?;
        Ok(Checkpointed { state, name, directories, open: Box::new(open) })
    }

    /// Switches to a state that [`Directories::create_state`] has returned.
    fn replace(&mut self, (state, name): (S, String)) {
        self.state = state;
        let old = std::mem::replace(&mut self.name, name);
        if let Err(error) = self.directories.remove_replaced(&old) {
            tracing::warn!(%error, "cannot delete a replaced state");
        }
    }
}

impl<S> Deref for Checkpointed<S> {
    type Target = S;

    fn deref(&self) -> &S {
        &self.state
    }
}

impl<S> fmt::Debug for Checkpointed<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let directory = self.directories.path(&self.name);
        f.debug_struct("Checkpointed").field("directory", &directory).finish_non_exhaustive()
    }
}

impl<S: FileStateMachine> StateMachine for Checkpointed<S> {
    type Command = S::Command;
    type Reply = S::Reply;

    const VERSION: u32 = S::VERSION;
    const IS_FILE_STATE: bool = true;

    fn rows(&self) -> Result<Vec<Row>, BoxError> {
        self.state.rows()
    }

    fn apply_batch(&mut self, batch: Batch<'_, Self>) -> Result<(), BoxError> {
        self.state.apply_batch(batch)
    }

    fn frees_space(command: &S::Command) -> bool {
        S::frees_space(command)
    }

    fn command_version(command: &S::Command) -> u32 {
        S::command_version(command)
    }

    fn codec() -> impl Codec {
        S::codec()
    }

    fn migrations() -> Vec<Migration<Self>> {
        S::migrations()
    }

    /// Always fails. A node takes a [checkpoint](FileStateMachine::checkpoint) instead.
    fn prepare_snapshot(&self) -> Result<SnapshotWriter, BoxError> {
        Err("a `Checkpointed` state writes no stream, so it must be the node's state machine \
             itself, not a part of another one"
            .into())
    }

    fn restore_snapshot(&mut self, snapshot: &mut dyn Read) -> Result<(), BoxError> {
        let created = self.directories.create_state(|path| {
            let mut state = (self.open)(path)?;
            state.restore_stream(snapshot)?;
            // The stream's checksum is verified at its end.
            io::copy(snapshot, &mut io::sink())?;
            Ok(state)
        })?;
        self.replace(created);
        Ok(())
    }

    fn prepare_digest(&self) -> Result<Option<SnapshotWriter>, BoxError> {
        self.state.prepare_digest().map(Some)
    }

    fn flush(&mut self) -> Result<(), BoxError> {
        self.state.flush()
    }

    fn application_type_name() -> &'static str {
        std::any::type_name::<S>()
    }

    fn as_file_state(&self) -> Option<&dyn FileState> {
        Some(self)
    }

    fn as_file_state_mut(&mut self) -> Option<&mut dyn FileState> {
        Some(self)
    }
}

/// What the library does with the files of a [`Checkpointed`] state.
#[expect(unnameable_types, reason = "only hidden methods of `StateMachine` mention it")]
pub trait FileState {
    /// The directory that holds the subdirectories of all states.
    fn root(&self) -> &Path;

    /// Takes a checkpoint.
    fn capture(&self) -> Result<CapturedFiles, BoxError>;

    /// Atomically replaces the state with the remaining files of `snapshot`.
    fn install(&mut self, snapshot: &mut dyn SnapshotSource) -> Result<(), BoxError>;
}

impl<S: FileStateMachine> FileState for Checkpointed<S> {
    fn root(&self) -> &Path {
        &self.directories.root
    }

    fn capture(&self) -> Result<CapturedFiles, BoxError> {
        let target = self.directories.path(&self.directories.new_name(PIN));
        CapturedFiles::new(target, &|target| self.state.checkpoint(target), S::is_immutable)
    }

    fn install(&mut self, snapshot: &mut dyn SnapshotSource) -> Result<(), BoxError> {
        let created = self.directories.create_state(|path| {
            snapshot_files::unpack(snapshot, path, S::is_immutable)?;
            (self.open)(path)
        })?;
        self.replace(created);
        Ok(())
    }
}

/// The directory of the current state below `root`, if there is one.
pub(super) fn current_directory(root: &Path) -> io::Result<Option<PathBuf>> {
    Ok(current(&OsFiles::at(root).list("")?).map(|name| root.join(name)))
}

/// The subdirectories of a [`Checkpointed`] state; see the [module](self).
struct Directories {
    root: PathBuf,
    files: OsFiles,
    /// No name is used twice. A state that was dropped may still have threads at work, and they
    /// must not find another state's files under their paths.
    next_number: AtomicU64,
}

impl Directories {
    /// Deletes what a crash has left behind, and returns the name of the current state.
    fn open(root: &Path) -> io::Result<(Directories, Option<String>)> {
        let files = OsFiles::new(root)?;
        // The previous process may have switched to a new state without syncing. That switch must
        // be durable before the old state is deleted.
        files.sync_dir("")?;
        let names = files.list("")?;
        let current = current(&names).cloned();

        let any_number = |name: &str| number(name, STATE).or(number(name, PIN));
        let last =
            names.iter().filter_map(|name| any_number(name.split('.').next()?)).max().unwrap_or(0);
        let directories =
            Directories { root: root.to_owned(), files, next_number: AtomicU64::new(last + 1) };

        for name in names.iter().filter(|name| Some(*name) != current.as_ref()) {
            let name = name.strip_suffix(UNFINISHED).unwrap_or(name);
            if any_number(name).is_some() {
                directories.remove(name)?;
            }
        }
        Ok((directories, current))
    }

    /// Lets `create` open a state in a new directory, and durably makes that the current one.
    fn create_state<S: FileStateMachine>(
        &self,
        create: impl FnOnce(&Path) -> Result<S, BoxError>,
    ) -> Result<(S, String), BoxError> {
        let name = self.new_name(STATE);
        let path = self.path(&name);
        self.begin(&name).map_err(at(&path))?;

        let created = create(&path).and_then(|mut state| state.flush().map(|()| state));
        if created.is_err() {
            // On failure, the directory is removed at the next start.
            let _ = self.remove(&name);
        }
        let state = created?;

        self.files.sync_dir(&name).and_then(|()| self.unmark(&name)).map_err(at(&path))?;
        Ok((state, name))
    }

    /// Creates a directory that is marked as unfinished.
    fn begin(&self, name: &str) -> io::Result<()> {
        self.files.create(&mark(name))?;
        self.files.sync_dir("")?;
        self.files.create_dir(name)
    }

    /// Deletes a directory if it exists, and then its mark.
    fn remove(&self, name: &str) -> io::Result<()> {
        unless_missing(self.files.remove_all(name))?;
        self.unmark(name)
    }

    fn unmark(&self, name: &str) -> io::Result<()> {
        // Sync first, or a power failure could leave a half-deleted directory without its mark.
        self.files.sync_dir("")?;
        unless_missing(self.files.remove(&mark(name)))?;
        self.files.sync_dir("")
    }

    /// Keeps a damaged state until a snapshot has replaced it, since it may be the last copy.
    fn set_aside(&self, name: &str) -> io::Result<()> {
        self.files.rename(name, &format!("{name}{DAMAGED}"))?;
        self.files.sync_dir("")
    }

    /// Deletes the previous state, and those that were set aside.
    fn remove_replaced(&self, previous: &str) -> io::Result<()> {
        self.remove(previous)?;
        for name in self.files.list("")? {
            if name.strip_suffix(DAMAGED).and_then(|name| number(name, STATE)).is_some() {
                self.files.remove_all(&name)?;
            }
        }
        Ok(())
    }

    fn new_name(&self, prefix: &str) -> String {
        format!("{prefix}{:016x}", self.next_number.fetch_add(1, Ordering::Relaxed))
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root.join(name)
    }
}

/// Which of the names in a directory is the current state.
fn current(names: &[String]) -> Option<&String> {
    let is_state = |name: &&String| number(name, STATE).is_some() && !names.contains(&mark(name));
    names.iter().filter(is_state).max()
}

fn number(name: &str, prefix: &str) -> Option<u64> {
    let digits = name.strip_prefix(prefix).filter(|digits| digits.len() == 16)?;
    u64::from_str_radix(digits, 16).ok()
}

fn mark(name: &str) -> String {
    format!("{name}{UNFINISHED}")
}

fn unless_missing(result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

/// Adds a path to an error's message.
pub(super) fn at(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}
