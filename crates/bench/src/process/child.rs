//! One process with its signals and its log.

use std::ffi::OsString;
use std::fs::{self, File, OpenOptions};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};
use std::{io, thread};

use rustix::process::{Pid, Signal};

use super::ProcessError;

/// The interval for checking whether a process has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The time limit for pausing a process. One that has ended never pauses.
const PAUSE_LIMIT: Duration = Duration::from_secs(1);

/// The number of log lines in an error.
const LOG_LINES: usize = 20;

/// How a process is started.
#[derive(Clone, Debug)]
pub struct Spec {
    /// Its name in messages.
    pub name: String,
    /// The program.
    pub program: PathBuf,
    /// Its arguments.
    pub args: Vec<OsString>,
    /// Its environment variables, in addition to `PATH`. It inherits no others, so that `ETCD_…`
    /// variables of the test's environment have no effect.
    pub env: Vec<(OsString, OsString)>,
    /// The file to which its standard output and error are appended.
    pub log: PathBuf,
}

/// A process that can be started and ended repeatedly. It is killed when this value is dropped.
#[derive(Debug)]
pub struct Process {
    spec: Spec,
    child: Option<Child>,
}

impl Process {
    /// A process that is not yet started.
    pub fn new(spec: Spec) -> Self {
        Self { spec, child: None }
    }

    /// How it is started.
    pub fn spec(&self) -> &Spec {
        &self.spec
    }

    /// How it is started the next time.
    pub fn spec_mut(&mut self) -> &mut Spec {
        &mut self.spec
    }

    /// Starts it, if it does not run yet.
    ///
    /// # Errors
    ///
    /// [`ProcessError::NotStarted`] and [`ProcessError::NoDirectory`] (of the log). If the process
    /// starts and ends immediately, only [`check`](Self::check) returns an error.
    pub fn start(&mut self) -> Result<(), ProcessError> {
        if self.child.is_some() {
            return Ok(());
        }
        let log = self.open_log().map_err(|source| ProcessError::NoDirectory {
            path: self.spec.log.display().to_string(),
            source,
        })?;
        let not_started = |source| ProcessError::NotStarted {
            program: self.spec.program.display().to_string(),
            source,
        };
        let for_errors = log.try_clone().map_err(not_started)?;
        let mut command = Command::new(&self.spec.program);
        command.args(&self.spec.args).env_clear();
        if let Some(path) = std::env::var_os("PATH") {
            command.env("PATH", path);
        }
        command.envs(self.spec.env.iter().map(|(name, value)| (name, value)));
        command.stdin(Stdio::null()).stdout(log).stderr(for_errors);
        self.child = Some(command.spawn().map_err(not_started)?);
        Ok(())
    }

    /// The process's id, while it runs.
    pub fn pid(&self) -> Option<u32> {
        self.child.as_ref().map(Child::id)
    }

    /// Whether it was started, and no method has ended it or noticed its end since then.
    pub fn is_started(&self) -> bool {
        self.child.is_some()
    }

    /// Checks that it has not ended by itself. Succeeds if it was not started.
    ///
    /// # Errors
    ///
    /// [`ProcessError::Ended`], with the end of its log.
    pub fn check(&mut self) -> Result<(), ProcessError> {
        let Some(child) = &mut self.child else { return Ok(()) };
        match child.try_wait() {
            Ok(None) => Ok(()),
            Ok(Some(status)) => {
                self.child = None;
                Err(ProcessError::Ended {
                    name: self.spec.name.clone(),
                    status: status.to_string(),
                    log: self.log_end(),
                })
            }
            Err(source) => Err(self.no_signal(source)),
        }
    }

    /// Kills it (SIGKILL), if it runs. It cannot flush any buffer.
    ///
    /// # Errors
    ///
    /// [`ProcessError::NoSignal`].
    pub fn kill(&mut self) -> Result<(), ProcessError> {
        let Some(child) = &mut self.child else { return Ok(()) };
        let ended = child.kill().and_then(|()| child.wait());
        match ended {
            Ok(_) => {
                self.child = None;
                Ok(())
            }
            Err(source) => Err(self.no_signal(source)),
        }
    }

    /// Stops it (SIGTERM) and waits until it has ended.
    ///
    /// # Errors
    ///
    /// [`ProcessError::NotRunning`], [`ProcessError::NoSignal`], and [`ProcessError::TooLate`] if
    /// it still runs after the limit.
    pub fn stop(&mut self, limit: Duration) -> Result<ExitStatus, ProcessError> {
        self.signal(Signal::TERM)?;
        self.wait(limit)
    }

    /// Waits until it has ended.
    ///
    /// # Errors
    ///
    /// See [`stop`](Self::stop).
    pub fn wait(&mut self, limit: Duration) -> Result<ExitStatus, ProcessError> {
        let began = Instant::now();
        loop {
            let Some(child) = &mut self.child else { return Err(self.not_running()) };
            match child.try_wait() {
                Ok(Some(status)) => {
                    self.child = None;
                    return Ok(status);
                }
                Ok(None) if began.elapsed() >= limit => {
                    return Err(ProcessError::TooLate {
                        what: format!("the end of {}", self.spec.name),
                        limit,
                        last: "it still runs".into(),
                        log: self.log_end(),
                    });
                }
                Ok(None) => thread::sleep(POLL_INTERVAL),
                Err(source) => return Err(self.no_signal(source)),
            }
        }
    }

    /// Pauses it (SIGSTOP). To its peers it looks like a machine that hangs. Waits until it is
    /// paused, since a later signal could otherwise overtake this one.
    ///
    /// # Errors
    ///
    /// [`ProcessError::NotRunning`] and [`ProcessError::NoSignal`].
    pub fn pause(&self) -> Result<(), ProcessError> {
        self.signal(Signal::STOP)?;
        let pid = self.pid().ok_or_else(|| self.not_running())?;
        let began = Instant::now();
        while !is_paused(pid) && began.elapsed() < PAUSE_LIMIT {
            thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Resumes a paused process (SIGCONT).
    ///
    /// # Errors
    ///
    /// [`ProcessError::NotRunning`] and [`ProcessError::NoSignal`].
    pub fn resume(&self) -> Result<(), ProcessError> {
        self.signal(Signal::CONT)
    }

    /// The last lines of its log.
    pub fn log_end(&self) -> String {
        last_lines(&self.spec.log, LOG_LINES)
    }

    fn signal(&self, signal: Signal) -> Result<(), ProcessError> {
        let pid = self.pid().ok_or_else(|| self.not_running())?;
        let as_raw = i32::try_from(pid).ok().and_then(Pid::from_raw);
        let Some(target) = as_raw else { return Err(self.not_running()) };
        rustix::process::kill_process(target, signal).map_err(|errno| self.no_signal(errno.into()))
    }

    fn open_log(&self) -> io::Result<File> {
        if let Some(directory) = self.spec.log.parent() {
            fs::create_dir_all(directory)?;
        }
        OpenOptions::new().create(true).append(true).open(&self.spec.log)
    }

    fn not_running(&self) -> ProcessError {
        ProcessError::NotRunning { name: self.spec.name.clone() }
    }

    fn no_signal(&self, source: io::Error) -> ProcessError {
        let pid = self.pid().unwrap_or_default();
        ProcessError::NoSignal { name: self.spec.name.clone(), pid, source }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // A process that cannot be killed has already ended.
        let _ = self.kill();
    }
}

fn last_lines(path: &Path, count: usize) -> String {
    match fs::read(path) {
        Ok(bytes) => {
            let text = String::from_utf8_lossy(&bytes);
            let lines: Vec<&str> = text.lines().collect();
            lines[lines.len().saturating_sub(count)..].join("\n")
        }
        Err(error) => format!("({} cannot be read: {error})", path.display()),
    }
}

/// Whether a process is paused, by its state in `proc_pid_stat(5)`.
fn is_paused(pid: u32) -> bool {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit_once(')').is_some_and(|(_, state)| state.trim_start().starts_with('T'))
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Duration = Duration::from_secs(30);

    fn shell(directory: &Path, script: &str) -> Process {
        Process::new(Spec {
            name: "shell".into(),
            program: "/bin/sh".into(),
            args: vec!["-c".into(), script.into()],
            env: vec![("WORD".into(), "said".into())],
            log: directory.join("logs/shell.log"),
        })
    }

    fn wait_for_output(process: &Process, word: &str) {
        let began = Instant::now();
        while !process.log_end().contains(word) {
            assert!(began.elapsed() < LIMIT, "never printed {word}: {}", process.log_end());
            thread::sleep(POLL_INTERVAL);
        }
    }

    #[test]
    fn a_process_is_stopped_paused_and_killed() {
        let directory = tempfile::tempdir().expect("a directory");
        let script = "trap 'echo stopped; exit 3' TERM; echo ready; while :; do sleep 0.01; done";
        let mut process = shell(directory.path(), script);
        process.start().expect("starts");
        wait_for_output(&process, "ready");
        process.check().expect("runs");
        assert_eq!(process.stop(LIMIT).expect("stops").code(), Some(3));
        assert!(process.log_end().ends_with("stopped"));
        assert!(matches!(process.stop(LIMIT), Err(ProcessError::NotRunning { .. })));

        process.start().expect("starts again");
        process.pause().expect("pauses");
        let too_late =
            process.stop(Duration::from_millis(50)).expect_err("a paused process does not stop");
        assert!(too_late.to_string().contains("the end of shell"), "{too_late}");
        process.resume().expect("resumes");
        process.wait(LIMIT).expect("it gets the signal now");

        process.start().expect("starts again");
        process.kill().expect("killed");
        process.kill().expect("a second kill does nothing");
        assert!(!process.is_started());
    }

    #[test]
    fn an_unexpected_end_is_reported_with_the_log() {
        let directory = tempfile::tempdir().expect("a directory");
        let mut process = shell(directory.path(), "echo last words $WORD; exit 7");
        process.start().expect("starts");
        let began = Instant::now();
        let error = loop {
            match process.check() {
                Err(error) => break error,
                Ok(()) => assert!(began.elapsed() < LIMIT, "never ended"),
            }
            thread::sleep(POLL_INTERVAL);
        };
        let text = error.to_string();
        assert!(text.contains("exit status: 7") && text.contains("last words said"), "{text}");
    }

    #[test]
    fn a_missing_program_is_named() {
        let directory = tempfile::tempdir().expect("a directory");
        let mut process = shell(directory.path(), "");
        process.spec_mut().program = "/nowhere/balsa".into();
        let error = process.start().expect_err("the program does not exist");
        assert!(error.to_string().contains("/nowhere/balsa could not be started"), "{error}");
    }

    #[test]
    fn a_dropped_process_is_killed() {
        let directory = tempfile::tempdir().expect("a directory");
        let mut process = shell(directory.path(), "while :; do sleep 0.01; done");
        process.start().expect("starts");
        let pid = process.pid().expect("runs");
        drop(process);
        assert!(!Path::new(&format!("/proc/{pid}")).exists(), "{pid} still runs");
    }
}
