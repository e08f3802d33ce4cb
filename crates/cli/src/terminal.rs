//! Terminal I/O: stdout, stderr and password prompts.

use std::fmt::Display;
use std::fs::File;
use std::io::{IsTerminal, Write};
use std::os::fd::AsFd;

use crate::failure::{ExitKind, Failure};

/// Writes to standard output.
///
/// # Errors
/// The write failed. A broken pipe ends the command silently and successfully.
pub(crate) fn print(bytes: &[u8]) -> Result<(), Failure> {
    let mut out = std::io::stdout().lock();
    match out.write_all(bytes).and_then(|()| out.flush()) {
        Ok(()) => Ok(()),
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => {
            Err(Failure { exit: ExitKind::OutputClosed, ..Failure::reported() })
        }
        Err(error) => Err(output_failure(error)),
    }
}

fn output_failure(error: impl Display) -> Failure {
    Failure::new(ExitKind::Error, format!("cannot write to standard output: {error}"))
}

/// Takes standard output for binary data. Whatever is [printed](print()) from now on, such as a
/// password prompt, goes to stderr.
///
/// # Errors
/// It is a terminal, or the descriptors cannot be duplicated. `what` names the data in the error.
pub(crate) fn take_stdout(what: &str) -> Result<File, Failure> {
    // A terminal would change the line breaks in the data.
    if std::io::stdout().is_terminal() {
        return Err(Failure::new(
            ExitKind::BadArguments,
            format!("cannot write {what} to a terminal"),
        )
        .with_hint("redirect the output, and run `kubectl exec` or `docker exec` without -t"));
    }
    let output = std::io::stdout().as_fd().try_clone_to_owned().map_err(output_failure)?;
    rustix::stdio::dup2_stdout(std::io::stderr()).map_err(output_failure)?;
    Ok(output.into())
}

/// Writes a line to stderr. Errors are ignored, since there is nowhere to report them.
pub(crate) fn print_error(line: impl Display) {
    let _ = writeln!(std::io::stderr(), "{line}");
}

/// Writes a hint or warning to stderr, prefixed with `kvctl:`.
pub(crate) fn print_note(line: impl Display) {
    print_error(format_args!("kvctl: {line}"));
}

/// Prompts for a password without echoing it. Without a terminal, reads the next line of stdin. As
/// in etcdctl, the prompt goes to stdout.
///
/// # Errors
/// The password cannot be read.
pub(crate) fn ask_password(prompt: &str) -> Result<String, Failure> {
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
/// Stdin is closed or unreadable.
pub(crate) fn read_password_line() -> Result<String, Failure> {
    let line = std::io::stdin().lines().next();
    let line = line.ok_or_else(|| password_failure("EOF"))?.map_err(password_failure)?;
    Ok(balsa_input::password(&line).to_owned())
}

fn password_failure(why: impl Display) -> Failure {
    Failure::new(ExitKind::BadArguments, format!("failed to ask password: {why}"))
        .with_hint("the password can also be given as name:password")
}
