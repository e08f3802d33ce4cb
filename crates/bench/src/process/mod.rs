//! Runs node processes, individually or as a cluster.
//!
//! A [`Process`] can be started, paused, resumed, stopped and killed. Its output goes to a log
//! file, and it is killed on drop. A [`Cluster`] is an etcd cluster of several processes. Any
//! binary that accepts etcd's flags works, so a Balsa test can also run against etcd. Every wait
//! has a timeout, and errors include the tail of the process's log.

mod child;
mod cluster;

use std::net::{Ipv4Addr, UdpSocket};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use std::{fs, io, mem};

use thiserror::Error;

pub use child::{Process, Spec};
pub use cluster::{Cluster, Options};

/// An error from controlling a process.
#[derive(Debug, Error)]
pub enum ProcessError {
    /// The binary could not be started.
    #[error("{program} could not be started: {source}; check the path, and that it was built")]
    NotStarted {
        /// The binary's path.
        program: String,
        /// The OS error.
        source: io::Error,
    },
    /// A directory or a log file could not be prepared.
    #[error("{path} could not be prepared: {source}")]
    NoDirectory {
        /// The path.
        path: String,
        /// The OS error.
        source: io::Error,
    },
    /// The operation requires a running process.
    #[error("{name} is not running; start it first")]
    NotRunning {
        /// The process's name.
        name: String,
    },
    /// A signal could not be sent, or waiting for the process to exit failed.
    #[error("{name} (process {pid}) could not be signalled: {source}")]
    NoSignal {
        /// The process's name.
        name: String,
        /// Its id.
        pid: u32,
        /// The OS error.
        source: io::Error,
    },
    /// The process exited unexpectedly.
    #[error("{name} exited unexpectedly ({status}); its log ends with:\n{log}")]
    Exited {
        /// The process's name.
        name: String,
        /// Its exit status.
        status: String,
        /// The last lines of its log.
        log: String,
    },
    /// A wait timed out.
    #[error("timed out after {timeout:?} waiting for {what}: {last}\n{log}")]
    TimedOut {
        /// The condition.
        what: String,
        /// The timeout.
        timeout: Duration,
        /// The result of the last attempt.
        last: String,
        /// The last lines of the processes' logs.
        log: String,
    },
    /// The CPU time could not be read.
    #[error("the CPU time in {path} could not be read: {reason}; is the process still running?")]
    NoCpuTime {
        /// The file.
        path: String,
        /// What is wrong.
        reason: String,
    },
}

/// The number of `/24` blocks in `127.128.0.0/9`, from which [`loopback`] takes its addresses.
const BLOCKS: u32 = 1 << 15;

/// The UDP port that a process binds on the first address of a block, to reserve the block.
const RESERVATION_PORT: u16 = 2379;

/// Returns a loopback address that no other caller gets, in this process or in any other that is
/// running. With its own address, each cluster can use the same ports.
///
/// # Panics
///
/// If all 32,768 blocks of addresses are reserved.
pub fn loopback() -> Ipv4Addr {
    static UNUSED: Mutex<Vec<Ipv4Addr>> = Mutex::new(Vec::new());
    let mut unused = UNUSED.lock().unwrap_or_else(PoisonError::into_inner);
    if unused.is_empty() {
        let (addresses, reservation) = reserve_block();
        // The reservation lasts until the process exits.
        mem::forget(reservation);
        *unused = addresses;
    }
    unused.pop().expect("a block has 254 addresses")
}

/// Finds a free block. Returns its addresses and the socket that reserves them.
fn reserve_block() -> (Vec<Ipv4Addr>, Option<UdpSocket>) {
    // Starting from the process id avoids the blocks of processes that have just exited.
    let first = std::process::id() % BLOCKS;
    for block in (first..BLOCKS).chain(0..first) {
        let [_, _, high, low] = block.to_be_bytes();
        let address = |host| Ipv4Addr::new(127, 128 + high, low, host);
        match UdpSocket::bind((address(1), RESERVATION_PORT)) {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
            // Any other error is reported by whatever listens on the address.
            bound => return ((1..=254).map(address).collect(), bound.ok()),
        }
    }
    panic!("all blocks of loopback addresses are reserved");
}

/// The total user and system CPU time of a process, including threads that have exited. The
/// resolution is one clock tick (10 ms on Linux).
///
/// # Errors
///
/// [`ProcessError::NoCpuTime`] if the process has exited or `/proc` does not have the format of
/// `proc_pid_stat(5)`.
pub fn cpu_time(pid: u32) -> Result<Duration, ProcessError> {
    let path = format!("/proc/{pid}/stat");
    let no_time = |reason: String| ProcessError::NoCpuTime { path: path.clone(), reason };
    let stat = fs::read_to_string(&path).map_err(|error| no_time(error.to_string()))?;
    let ticks = ticks(&stat).ok_or_else(|| no_time("fields 14 and 15 are missing".into()))?;
    let per_second = rustix::param::clock_ticks_per_second();
    Ok(Duration::from_secs_f64(ticks as f64 / per_second as f64))
}

/// The sum of `utime` and `stime` in `/proc/PID/stat`. The second field, the program's name, may
/// contain spaces and parentheses. It ends at the last parenthesis.
fn ticks(stat: &str) -> Option<u64> {
    let (_, after_name) = stat.rsplit_once(')')?;
    let mut fields = after_name.split_ascii_whitespace().skip(11);
    let user: u64 = fields.next()?.parse().ok()?;
    let system: u64 = fields.next()?.parse().ok()?;
    user.checked_add(system)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_of_processes_and_callers_differ() {
        let (of_another_process, _reservation) = reserve_block();
        let own: std::collections::BTreeSet<_> = (0..1000).map(|_| loopback()).collect();
        assert_eq!(own.len(), 1000);
        assert!(own.iter().all(|ip| ip.is_loopback() && !of_another_process.contains(ip)));
    }

    #[test]
    fn user_and_system_time_are_added() {
        let stat = "7 (a ) b) S 1 2 3 4 5 6 7 8 9 10 31 11 13 14 15";
        assert_eq!(ticks(stat), Some(42));
        assert_eq!(ticks("7 (a) S 1 2 3"), None);
        assert_eq!(ticks(""), None);
    }

    #[test]
    fn this_process_has_used_some_time() {
        let started = cpu_time(std::process::id()).expect("read own CPU time");
        let mut sum = 0_u64;
        while cpu_time(std::process::id()).expect("read own CPU time") <= started {
            sum = std::hint::black_box(sum.wrapping_add(1));
        }
    }

    #[test]
    fn a_process_that_is_gone_is_an_error() {
        let error = cpu_time(u32::MAX).expect_err("no process has this id");
        assert!(error.to_string().contains("/proc/4294967295/stat"), "{error}");
    }
}
