//! Resource limits and measurements for a process.

use std::fs;

use rustix::process::{Resource, Rlimit, getrlimit, setpriority_process, setrlimit};

/// Raises the open file limit to the hard limit, for this process and the nodes that it starts.
pub fn raise_open_files() {
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })
        .expect("raise the open file limit");
}

/// Gives this thread the lowest priority, see `sched(7)`.
pub fn lower_priority() {
    setpriority_process(None, 19).expect("lower priority");
}

/// The peak resident memory of a process, in bytes; see `proc_pid_status(5)`.
pub fn peak_memory(pid: u32) -> u64 {
    read_status(pid, "VmHWM:")
}

/// The resident memory of a process, in bytes.
pub fn memory(pid: u32) -> u64 {
    read_status(pid, "VmRSS:")
}

/// The part of that which no file backs: what counts towards `--memory-limit`.
pub fn anonymous_memory(pid: u32) -> u64 {
    read_status(pid, "RssAnon:")
}

fn read_status(pid: u32, name: &str) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("read file");
    let line = status.lines().find_map(|line| line.strip_prefix(name));
    let kib = line.and_then(|line| line.split_whitespace().next());
    1024 * kib.and_then(|kib| kib.parse::<u64>().ok()).expect("field in /proc status")
}
