//! The disk that the data directory is on: how much space is free, and the ballast, a file that
//! reserves space for the node's own writes.
//!
//! The storage engine frees the space of deleted data by compacting its files: it writes new files
//! without that data, then deletes the old ones. So such a storage compaction needs space before it
//! frees any.

use std::fmt::Display;
use std::io::{self, ErrorKind};
use std::sync::{Arc, Mutex, PoisonError};

use kv_statemachine::limits::MAX_TOUCHED_BYTES;
use raft_replica::Settings;
use raft_replica::directory::{DataDir, DiskReserve, DiskSpaceSource};
use raft_replica::environment::Executor;
use raft_storage::StateStore;
use raft_storage::files::DiskSpace;

/// The disk of the data directory.
pub struct Disk {
    reserve: DiskReserve,
    source: Arc<dyn DiskSpaceSource>,
    ballast: Ballast,
    /// The last failure that was logged, so that each is logged once.
    last_failure: Option<String>,
}

/// The result of one check.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SpaceReport {
    /// The file system that is nearest to its limits; `None` if unknown.
    pub disk_space: Option<DiskSpace>,
    /// The reserve on that file system, in bytes.
    pub reserve: u64,
    /// The temporary space that storage compactions and one deletion may need there, in bytes.
    pub temporary: u64,
    /// How many bytes storage compactions and deletions may use on the state's file system; `None`
    /// if unlimited.
    pub free_for_state: Option<u64>,
    /// How many of these bytes storage compactions may need.
    pub compacting: u64,
}

/// Deleted data is written again as history (old versions, which a history compaction removes
/// later), and once more by a storage compaction.
const WRITES_PER_DELETED_BYTE: u64 = 2;

impl SpaceReport {
    /// How many bytes may be deleted; `None` if any deletion fits. This leaves room for storage
    /// compactions, without which deleted data would never be freed.
    pub fn free_for_deletions(&self) -> Option<u64> {
        let bytes =
            self.free_for_compactions().saturating_sub(self.compacting) / WRITES_PER_DELETED_BYTE;
        Some(bytes).filter(|bytes| *bytes < MAX_TOUCHED_BYTES)
    }

    /// How many bytes storage compactions may use.
    pub fn free_for_compactions(&self) -> u64 {
        self.free_for_state.unwrap_or(u64::MAX)
    }

    /// Whether so little is free that the disk must be checked more often. The bound is twice the
    /// free space that clears the alarm.
    pub fn is_nearly_short(&self) -> bool {
        let bound = 4 * self.reserve + 2 * self.temporary;
        self.disk_space.is_some_and(|disk_space| disk_space.free_bytes < bound)
    }
}

impl Disk {
    /// The disk that the data directory is on, measured by `source` if there is one. If the disk is
    /// nearly full, this frees space on it. Call it before the log is opened, which may need that
    /// space. `None` if the data directory is in memory.
    pub fn prepare(settings: &Settings, source: Option<Arc<dyn DiskSpaceSource>>) -> Option<Disk> {
        let (data_dir, reserve) = (&settings.data_dir, settings.disk_reserve);
        let measured = data_dir.disk_space(reserve);
        let source = match source {
            Some(source) => source,
            None if measured.is_unlimited() => return None,
            None => Arc::new(measured),
        };
        let mut disk = Disk::new(reserve, source, Ballast::new(data_dir.clone()));
        disk.free_space_for_opening();
        Some(disk)
    }

    fn new(reserve: DiskReserve, source: Arc<dyn DiskSpaceSource>, ballast: Ballast) -> Disk {
        Disk { reserve, source, ballast, last_failure: None }
    }

    /// Measures the free space, limits storage compactions to it, and deletes or creates the
    /// ballast. `deletable` is how many bytes clients could delete.
    pub(crate) fn check(&mut self, state: &dyn StateStore, deletable: u64) -> SpaceReport {
        let spaces =
            self.source.disk_space().and_then(|least| Ok((least, self.source.state_disk_space()?)));
        // `least` is the file system whose free space is the smallest fraction of its reserve.
        let (least, of_state) = match spaces {
            Ok(spaces) => spaces,
            Err(error) => {
                self.log_failure("the free disk space is unknown", &error);
                allow_all_compactions(state);
                return SpaceReport {
                    reserve: self.reserve.bytes(u64::MAX),
                    ..SpaceReport::default()
                };
            }
        };
        let reserve = self.reserve.bytes(of_state.total_bytes);
        let mut space =
            SpaceReport { disk_space: Some(of_state), reserve, ..SpaceReport::default() };
        if reserve > 0 {
            // Half of the reserve is left to the log.
            space.free_for_state = Some(of_state.free_bytes.saturating_sub(reserve / 2));
        }
        let compacting = state.keep_compactions_within(space.free_for_compactions());
        if reserve > 0 {
            space.compacting = *compacting.as_ref().unwrap_or(&0);
            space.temporary =
                space.compacting + WRITES_PER_DELETED_BYTE * deletable.min(MAX_TOUCHED_BYTES);
        }
        // Report the file system that is nearer to its limit.
        let free_bytes = of_state.free_bytes.saturating_sub(space.temporary);
        if self.reserve.is_nearer_to_limit(least, DiskSpace { free_bytes, ..of_state }) {
            let reserve = self.reserve.bytes(least.total_bytes);
            space = SpaceReport { disk_space: Some(least), reserve, temporary: 0, ..space };
        }
        match (compacting, self.keep_ballast(&space, least)) {
            (Ok(_), Ok(())) => self.last_failure = None,
            (Err(error), _) => {
                self.log_failure("cannot limit compactions to the free space", &error)
            }
            (_, Err(error)) => self.log_failure("cannot maintain the ballast", &error),
        }
        space
    }

    /// The size of the disk, in bytes; `None` if unknown.
    pub(crate) fn total_bytes(&self) -> Option<u64> {
        self.source.disk_space().ok().map(|disk_space| disk_space.total_bytes)
    }

    /// Deletes the ballast if the disk is nearly full. Call this before opening the log and the
    /// state, which may need the space. Never creates a ballast, since the directory may turn out
    /// to belong to another node.
    fn free_space_for_opening(&mut self) {
        let Ok(disk_space) = self.source.disk_space() else { return };
        if self.is_nearly_full(disk_space)
            && let Err(error) = self.ballast.delete()
        {
            self.log_failure("cannot delete the ballast", &error);
        }
    }

    /// Returns a checker, which runs each check on a blocking thread, since a disk may block.
    /// `deletable` returns how many bytes clients could delete.
    pub(crate) fn into_checker(
        self,
        state: Arc<dyn StateStore>,
        deletable: impl Fn() -> u64 + Send + Sync + 'static,
        runtime: &Executor,
    ) -> DiskChecker {
        let disk = Mutex::new(self);
        let check =
            move || disk.lock().unwrap_or_else(PoisonError::into_inner).check(&*state, deletable());
        DiskChecker { check: Arc::new(check), runtime: runtime.clone() }
    }

    /// Deletes the ballast if the disk is nearly full, or creates it if there is enough space.
    /// `least` is the file system whose free space is the smallest fraction of its reserve.
    fn keep_ballast(&self, space: &SpaceReport, least: DiskSpace) -> io::Result<()> {
        let (held, wanted) = (self.ballast.bytes()?, space.reserve / 2);
        let free_bytes = space.disk_space.map_or(0, |disk_space| disk_space.free_bytes) + held;
        if held > 0 && (self.is_nearly_full(least) || wanted == 0) {
            self.ballast.delete()?;
            tracing::warn!(bytes = held, free_bytes = least.free_bytes, "ballast deleted");
        } else if held != wanted && free_bytes >= 2 * space.reserve + space.temporary + wanted {
            self.ballast.create(wanted)?;
            tracing::debug!(bytes = wanted, "ballast created");
        }
        Ok(())
    }

    /// Whether so little is left that the node's own writes may fail.
    fn is_nearly_full(&self, disk_space: DiskSpace) -> bool {
        disk_space.free_bytes < self.reserve.bytes(disk_space.total_bytes) / 4
    }

    fn log_failure(&mut self, what: &'static str, error: &dyn Display) {
        let last_failure = Some(error.to_string());
        if self.last_failure != last_failure {
            tracing::warn!(what, %error, "disk space check failed");
            self.last_failure = last_failure;
        }
    }
}

/// Removes the limit on storage compactions, for a state whose disk is unknown. A failure is
/// retried at the next check.
pub fn allow_all_compactions(state: &dyn StateStore) {
    let _ = state.keep_compactions_within(u64::MAX);
}

/// Checks the disk on request.
pub struct DiskChecker {
    check: Arc<dyn Fn() -> SpaceReport + Send + Sync>,
    runtime: Executor,
}

impl DiskChecker {
    /// Checks the disk; `None` if the node's runtime has ended.
    pub async fn check(&self) -> Option<SpaceReport> {
        let check = Arc::clone(&self.check);
        self.runtime.spawn_blocking(move || check()).await.ok()
    }
}

const BALLAST: &str = "member/ballast";

/// A file in the data directory that only reserves disk space. It is safe to delete at any time,
/// even by hand.
struct Ballast {
    data_dir: DataDir,
}

impl Ballast {
    /// The ballast in this directory, which may not exist yet.
    fn new(data_dir: impl Into<DataDir>) -> Ballast {
        Ballast { data_dir: data_dir.into() }
    }

    /// Its size in bytes; 0 if it does not exist.
    ///
    /// # Errors
    ///
    /// If the disk reports an error.
    fn bytes(&self) -> io::Result<u64> {
        match self.data_dir.files().open(BALLAST) {
            Ok(file) => file.length(),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(0),
            Err(error) => Err(error),
        }
    }

    /// Creates it with this size, in place of one with another size.
    ///
    /// # Errors
    ///
    /// If there is not enough space. Then there is no ballast.
    fn create(&self, bytes: u64) -> io::Result<()> {
        self.delete()?;
        self.data_dir.member_files().map_err(io::Error::other)?;
        let file = self.data_dir.files().create(BALLAST)?;
        file.preallocate(bytes).inspect_err(|_| {
            // The first error is returned. The next check finds what is left of the file.
            let _ = self.delete();
        })
    }

    /// Deletes it, which frees its space immediately.
    ///
    /// # Errors
    ///
    /// If the disk reports an error.
    fn delete(&self) -> io::Result<()> {
        match self.data_dir.files().remove_all(BALLAST) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use raft_storage::memory::{MemoryDisk, MemoryState};

    use super::*;

    #[test]
    fn a_reserve_fits_its_file_system() {
        let mib = 1024 * 1024;
        assert_eq!(DiskReserve::Auto.bytes(200 * mib), 10 * mib);
        assert_eq!(DiskReserve::Auto.bytes(1 << 40), 256 * mib);
        assert_eq!(DiskReserve::Bytes(7).bytes(1 << 40), 7);
    }

    #[test]
    fn file_systems_are_compared_by_their_own_reserves() {
        let mib = 1 << 20;
        let small = DiskSpace { free_bytes: 120 * mib, total_bytes: 2048 * mib };
        let large = DiskSpace { free_bytes: 200 * mib, total_bytes: 1 << 40 };
        assert!(
            DiskReserve::Auto.is_nearer_to_limit(large, small),
            "the small one has its whole reserve"
        );
        assert!(!DiskReserve::Auto.is_nearer_to_limit(small, large));
        assert!(DiskReserve::Bytes(mib).is_nearer_to_limit(small, large));
    }

    fn state() -> Arc<dyn StateStore> {
        Arc::new(MemoryState::open(&MemoryDisk::new(), &["one"]).unwrap())
    }

    struct FakeSource(Mutex<io::Result<u64>>);

    impl FakeSource {
        fn set(&self, source: io::Result<u64>) {
            *self.0.lock().unwrap() = source;
        }
    }

    impl DiskSpaceSource for FakeSource {
        fn disk_space(&self) -> io::Result<DiskSpace> {
            let source = self.0.lock().unwrap();
            let free_bytes = *source.as_ref().map_err(|error| error.kind())?;
            Ok(DiskSpace { free_bytes, total_bytes: 1 << 40 })
        }
    }

    #[test]
    fn space_is_reserved_for_deletions() {
        let temp = tempfile::tempdir().unwrap();
        let check = |reserve, free, deletable| {
            let (source, ballast) = (FakeSource(Mutex::new(Ok(free))), Ballast::new(temp.path()));
            Disk::new(DiskReserve::Bytes(reserve), Arc::new(source), ballast)
                .check(&*state(), deletable)
        };
        assert_eq!(check(64, 1000, 10).temporary, 20);
        assert_eq!(
            check(64, 1000, u64::MAX).temporary,
            2 * MAX_TOUCHED_BYTES,
            "no more is deleted at once"
        );
        assert_eq!(check(0, 1000, 10).temporary, 0, "without a reserve nothing is checked");
        assert_eq!(check(64, 1032, 10).free_for_deletions(), Some(500));
        assert_eq!(check(64, 1 << 30, 10).free_for_deletions(), None, "any deletion fits");
        assert_eq!(check(0, 1000, 10).free_for_deletions(), None);
    }

    #[test]
    fn many_deletions_leave_space_for_compactions() {
        let mut space =
            SpaceReport { free_for_state: Some(1000), compacting: 300, ..SpaceReport::default() };
        while let Some(bytes @ 1..) = space.free_for_deletions() {
            // The deleted data is written as history, which compactions must rewrite.
            space.free_for_state = space.free_for_state.map(|free| free - bytes);
            space.compacting += bytes;
        }
        assert_eq!((space.free_for_compactions(), space.compacting), (650, 650));
    }

    /// The state has its own file system. Holds the free bytes there, and those of the other
    /// directories.
    struct SeparateStateDisk {
        others: u64,
        state: u64,
    }

    impl DiskSpaceSource for SeparateStateDisk {
        fn disk_space(&self) -> io::Result<DiskSpace> {
            Ok(DiskSpace { free_bytes: self.others.min(self.state), total_bytes: 1 << 40 })
        }

        fn state_disk_space(&self) -> io::Result<DiskSpace> {
            Ok(DiskSpace { free_bytes: self.state, total_bytes: 1 << 40 })
        }
    }

    #[test]
    fn compactions_and_deletions_need_space_only_on_the_disk_of_the_state() {
        let temp = tempfile::tempdir().unwrap();
        let check = |others, state_bytes| {
            let (reserve, ballast) = (DiskReserve::Bytes(64), Ballast::new(temp.path()));
            let source = Arc::new(SeparateStateDisk { others, state: state_bytes });
            let space = Disk::new(reserve, source, ballast).check(&*state(), 100);
            (space.disk_space.unwrap().free_bytes, space.temporary, space.free_for_compactions())
        };
        assert_eq!(check(150, 1032), (150, 0, 1000));
        assert_eq!(
            check(150, 332),
            (332, 200, 300),
            "332 - 200 bytes are less than the 150 bytes of the other directories"
        );
    }

    #[tokio::test]
    async fn the_ballast_is_deleted_when_space_is_short_and_created_again() {
        let temp = tempfile::tempdir().unwrap();
        let ballast = || Ballast::new(temp.path());
        let source = Arc::new(FakeSource(Mutex::new(Ok(1 << 30))));
        let reserve = DiskReserve::Bytes(64 << 10);
        let disk = Disk::new(reserve, Arc::clone(&source) as _, ballast());
        let disk = disk.into_checker(state(), || 0, &tokio::runtime::Handle::current().into());
        // With a reserve of 64 KiB, the ballast has 32 KiB. It is created when 160 KiB are free,
        // and deleted when less than 16 KiB are free.
        for (free, held) in [
            ((160 << 10) - 1, 0),
            (160 << 10, 32 << 10),
            (16 << 10, 32 << 10),
            ((16 << 10) - 1, 0),
            (128 << 10, 0),
            (160 << 10, 32 << 10),
        ] {
            source.set(Ok(free));
            let space = disk.check().await.unwrap();
            assert_eq!((space.disk_space.unwrap().free_bytes, space.reserve), (free, 64 << 10));
            assert_eq!(ballast().bytes().unwrap(), held, "{free} bytes free");
        }
        for (free, held) in [(16 << 10, 32 << 10), (0, 0), (160 << 10, 0)] {
            source.set(Ok(free));
            Disk::new(reserve, Arc::clone(&source) as _, ballast()).free_space_for_opening();
            assert_eq!(ballast().bytes().unwrap(), held, "opened with {free} bytes free");
        }
        disk.check().await.unwrap();
        source.set(Err(io::ErrorKind::PermissionDenied.into()));
        let unknown = SpaceReport { reserve: 64 << 10, ..SpaceReport::default() };
        assert_eq!(disk.check().await.unwrap(), unknown);
        assert_eq!(ballast().bytes().unwrap(), 32 << 10, "it stays if the free space is unknown");

        let unwatched = DiskReserve::Bytes(0);
        source.set(Ok(0));
        Disk::new(unwatched, Arc::clone(&source) as _, ballast()).check(&*state(), 0);
        assert_eq!(ballast().bytes().unwrap(), 0, "without a reserve there is no ballast");
    }

    #[test]
    fn the_ballast_is_created_and_deleted() {
        let temp = tempfile::tempdir().unwrap();
        let ballast = Ballast::new(temp.path());
        assert_eq!(ballast.bytes().unwrap(), 0);
        ballast.delete().unwrap();
        ballast.create(4096).unwrap();
        assert_eq!(ballast.bytes().unwrap(), 4096);
        ballast.create(8192).unwrap();
        assert_eq!(ballast.bytes().unwrap(), 8192);
        ballast.delete().unwrap();
        assert_eq!(ballast.bytes().unwrap(), 0);
    }
}
