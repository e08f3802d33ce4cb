//! Runs the command line clients, `kvctl` and `etcdctl`.

use std::fmt::Debug;
use std::fs;
use std::io::Write;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

pub use rustix::process::Signal;
use rustix::process::{Pid, kill_process};
use tempfile::NamedTempFile;

use crate::binaries;
use crate::wait::until_blocking;

/// A running client, killed on drop.
///
/// Its timeouts outlast the test, unless flags override them, which only `kvctl` allows. So a
/// command that finishes has not waited for a timeout.
#[derive(Debug)]
pub struct Running {
    /// The command line, for failure messages.
    pub name: String,
    child: Child,
    stdout: NamedTempFile,
    stderr: NamedTempFile,
}

impl Running {
    /// Starts a client with space-separated arguments.
    pub fn start(client: &Path, endpoints: &str, line: &str) -> Running {
        Running::start_with(client, endpoints, &line.split(' ').collect::<Vec<_>>())
    }

    /// Starts a client with arguments that may contain spaces.
    pub fn start_with(client: &Path, endpoints: &str, words: &[&str]) -> Running {
        Running::start_with_env(client, endpoints, words, &[])
    }

    /// Like [`start_with`](Self::start_with), with more environment variables.
    pub fn start_with_env(
        client: &Path,
        endpoints: &str,
        words: &[&str],
        variables: &[(&str, String)],
    ) -> Running {
        let stdout = NamedTempFile::new().expect("create temp file");
        let stderr = NamedTempFile::new().expect("create temp file");
        let child = Command::new(client)
            .env_clear()
            .envs([("ETCDCTL_DIAL_TIMEOUT", "1h"), ("ETCDCTL_COMMAND_TIMEOUT", "1h")])
            .envs(variables.iter().cloned())
            .args(["--endpoints", endpoints])
            .args(words)
            .stdin(Stdio::piped())
            .stdout(stdout.reopen().expect("reopen temp file"))
            .stderr(stderr.reopen().expect("reopen temp file"))
            .spawn()
            .expect("start client");

        let name = format!("{} {}", client.display(), words.join(" "));
        Running { name, child, stdout, stderr }
    }

    /// The standard output so far.
    pub fn output(&self) -> String {
        fs::read_to_string(self.stdout.path()).expect("read client output")
    }

    /// The standard error so far.
    pub fn errors(&self) -> String {
        fs::read_to_string(self.stderr.path()).expect("read client output")
    }

    /// Waits until the client has printed `text` to standard output.
    pub fn wait_for(&mut self, text: &str) {
        if let Err(printed) = self.try_wait_for(text) {
            panic!("{} exited without printing {text:?}: {printed}", self.name);
        }
    }

    /// Like [`wait_for`](Self::wait_for), for a client that may exit first.
    ///
    /// # Errors
    ///
    /// Everything that the client printed instead.
    pub fn try_wait_for(&mut self, text: &str) -> Result<(), String> {
        until_blocking(&format!("{text:?} from {}", self.name), || {
            self.output().contains(text) || self.has_exited()
        });

        let output = self.output();
        if output.contains(text) { Ok(()) } else { Err(format!("{output}{}", self.errors())) }
    }

    /// Writes a line to standard input.
    pub fn write(&mut self, line: &str) {
        let stdin = self.child.stdin.as_mut().expect("piped stdin");
        stdin.write_all(format!("{line}\n").as_bytes()).expect("write to client");
    }

    /// Whether the client has exited.
    pub fn has_exited(&mut self) -> bool {
        self.child.try_wait().expect("poll client").is_some()
    }

    /// Kills the client, unless it has exited.
    pub fn kill(&mut self) {
        // An error means that the client has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    /// Waits for the client to exit.
    pub fn wait(&mut self) -> ExitStatus {
        let what = format!("the exit of {}", self.name);
        until_blocking(&what, || self.child.try_wait().expect("poll client"))
    }

    /// Waits for the client to succeed, and returns its standard output.
    pub fn finish(mut self) -> String {
        assert!(self.wait().success(), "{}: {}", self.name, self.errors());
        self.output()
    }

    /// Stops the client with a signal, and returns its exit code.
    pub fn stop(&mut self, signal: Signal) -> Option<i32> {
        self.signal(signal);
        self.wait().code()
    }

    /// Sends a signal to the client.
    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).expect("signal client");
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Runs `kvctl`, asserts that it succeeds, and returns its standard output.
pub fn run(endpoints: &str, line: &str) -> String {
    Running::start(&binaries::kvctl(), endpoints, line).finish()
}

/// For a client whose timeout must fire, but only after it has reached a certain step. No fixed
/// timeout is both short and long enough on every machine, so this doubles it until `attempt`
/// reports that the step was reached.
pub fn with_sufficient_timeout<T, E: Debug>(
    mut attempt: impl FnMut(Duration) -> Result<T, E>,
) -> T {
    let mut timeout = Duration::from_millis(100);
    until_blocking("a sufficient timeout", || {
        timeout *= 2;
        attempt(timeout)
    })
}
