//! Writes to standard output and standard error, and asks for passwords.

use std::fmt::Display;
use std::io::{IsTerminal, Write};
use std::time::{Duration, Instant};

use crate::failure::{Exit, Failure};

/// Writes to standard output.
///
/// # Errors
/// The output cannot be written. If its reader has closed it, the failure ends the command without
/// a message and with success.
pub fn print(bytes: &[u8]) -> Result<(), Failure> {
    let mut out = std::io::stdout().lock();
    match out.write_all(bytes).and_then(|()| out.flush()) {
        Ok(()) => Ok(()),
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => {
            Err(Failure { exit: Exit::OutputClosed, ..Failure::reported() })
        }
        Err(error) => {
            Err(Failure::new(Exit::Error, format!("cannot write to standard output: {error}")))
        }
    }
}

/// Writes a line to standard error. An error is ignored, since it could not be reported.
pub fn print_error(line: impl Display) {
    let _ = writeln!(std::io::stderr(), "{line}");
}

/// Writes advice or a warning to standard error, with the program's name before it.
pub fn print_note(line: impl Display) {
    print_error(format_args!("kvctl: {line}"));
}

/// Asks for a password, which a terminal does not show. Without a terminal, it is the next line of
/// standard input. As in etcdctl, the prompt goes to standard output.
///
/// # Errors
/// It cannot be read.
pub fn ask_password(prompt: &str) -> Result<String, Failure> {
    print(prompt.as_bytes())?;
    if std::io::stdin().is_terminal() {
        return rpassword::read_password().map_err(password_failure);
    }
    let password = read_password_line();
    print(b"\n")?;
    password
}

/// Reads a line with a password from standard input.
///
/// # Errors
/// There is none.
pub fn read_password_line() -> Result<String, Failure> {
    let line = std::io::stdin().lines().next();
    line.ok_or_else(|| password_failure("EOF"))?.map_err(password_failure)
}

fn password_failure(why: impl Display) -> Failure {
    Failure::new(Exit::BadArguments, format!("failed to ask password: {why}"))
        .with_hint("it can also be given as name:password")
}

/// The interval at which a progress bar is drawn.
const DRAW_INTERVAL: Duration = Duration::from_millis(500);

/// The width of a progress bar.
const BAR_WIDTH: usize = 40;

/// A progress bar on standard error. It is shown only on a terminal, and removed at the end.
pub struct Progress {
    drawn: Option<Instant>,
}

impl Progress {
    /// Begins a bar.
    pub fn new() -> Progress {
        Progress { drawn: None }
    }

    /// Shows which part is done, from 0 to 1.
    pub fn show(&mut self, part: f64) {
        let is_recent = self.drawn.is_some_and(|drawn| drawn.elapsed() < DRAW_INTERVAL);
        if is_recent || !std::io::stderr().is_terminal() {
            return;
        }
        self.drawn = Some(Instant::now());
        let done = "=".repeat((part * BAR_WIDTH as f64) as usize);
        // An error could not be reported.
        let _ = write!(std::io::stderr(), "\r[{done:BAR_WIDTH$}] {:3.0}%", part * 100.0);
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if self.drawn.is_some() {
            // The brackets, the blank and the percentage take 7 columns.
            let _ = write!(std::io::stderr(), "\r{:width$}\r", "", width = BAR_WIDTH + 7);
        }
    }
}
