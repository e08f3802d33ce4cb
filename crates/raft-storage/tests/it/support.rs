//! Temporary directories and child processes.
//!
//! Between fork and exec, a child process holds the file locks of every store that is open in its
//! parent. A test on another thread that reopens its store in that window would find it locked. So
//! tests that open stores on real files use [`temp_dir`], and tests that spawn children use
//! `Spawner`, which excludes all other users of this module.

use std::path::Path;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};

/// The number of live [`TempDir`]s. An `RwLock` could deadlock, because a test may hold several.
static LIVE_DIRS: Mutex<usize> = Mutex::new(0);
static DIR_DROPPED: Condvar = Condvar::new();

/// A temporary directory. No test spawns a child process while it exists.
pub(crate) struct TempDir(tempfile::TempDir);

pub(crate) fn temp_dir() -> TempDir {
    let directory = tempfile::tempdir().expect("create temp dir");
    *live_dirs() += 1;
    TempDir(directory)
}

impl TempDir {
    pub(crate) fn path(&self) -> &Path {
        self.0.path()
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        *live_dirs() -= 1;
        DIR_DROPPED.notify_all();
    }
}

/// The right to spawn child processes. Its holder must not call [`temp_dir`], which would block.
#[cfg(feature = "rocksdb")]
pub(crate) struct Spawner {
    _exclusive: MutexGuard<'static, usize>,
}

#[cfg(feature = "rocksdb")]
impl Spawner {
    /// Waits until no other test has a [`TempDir`] or a `Spawner`.
    pub(crate) fn acquire() -> Spawner {
        let idle = DIR_DROPPED.wait_while(live_dirs(), |count| *count > 0);
        Spawner { _exclusive: idle.unwrap_or_else(PoisonError::into_inner) }
    }

    /// A command that runs one test of this binary with stdout piped. `module` is the test's
    /// `module_path!()`.
    pub(crate) fn rerun(&self, module: &str, test: &str) -> std::process::Command {
        let (_crate_name, module) = module.split_once("::").expect("the test is in a module");
        let binary = std::env::current_exe().expect("find the test binary");
        let mut command = std::process::Command::new(binary);
        command.args([&format!("{module}::{test}"), "--exact", "--nocapture"]);
        command.stdout(std::process::Stdio::piped());
        command
    }
}

fn live_dirs() -> MutexGuard<'static, usize> {
    LIVE_DIRS.lock().unwrap_or_else(PoisonError::into_inner)
}
