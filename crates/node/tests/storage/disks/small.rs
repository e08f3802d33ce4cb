//! Small file systems for tests of full disks.
//!
//! Each is a tmpfs, mounted over the data directory of a node in a separate mount namespace. A
//! helper process keeps the namespace open, so that the files survive a restart of the node.
//! `nsenter` starts the node in the namespace, by `exec`, so it keeps the process id. The test
//! reads the files through `/proc/<helper>/root`.

use std::fs::{self, File, OpenOptions};
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};

use balsa_raft_storage::files::DiskSpace;
use balsa_testkit::process::{Cluster, Process, Spec, namespaces};
use balsa_testkit::wait::until_blocking;

/// The size of the disk in bytes.
const DISK_BYTES: u64 = 128 << 20;

/// The chunk size for writing the filler, a file that only takes up space.
const CHUNK_BYTES: usize = 256 << 10;

/// A small file system with the data directory of one node.
pub(super) struct SmallDisk {
    helper: Process,
    /// The data directory's path from outside the namespace.
    directory: PathBuf,
}

impl SmallDisk {
    /// Mounts a small disk for a node that has not been started yet.
    ///
    /// # Panics
    ///
    /// If this process is not allowed to mount file systems.
    pub(super) fn new(cluster: &mut Cluster, node: usize) -> SmallDisk {
        SmallDisk::with_size(cluster, node, DISK_BYTES)
    }

    /// Like [`new`](SmallDisk::new), with a custom size.
    pub(super) fn with_size(cluster: &mut Cluster, node: usize, bytes: u64) -> SmallDisk {
        let directory = cluster.directory().join(format!("n{}", node + 1));
        fs::create_dir_all(&directory).expect("create directory");
        let mount = format!(
            "mount -t tmpfs -o size={bytes},mode=700 tmpfs '{}' && echo mounted && exec sleep infinity",
            directory.display()
        );
        let mut helper = Process::new(Spec {
            name: format!("the helper of the disk of n{}", node + 1),
            program: "unshare".into(),
            args: namespaces::unshare_mounts(&mount),
            env: Vec::new(),
            log: cluster.directory().join(format!("disk{}.log", node + 1)),
        });
        helper.start().expect("start unshare, which is part of util-linux");
        until_blocking("the mount", || {
            helper.check().expect("mount a tmpfs");
            helper.log_end().contains("mounted")
        });
        let pid = helper.pid().expect("helper is running");
        let spec = cluster.process(node).spec_mut();
        let mut args = namespaces::enter_mounts_of(pid);
        args.push(spec.program.as_os_str().to_owned());
        args.append(&mut spec.args);
        spec.args = args;
        spec.program = "nsenter".into();
        let root = Path::new("/proc").join(pid.to_string()).join("root");
        let directory = root.join(directory.strip_prefix("/").expect("path is absolute"));
        SmallDisk { helper, directory }
    }

    /// The free space in bytes.
    pub(super) fn free(&self) -> u64 {
        DiskSpace::at(&self.directory).expect("read free space").free_bytes
    }

    /// Writes the file `filler` until only `free` bytes are left.
    pub(super) fn fill_leaving(&self, free: u64) {
        let mut file = self.open_filler();
        let chunk = vec![1; CHUNK_BYTES];
        while let Some(length) = self.free().checked_sub(free).filter(|length| *length > 0) {
            let length =
                usize::try_from(length).map_or(CHUNK_BYTES, |length| length.min(CHUNK_BYTES));
            match file.write(&chunk[..length]) {
                Ok(_) => {}
                Err(error) if error.kind() == ErrorKind::StorageFull => return,
                Err(error) => panic!("the disk cannot be filled: {error}"),
            }
        }
    }

    /// Removes the file `filler`.
    pub(super) fn remove_filler(&self) {
        fs::remove_file(self.path("filler")).expect("remove filler");
    }

    /// Whether a file exists.
    pub(super) fn has(&self, name: &str) -> bool {
        self.path(name).exists()
    }

    fn open_filler(&self) -> File {
        let options = OpenOptions::new().append(true).create(true).open(self.path("filler"));
        options.expect("create file")
    }

    /// The path of a file in the data directory, from outside the namespace.
    pub(super) fn path(&self, name: &str) -> PathBuf {
        assert!(self.helper.is_started(), "the disk is gone");
        self.directory.join(name)
    }
}
