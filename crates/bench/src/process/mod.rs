//! Node processes, single or as a cluster.
//!
//! A [`Process`] can be started, paused, resumed, stopped and killed. Its output goes to a file. It
//! is killed when its value is dropped. A [`Cluster`] is an etcd cluster of several processes. Any
//! program with etcd's flags works, so a test of Balsa can also run on etcd. Every wait has a time
//! limit, and errors contain the end of the process's log.

mod child;
mod cluster;

use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use std::{fs, io};

use thiserror::Error;

pub use child::{Process, Spec};
pub use cluster::{Cluster, Options};

/// An error of a process.
#[derive(Debug, Error)]
pub enum ProcessError {
    /// The program could not be started.
    #[error("{program} could not be started: {source}; is the path right, and was it built?")]
    NotStarted {
        /// The program's path.
        program: String,
        /// The system's error.
        source: io::Error,
    },
    /// A directory or a log file could not be prepared.
    #[error("{path} could not be prepared: {source}")]
    NoDirectory {
        /// The path.
        path: String,
        /// The system's error.
        source: io::Error,
    },
    /// The process must run for this, but does not.
    #[error("{name} does not run: start it first")]
    NotRunning {
        /// The process's name.
        name: String,
    },
    /// A signal could not be sent, or waiting for the end of the process failed.
    #[error("{name} (process {pid}) could not be signalled: {source}")]
    NoSignal {
        /// The process's name.
        name: String,
        /// Its id.
        pid: u32,
        /// The system's error.
        source: io::Error,
    },
    /// The process ended by itself.
    #[error("{name} ended by itself ({status}); its log ends with:\n{log}")]
    Ended {
        /// The process's name.
        name: String,
        /// How it ended.
        status: String,
        /// The last lines that it printed.
        log: String,
    },
    /// A wait exceeded its time limit.
    #[error("waited {limit:?} for {what}, but it did not happen: {last}\n{log}")]
    TooLate {
        /// The condition.
        what: String,
        /// The time limit.
        limit: Duration,
        /// The result of the last attempt.
        last: String,
        /// The last lines that the processes printed.
        log: String,
    },
    /// The CPU time could not be read.
    #[error("the CPU time in {path} could not be read: {reason}; does the process still run?")]
    NoCpuTime {
        /// The file.
        path: String,
        /// What is wrong.
        reason: String,
    },
}

/// The number of addresses of a process before they repeat.
const ADDRESSES_PER_PROCESS: u32 = 64;

/// A loopback address that no other caller in this process has, and no other process whose id
/// differs in the low 16 bits. With its own address, each cluster can use the same ports.
pub fn loopback() -> Ipv4Addr {
    static TAKEN: AtomicU32 = AtomicU32::new(0);
    nth_address(std::process::id(), TAKEN.fetch_add(1, Ordering::Relaxed))
}

/// The `n`-th address of the process.
fn nth_address(process: u32, n: u32) -> Ipv4Addr {
    let [_, _, high, low] = process.to_be_bytes();
    let [_, _, _, second] = (128 + n % ADDRESSES_PER_PROCESS).to_be_bytes();
    Ipv4Addr::new(127, second, high, low)
}

/// The user and system time of all threads of a process since its start, including ended threads,
/// in steps of a clock tick (10 ms on Linux).
///
/// # Errors
///
/// [`ProcessError::NoCpuTime`] if the process has ended or `/proc` has not the format of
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
        assert_eq!(nth_address(0x1234, 0), Ipv4Addr::new(127, 128, 0x12, 0x34));
        assert_ne!(nth_address(1, 0), nth_address(2, 0));
        assert_ne!(nth_address(1, 0), nth_address(1, 1));
        assert_eq!(nth_address(1, 0), nth_address(1, ADDRESSES_PER_PROCESS));
        assert_ne!(loopback(), loopback());
        assert!(loopback().is_loopback());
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
        let began = cpu_time(std::process::id()).expect("this process runs");
        let mut sum = 0_u64;
        while cpu_time(std::process::id()).expect("this process runs") <= began {
            sum = std::hint::black_box(sum.wrapping_add(1));
        }
    }

    #[test]
    fn a_process_that_is_gone_is_an_error() {
        let error = cpu_time(u32::MAX).expect_err("no process has this id");
        assert!(error.to_string().contains("/proc/4294967295/stat"), "{error}");
    }
}
