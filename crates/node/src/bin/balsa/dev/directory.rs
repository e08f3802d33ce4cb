//! The directory of a cluster, and the changes that a [`Plan`] makes to it.
//!
//! ```text
//!   balsa-dev/
//!     lock        locked while a cluster runs here; has the id of its process
//!     n1/ n2/ …   the data directories of the nodes; r1/ … for read replicas
//!     n1.log …    their logs
//!     n1.pid …    the process ids of those that are running
//!     old/        data directories that were set aside, as n1.1, n1.2 and so on
//!     .restoring  the cluster's data, while it is being restored into new directories
//! ```
//!
//! No node starts while `.restoring` exists. So if a restore is interrupted, that file still has
//! all the data. The next start repeats the restore, regardless of its flags.

use std::collections::BTreeMap;
use std::fs::{self, File, TryLockError};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::io::Write as _;
use std::path::{Path, PathBuf};

use balsa_node::backup::{self, ExportError, RestoreSource};
use balsa_node::cluster::{Epoch, InitialMember};
use balsa_node::replica::directory::{DataDir, member_dir};
use balsa_node::replica::membership::members;
use balsa_node::replica::offline::{ReplayError, StoppedMember};
use balsa_raft_storage::StorageError;

use super::plan::{self, Contents, Directories, Member, Obstacle, Plan};
use super::{DevError, TOKEN, print_line, start_command, system};
use crate::flags::{DevConfig, FLAGS, node_builder};

const LOCK_FILE: &str = "lock";
const SET_ASIDE: &str = "old";
const BACKUP_FILE: &str = ".restoring";

/// The directory of a cluster, locked by this process.
pub(super) struct ClusterDirectory<'a> {
    settings: &'a DevConfig,
    /// The lock file. The directory stays locked while this file is open. Child processes do not
    /// inherit the lock.
    _lock: File,
}

impl<'a> ClusterDirectory<'a> {
    /// Locks the directory, creating it if necessary.
    pub(super) fn lock(settings: &'a DevConfig) -> Result<Self, DevError> {
        let directory = &settings.data_dir;
        let made = fs::create_dir_all(directory);
        made.map_err(system(format!("cannot create the directory {}", directory.display())))?;

        let path = directory.join(LOCK_FILE);
        let failed = || system(format!("cannot lock {}", path.display()));
        let opened = File::options().create(true).truncate(false).write(true).open(&path);
        let mut file = opened.map_err(failed())?;
        match file.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                let process = fs::read_to_string(&path).unwrap_or_default().trim().to_owned();
                return Err(DevError::Busy { directory: directory.clone(), process });
            }
            Err(TryLockError::Error(error)) => return Err(failed()(error)),
        }

        file.set_len(0).map_err(failed())?;
        writeln!(file, "{}", std::process::id()).map_err(failed())?;
        Ok(ClusterDirectory { settings, _lock: file })
    }

    /// Whether any node has run in this directory before.
    pub(super) fn is_used(&self) -> bool {
        self.names().next().is_some()
    }

    /// Fails if a node is running in one of the data directories.
    pub(super) fn check_is_stopped(&self) -> Result<(), DevError> {
        let Some(name) = self.names().find(|name| DataDir::from(self.path(name)).is_in_use())
        else {
            return Ok(());
        };
        Err(DevError::StillRunning(
            match fs::read_to_string(self.path(&name).with_extension("pid")) {
                Ok(process) => format!("{name} (process {})", process.trim()),
                Err(_) => name,
            },
        ))
    }

    /// Brings the data directories into a state in which every node can start, and prints the
    /// changes.
    pub(super) fn prepare(&self) -> Result<(), DevError> {
        if self.path(BACKUP_FILE).exists() {
            print_line(
                "The last start was interrupted while it restored the data. Repeating the \
                 restore.",
            );
            return self.restore();
        }

        let mut directories = Directories::new();
        for name in self.names() {
            directories.insert(name.clone(), self.read(&name)?);
        }
        self.follow_plan(directories)
    }

    fn follow_plan(&self, mut directories: Directories) -> Result<(), DevError> {
        for (name, contents) in &directories {
            if let Contents::Unreadable(error) = contents {
                print_line(&format!("Cannot read the data of {name}: {error}"));
            }
        }

        let plan = plan::decide(self.settings, &directories);
        if plan.is_err() {
            plan::describe_unusable(&directories).iter().for_each(|line| print_line(line));
        }
        match plan.map_err(|why| self.explain(why))? {
            Plan::Bootstrap => {
                print_line(&format!(
                    "Creating an empty cluster in {}.",
                    self.settings.data_dir.display()
                ));
                self.set_all_aside()
            }
            Plan::Continue { unusable, external } => {
                for (name, why) in unusable {
                    let path = self.set_aside(&name)?;
                    print_line(&format!(
                        "{name} {why}. Its old data is now in {}.",
                        path.display()
                    ));
                }
                self.announce_members(&external);
                Ok(())
            }
            Plan::Restore { source } => {
                print_line(&format!(
                    "Restoring the data of {source} into a new cluster. The member ids change."
                ));
                match self.export(&source) {
                    Ok(()) => self.restore(),
                    // The plan could not see this damage, because only the export reads the whole
                    // snapshot. Plan again without this node.
                    Err(ExportError::Replay(ReplayError::Storage(error))) if error.is_damage() => {
                        directories.insert(source, Contents::Unreadable(error.without_advice()));
                        self.follow_plan(directories)
                    }
                    Err(error) => {
                        Err(DevError::Export { path: self.path(&source), error: error.to_string() })
                    }
                }
            }
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.settings.data_dir.join(name)
    }

    /// The names of all nodes that have a data directory, including nodes that the current flags do
    /// not ask for.
    fn names(&self) -> impl Iterator<Item = String> {
        DevConfig::all_names().filter(|name| member_dir(&self.path(name)).exists())
    }

    fn read(&self, name: &str) -> Result<Contents, DevError> {
        match read_contents(&self.path(name)) {
            Ok(Some(contents)) => Ok(contents),
            Ok(None) => Err(DevError::Foreign(self.path(name))),
            Err(error) => Ok(Contents::Unreadable(error.without_advice())),
        }
    }

    fn explain(&self, obstacle: Obstacle) -> DevError {
        let directory = self.settings.data_dir.clone();
        match obstacle {
            Obstacle::NoQuorum { intact, voters, newest } => DevError::NoQuorum {
                intact: if intact.is_empty() { "none".to_owned() } else { intact.join(", ") },
                voters,
                newest,
                command: start_command(&self.settings.forced()),
                directory,
            },
            Obstacle::TwoClusters(one, other) => {
                DevError::TwoClusters(self.path(&one), self.path(&other))
            }
            Obstacle::TwoHistories(one, other) => {
                DevError::TwoHistories(self.path(&one), self.path(&other))
            }
            Obstacle::Unreadable { name, error } => {
                DevError::Unreadable { path: self.path(&name), error }
            }
        }
    }

    fn announce_members(&self, external: &[String]) {
        for name in (0..self.settings.members()).map(|node| self.settings.name(node)) {
            if !member_dir(&self.path(&name)).exists() {
                print_line(&format!(
                    "{name} joins as a new member and copies the data. That may take ten seconds."
                ));
            }
        }
        if !external.is_empty() {
            print_line(&format!(
                "These voters count for the quorum too, but this command does not run them: {}. \
                 Start them yourself. To remove them instead, and lose any writes that only they \
                 have, run:\n\n  {}\n",
                external.join(", "),
                start_command(&self.settings.forced())
            ));
        }
    }

    fn export(&self, name: &str) -> Result<(), ExportError> {
        // Remove what an interrupted export has left. If that fails, the export below reports it.
        let _ = fs::remove_dir_all(self.path(&format!("{BACKUP_FILE}.part")));

        let member = StoppedMember::open(self.path(name))?;
        backup::export(member, &self.path(BACKUP_FILE), None, &mut |_| {}).map(drop)
    }

    /// Sets all data directories aside, and restores the backup into new ones.
    fn restore(&self) -> Result<(), DevError> {
        self.set_all_aside()?;

        let backup = self.path(BACKUP_FILE);
        let settings = self.settings;
        let voters: Vec<_> = (0..settings.nodes)
            .map(|node| InitialMember::new(settings.name(node), [settings.peer_url(node)]))
            .collect();
        for InitialMember { name, .. } in &voters {
            let node = node_builder().name(name).data_dir(self.path(name)).cluster(|cluster| {
                cluster.token = TOKEN.to_owned();
                cluster.initial_members = voters.clone();
            });
            let restored = node.restore(&RestoreSource::File(backup.clone()), 0, &mut |_| {});
            restored.map_err(|error| DevError::Restore {
                backup: backup.clone(),
                error: error.explain(&FLAGS),
            })?;
        }

        // Sync the removal. If a power loss brought the file back, the next start would restore it
        // again and lose all later writes.
        let removed =
            fs::remove_file(&backup).and_then(|()| File::open(&settings.data_dir)?.sync_all());
        removed.map_err(system(format!("cannot remove {}", backup.display())))
    }

    fn set_all_aside(&self) -> Result<(), DevError> {
        if self.is_used() {
            self.names().try_for_each(|name| self.set_aside(&name).map(drop))?;
            let old = self.path(SET_ASIDE);
            print_line(&format!("The earlier data directories are now in {}.", old.display()));
        }
        Ok(())
    }

    /// Moves a node's data directory out of the way, and returns its new path.
    fn set_aside(&self, name: &str) -> Result<PathBuf, DevError> {
        let old = self.path(SET_ASIDE);
        let mut paths = (1..u32::MAX).map(|number| old.join(format!("{name}.{number}")));
        let path = paths.find(|path| !path.exists()).expect("some number is unused");

        let moved = fs::create_dir_all(&old).and_then(|()| fs::rename(self.path(name), &path));
        moved.map_err(system(format!("cannot move {name} to {}", path.display())))?;
        Ok(path)
    }
}

/// Reads a node's data directory; `None` if it belongs to a cluster that this command did not create.
fn read_contents(path: &Path) -> Result<Option<Contents>, StorageError> {
    if DataDir::from(path).identify()?.is_none() {
        let has_run = member_dir(path).join("snapshots").exists();
        let missing = Contents::Unreadable("its log is missing".to_owned());
        return Ok(Some(if has_run { missing } else { Contents::NoLog }));
    }

    let member = StoppedMember::open(path)?;
    let record = member.cluster()?;
    if record.as_ref().is_some_and(|record| record.token != TOKEN) {
        return Ok(None);
    }

    let hasher = BuildHasherDefault::<DefaultHasher>::new();
    let mut entries = BTreeMap::new();
    member.read_entries(|entry| {
        entries.insert(entry.index, (entry.term, hasher.hash_one(entry)));
    })?;
    Ok(Some(Contents::Member(Box::new(Member {
        id: member.id().node,
        cluster: member.id().cluster,
        epoch: record.map_or(Epoch::FIRST, |record| record.epoch),
        last: member.last(),
        committed: member.committed(),
        entries,
        membership: member.membership().clone(),
        members: members(member.membership()),
        dismissal: member.dismissal()?,
    }))))
}
