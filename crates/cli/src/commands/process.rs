//! Child processes run by `watch` and `lock`, and the signals that stop `lock` and `elect`.

use std::ffi::OsString;
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::process::{ExitStatus, Stdio};

use balsa_go_syntax::quote;
use tokio::process::{Child, Command};
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::failure::{ExitKind, Failure};

/// Spawns a command. As in etcdctl, it gets no stdin.
///
/// # Errors
/// The command could not be started. The message matches Go's.
pub(crate) fn start(words: &[OsString], variables: &[(&str, String)]) -> Result<Child, String> {
    let program = words.first().ok_or("exec: no command")?;
    let mut command = Command::new(program);
    command.args(&words[1..]).stdin(Stdio::null());
    command.envs(variables.iter().map(|(name, value)| (name, value)));

    command.spawn().map_err(|error| {
        let program = program.to_string_lossy();
        match error.kind() {
            io::ErrorKind::NotFound if !program.contains('/') => {
                format!("exec: {}: executable file not found in $PATH", quote(program.as_bytes()))
            }
            io::ErrorKind::NotFound => format!("fork/exec {program}: no such file or directory"),
            io::ErrorKind::PermissionDenied => format!("fork/exec {program}: permission denied"),
            _ => format!("fork/exec {program}: {error}"),
        }
    })
}

/// Checks a command's exit status.
///
/// # Errors
/// The command failed. The message and exit code match etcdctl's.
pub(crate) fn check(status: ExitStatus) -> Result<(), Failure> {
    match (status.code(), status.signal()) {
        (Some(0), _) => Ok(()),
        (Some(code), _) => Err(Failure::new(
            ExitKind::Command(u8::try_from(code).unwrap_or(u8::MAX)),
            format!("exit status {code}"),
        )),
        (None, signal) => {
            let signal = signal.unwrap_or_default();
            let name = SIGNALS.iter().find(|(number, _)| *number == signal);
            let name = name.map_or_else(|| signal.to_string(), |(_, name)| (*name).to_owned());
            Err(Failure::new(ExitKind::Command(u8::MAX), format!("signal: {name}")))
        }
    }
}

/// Go's names for the signals that commonly kill a command.
const SIGNALS: [(i32, &str); 7] = [
    (1, "hangup"),
    (2, "interrupt"),
    (6, "aborted"),
    (9, "killed"),
    (11, "segmentation fault"),
    (13, "broken pipe"),
    (15, "terminated"),
];

/// Handlers for SIGINT and SIGTERM. Once they are installed, these signals do not kill the process.
pub(crate) struct ShutdownSignals {
    interrupt: Signal,
    terminate: Signal,
}

impl ShutdownSignals {
    /// Installs the handlers.
    ///
    /// # Errors
    /// The operating system rejects a handler.
    pub(crate) fn receive() -> Result<ShutdownSignals, Failure> {
        let receive = |kind| {
            signal(kind).map_err(|error| {
                Failure::new(ExitKind::Error, format!("cannot install a signal handler: {error}"))
            })
        };
        Ok(ShutdownSignals {
            interrupt: receive(SignalKind::interrupt())?,
            terminate: receive(SignalKind::terminate())?,
        })
    }

    /// Waits for the next signal.
    pub(crate) async fn next(&mut self) -> SignalKind {
        tokio::select! {
            _ = self.interrupt.recv() => SignalKind::interrupt(),
            _ = self.terminate.recv() => SignalKind::terminate(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_statuses_are_described_as_in_go() {
        assert_eq!(check(ExitStatus::from_raw(0)), Ok(()));
        for (raw, message, code) in
            [(3 << 8, "exit status 3", 3), (9, "signal: killed", 255), (64, "signal: 64", 255)]
        {
            let failure = check(ExitStatus::from_raw(raw)).expect_err(message);
            assert_eq!((failure.message(), failure.exit.code()), (message, code));
        }
    }
}
