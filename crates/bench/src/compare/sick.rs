//! The faults that make one of three members slow. Both servers get them in the same way.
//!
//! | Fault | How |
//! |---|---|
//! | disk | `strace` delays the return of each `fsync` and `fdatasync` |
//! | CPU | signals let the process run for a fifth of each period, as a CPU quota would |
//! | network | a relay in front of the member's peer port holds all data back |
//!
//! In both servers, Raft's messages to and from a member use separate connections, only one of
//! which that member accepts. So the relay adds its delay to a round trip once.

use std::ffi::OsString;
use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::process::Command;
use std::sync::{Arc, OnceLock, mpsc};
use std::time::{Duration, Instant};
use std::{fmt, mem, thread};

use balsa_testkit::ports;
use balsa_testkit::process::{Cluster, Process, Spec};
use serde::{Deserialize, Serialize};

use super::CompareError;

/// The member that is slow.
pub(crate) const SLOW_MEMBER: usize = 0;

/// The most that the relay reads at once.
const CHUNK_BYTES: usize = 64 << 10;

/// A fault, and how hard it is to mask.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Case {
    pub fault: Fault,
    pub level: Level,
}

/// What is slow, and the role of its member when the fault begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Fault {
    LeaderDisk,
    FollowerDisk,
    LeaderCpu,
    LeaderNetwork,
}

/// The delay of a fault, and the rate of puts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Level {
    Mild,
    Severe,
    Busy,
}

/// Forwards the connections to a member's peer port. It accepts no more once it is dropped.
#[derive(Debug)]
pub(crate) struct Relay {
    address: SocketAddr,
    /// Unset until the fault begins.
    delay: Arc<OnceLock<Duration>>,
    /// The accepting thread ends when this is gone.
    alive: Option<Arc<()>>,
}

impl Case {
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        let faults =
            [Fault::LeaderDisk, Fault::FollowerDisk, Fault::LeaderCpu, Fault::LeaderNetwork];
        let levels = [Level::Mild, Level::Severe, Level::Busy];
        faults.into_iter().flat_map(move |fault| levels.map(|level| Self { fault, level }))
    }

    pub(crate) fn delay(self) -> Duration {
        Duration::from_millis(if self.level == Level::Severe { 400 } else { 100 })
    }

    pub(crate) fn puts_per_second(self) -> u64 {
        if self.level == Level::Busy { 1000 } else { 100 }
    }

    pub(crate) fn slows_disk(self) -> bool {
        matches!(self.fault, Fault::LeaderDisk | Fault::FollowerDisk)
    }

    /// Prepares a cluster that has not been started. A slow disk is slow from the start, because
    /// `strace` would stop a process that it attaches to later at every system call.
    pub(crate) fn prepare(self, cluster: &mut Cluster) -> Result<Option<Relay>, CompareError> {
        if self.slows_disk() {
            delay_syncs(cluster.process(SLOW_MEMBER).spec_mut(), self.delay());
        }
        if self.fault != Fault::LeaderNetwork {
            return Ok(None);
        }

        let hidden = ports::address();
        cluster.add_flags(SLOW_MEMBER, &format!("--listen-peer-urls=http://{hidden}"));
        let url = cluster.peer_url(SLOW_MEMBER);
        let relay = Relay::start(url.trim_start_matches("http://"), hidden);
        relay.map(Some).map_err(|error| CompareError::NoRelay { url, reason: error.to_string() })
    }

    /// Stops the process for four fifths of the delay, and lets it run for the rest.
    pub(crate) fn throttle_once(self, process: &Process) {
        // Only a process that has exited takes no signal, and the caller checks for that.
        let _ = process.pause();
        thread::sleep(self.delay() * 4 / 5);
        let _ = process.resume();
        thread::sleep(self.delay() / 5);
    }
}

/// The name of the case's row.
impl fmt::Display for Case {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let fault = match self.fault {
            Fault::LeaderDisk => "leader's disk",
            Fault::FollowerDisk => "follower's disk",
            Fault::LeaderCpu => "leader's CPU",
            Fault::LeaderNetwork => "leader's network",
        };
        let rate = if self.level == Level::Busy { ", 1,000 puts/s" } else { "" };
        write!(formatter, "{fault}, {} ms{rate}", self.delay().as_millis())
    }
}

impl Relay {
    /// Holds all data back for this long from now on, in both directions.
    pub(crate) fn begin_delay(&self, delay: Duration) {
        self.delay.get_or_init(|| delay);
    }

    fn start(address: &str, target: SocketAddr) -> io::Result<Self> {
        let listener = TcpListener::bind(address)?;
        let address = listener.local_addr()?;
        let alive = Arc::new(());
        let delay = Arc::new(OnceLock::new());

        let owner = Arc::downgrade(&alive);
        let shared_delay = Arc::clone(&delay);
        thread::spawn(move || {
            for near in listener.incoming().take_while(|_| owner.strong_count() > 0).flatten() {
                // The member may not listen yet. Its peer then sees a close, and dials again.
                let _ = TcpStream::connect(target).and_then(|far| {
                    forward(&near, &far, &shared_delay)?;
                    forward(&far, &near, &shared_delay)
                });
            }
        });
        Ok(Self { address, delay, alive: Some(alive) })
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.alive = None;
        // This wakes the accepting thread.
        let _ = TcpStream::connect(self.address);
    }
}

/// Checks that `strace` is installed, and may trace a process.
pub(crate) fn check_strace() -> Result<(), CompareError> {
    let output = Command::new("strace").args(["-e", "trace=none", "true"]).output();
    let output = output.map_err(|error| CompareError::NoStrace(error.to_string()))?;
    if !output.status.success() {
        let reason = String::from_utf8_lossy(&output.stderr);
        return Err(CompareError::NoStrace(reason.trim().to_owned()));
    }
    Ok(())
}

/// Runs the program under `strace`. With `-D`, the program keeps the id of the started process.
///
/// `--seccomp-bpf` lets a thread's other system calls pass, but only after its first traced one.
/// Threads that never sync would be stopped at every call, so `sigaltstack` and `set_robust_list`
/// are traced too: each thread of Go, Rust and glibc calls one of them when it starts.
fn delay_syncs(spec: &mut Spec, delay: Duration) {
    let flags = format!(
        "-D -f -qq -o /dev/null --seccomp-bpf -e trace=fsync,fdatasync,sigaltstack,set_robust_list \
         -e inject=fsync,fdatasync:delay_exit={}",
        delay.as_micros()
    );
    let server = mem::replace(&mut spec.program, "strace".into());
    spec.args.splice(..0, flags.split_whitespace().map(OsString::from).chain([server.into()]));
}

/// Copies one direction of a connection, until either end closes. It takes two threads, so that
/// data that waits does not hold up the next read.
fn forward(from: &TcpStream, to: &TcpStream, delay: &Arc<OnceLock<Duration>>) -> io::Result<()> {
    let mut from = from.try_clone()?;
    let mut to = to.try_clone()?;
    to.set_nodelay(true)?;
    let delay = Arc::clone(delay);
    let (sender, chunks) = mpsc::channel();

    thread::spawn(move || {
        let mut buffer = vec![0; CHUNK_BYTES];
        while let Ok(length @ 1..) = from.read(&mut buffer) {
            let due = Instant::now() + delay.get().copied().unwrap_or_default();
            if sender.send((due, buffer[..length].to_vec())).is_err() {
                return;
            }
        }
    });
    thread::spawn(move || {
        let _ = chunks.into_iter().try_for_each(|(due, chunk): (Instant, Vec<u8>)| {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            to.write_all(&chunk)
        });
        let _ = to.shutdown(Shutdown::Both);
    });
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_relay_delays_both_directions_and_passes_the_close_on() {
        let server = TcpListener::bind("127.0.0.1:0").expect("bind server");
        let target = server.local_addr().expect("get address");
        let relay = Relay::start("127.0.0.1:0", target).expect("start relay");
        let delay = Duration::from_millis(50);
        relay.begin_delay(delay);

        let start = Instant::now();
        let mut client = TcpStream::connect(relay.address).expect("connect");
        client.write_all(b"ping").expect("send request");
        let (mut accepted, _) = server.accept().expect("accept");
        accepted.read_exact(&mut [0; 4]).expect("read request");
        accepted.write_all(b"pong").expect("send response");
        drop(accepted);

        assert_eq!(io::read_to_string(client).expect("read response"), "pong");
        assert!(start.elapsed() >= 2 * delay);
    }
}
