//! The memory budget of a node (docs/adr/0018-memory.md).
//!
//! One number, the [`MemoryLimit`], sizes a [`Pool`] for each stage that a request passes. Every
//! client has an account with each pool, for each of its connections.
//!
//! ```text
//!   calls ─▶ requests ─▶ proposals                   a write, whose response is then a read
//!   calls ─▶ requests ─▶ responses ─▶ read threads   a read
//! ```
//!
//! A request acquires permits from left to right. It never waits for a pool on the left while
//! holding a permit from the right, so the pools cannot deadlock. The apply thread, the Raft worker
//! and the watch hub never wait for any pool.
//!
//! The pools for calls, requests and responses each have only a little memory of their own. When
//! they need more, they borrow from an amount that all three share.

use std::fs;
use std::path::Path;

use balsa_memory_budget::{Borrower, Limits, Pool, Pools};
use balsa_raft_driver::DriverLimits;
use balsa_raft_runtime::READ_THREADS;
use balsa_raft_runtime::environment::Environment;

use crate::backend::UNPOOLED_READS;

/// The most memory that one connection's unsent responses may take, in bytes. At this limit,
/// further responses wait until the client has read some.
const RESPONSE_SHARE: u64 = 64 << 20;

/// The memory for calls that each connection may take from the pool's reserve, even when the rest
/// of the pool is exhausted. It is enough for a keep-alive stream, a watch and a few calls.
const MIN_CALL_BYTES: u64 = 96 << 10;

/// Limits the number of threads that serve clients: a node may have one such thread for every this
/// many bytes of its memory limit.
const BYTES_PER_API_THREAD: u64 = 128 << 20;

/// The number of threads for quick reads. Long reads have their own threads, one per core up to
/// [`MAX_LONG_READS`].
const QUICK_READS: u64 = 4;
const MAX_LONG_READS: u64 = 12;
const _: () = assert!(
    (QUICK_READS + MAX_LONG_READS + MAX_LONG_READS / 2) as usize + UNPOOLED_READS <= READ_THREADS,
    "a read that has its permit finds a thread"
);

/// How much memory the process may use, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryLimit(u64);

impl MemoryLimit {
    /// The lowest limit, in bytes.
    pub const MIN_BYTES: u64 = 128 << 20;

    /// A limit of this many bytes, or [`MemoryLimit::MIN_BYTES`] if that is more.
    pub fn from_bytes(bytes: u64) -> MemoryLimit {
        MemoryLimit(bytes.max(MemoryLimit::MIN_BYTES))
    }

    /// The limit in bytes.
    pub fn bytes(self) -> u64 {
        self.0
    }

    /// The largest block cache that the state may use under this memory limit, in bytes. If the
    /// store's default cache size is smaller, the default is used.
    pub fn cache_bytes(self) -> u64 {
        self.0 / 8
    }

    /// The largest size of one write buffer of the state under this memory limit, in bytes. If the
    /// store's default size is smaller, the default is used. Under load there are about eight
    /// buffers.
    pub fn write_buffer_bytes(self) -> u64 {
        self.0 / 64
    }

    /// The default quota for a state that is kept in memory, in bytes.
    ///
    /// The state's real memory use may be several times the quota, because views and the last
    /// snapshot keep old rows alive, and the allocator rounds sizes up.
    pub fn quota_bytes(self) -> u64 {
        self.0 / 8
    }

    /// The maximum number of threads that serve clients, at least 1.
    ///
    /// The number is limited because the allocator caches several megabytes of freed memory for
    /// each busy thread, and no pool accounts for that memory.
    pub fn max_api_threads(self) -> usize {
        usize::try_from(self.0 / BYTES_PER_API_THREAD).unwrap_or(usize::MAX).max(1)
    }
}

impl Default for MemoryLimit {
    /// The lowest limit of the process's cgroup and its ancestors, or else the machine's memory.
    /// Where neither can be read, as on macOS, it is 4 GiB.
    fn default() -> MemoryLimit {
        let read = |path: &Path| fs::read_to_string(path).ok();
        MemoryLimit::from_bytes(system_limit(&read).unwrap_or(4 << 30))
    }
}

/// Reads the limit from the files that cgroups(7) and proc_meminfo(5) describe.
fn system_limit(read: &dyn Fn(&Path) -> Option<String>) -> Option<u64> {
    let machine = read("/proc/meminfo".as_ref())?;
    let kib = machine.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let mut limit = kib.trim_end_matches("kB").trim().parse::<u64>().ok()? * 1024;

    for line in read("/proc/self/cgroup".as_ref()).unwrap_or_default().lines() {
        // Above `memory.high`, the kernel throttles a process so much that it seems to hang.
        let (root, files, group) = match line.splitn(3, ':').collect::<Vec<_>>()[..] {
            [_, "", group] => ("/sys/fs/cgroup", &["memory.max", "memory.high"][..], group),
            [_, "memory", group] => {
                ("/sys/fs/cgroup/memory", &["memory.limit_in_bytes"][..], group)
            }
            _ => continue,
        };
        // A container may see only its own group, mounted as the root.
        for group in Path::new(group.trim_start_matches('/')).ancestors() {
            let texts =
                files.iter().filter_map(|file| read(&Path::new(root).join(group).join(file)));
            limit = texts.filter_map(|text| text.trim().parse().ok()).fold(limit, u64::min);
        }
    }

    Some(limit)
}

impl MemoryLimit {
    /// Creates the memory and thread pools for clients. Memory that is not assigned to a pool is
    /// left for the state, and for storing and applying the Raft log.
    pub fn pools(self) -> Pools {
        self.pools_for_cores(Environment::default().cores())
    }

    /// Like [`MemoryLimit::pools`], for a machine with this many cores.
    pub(crate) fn pools_for_cores(self, cores: usize) -> Pools {
        let bytes = |capacity: u64, share| Limits {
            common: capacity - capacity / 8,
            reserve: capacity / 8,
            share,
            minimum: 0,
        };
        let threads = |common, share| Pool::new(Limits { common, reserve: 0, share, minimum: 0 });
        let cores = cores as u64;
        let long_reads = cores.clamp(2, MAX_LONG_READS);
        let history_reads = long_reads / 2;

        let shared = self.0 / 3;

        let calls = Limits { minimum: MIN_CALL_BYTES, ..bytes(self.0 / 8, u64::MAX) };
        let requests = bytes(self.0 / 32, self.0 / 16);
        let responses = bytes(self.0 / 16, (self.0 / 24).min(RESPONSE_SHARE));

        // Requests and responses can wait for memory, so they leave headroom in the shared part for
        // new connections and calls. Requests may borrow only a quarter of it, because a flood of
        // requests fills whatever it is given, and the allocator keeps the freed buffers for a
        // short time.
        let [calls, requests, responses] = Pool::sharing(
            shared,
            [
                Borrower { limits: calls, headroom: 0 },
                Borrower { limits: requests, headroom: shared - shared / 4 },
                Borrower { limits: responses, headroom: shared / 8 },
            ],
        );

        // A larger pool would only make proposals queue for longer. Staying within the driver's own
        // limit means that Raft never rejects them as too many.
        let proposals = (self.0 / 64).min(DriverLimits::default().admitted_bytes);
        // A watch whose events do not fit reads them from the history later.
        let events = self.0 / 32;

        Pools {
            watchers: calls.clone(),
            calls,
            requests,
            responses,
            proposals: Pool::new(bytes(proposals, proposals / 4)),
            events: Pool::new(bytes(events, events / 4)),
            quick_reads: threads(QUICK_READS, QUICK_READS - 1),
            long_reads: threads(long_reads, long_reads - 1),
            history_reads: threads(history_reads, (history_reads - 1).max(1)),
            conversions: threads(long_reads, long_reads - 1),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limit_with(files: &[(&str, &str)]) -> Option<u64> {
        let machine = [("/proc/meminfo", "MemTotal:     1000 kB\nMemFree: 5 kB\n")];
        system_limit(&|path| {
            let file = machine.iter().chain(files).find(|(name, _)| Path::new(name) == path);
            file.map(|(_, text)| (*text).to_owned())
        })
    }

    #[test]
    fn a_small_limit_allows_few_api_threads() {
        for (mib, threads) in [(0, 1), (255, 1), (256, 2), (1024, 8)] {
            assert_eq!(MemoryLimit::from_bytes(mib << 20).max_api_threads(), threads, "{mib} MiB");
        }
    }

    #[test]
    fn the_lowest_limit_of_the_machine_and_the_cgroups_counts() {
        assert_eq!(limit_with(&[]), Some(1_024_000));
        let nested = [
            ("/proc/self/cgroup", "0::/pod/container\n"),
            ("/sys/fs/cgroup/pod/container/memory.max", "max\n"),
            ("/sys/fs/cgroup/pod/memory.max", "5000\n"),
            ("/sys/fs/cgroup/memory.max", "7000\n"),
        ];
        assert_eq!(limit_with(&nested), Some(5000));
        let throttled = [("/sys/fs/cgroup/pod/container/memory.high", "4000\n")];
        assert_eq!(limit_with(&[&nested[..], &throttled].concat()), Some(4000));
        let version_1 = [
            ("/proc/self/cgroup", "5:cpu:/other\n4:memory:/docker/abc\n"),
            ("/sys/fs/cgroup/memory/memory.limit_in_bytes", "3000\n"),
        ];
        assert_eq!(limit_with(&version_1), Some(3000));
    }
}
