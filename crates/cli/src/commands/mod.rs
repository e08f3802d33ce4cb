//! The commands. Each validates its arguments, sends its request, and prints the response.
//!
//! As in etcdctl, arguments are validated before the settings and before any request, so that both
//! tools report the same error first.

mod auth;
mod backup;
mod browse;
mod check;
mod console;
mod del;
mod elect;
mod endpoint;
mod get;
mod lease;
mod lock;
mod maintenance;
mod make_mirror;
mod member;
mod process;
mod put;
mod queue;
mod report;
mod scale_down;
mod snapshot;
mod standby;
mod status;
mod top;
mod txn;
mod undelete;
mod watch;

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;

use balsa_go_syntax::quote;
use bytes::Bytes;
use clap::CommandFactory;
use clap_complete::{Shell, generate};
use tonic::{Code, Status};

use crate::args::{Args, Command, CompletionArgs};
use crate::connection::BoxFuture;
use crate::failure::{ExitKind, Failure};
use crate::print::{Output, Response};
use crate::request::{UNBOUNDED, prefix_end, range_start};
use crate::{terminal, usage};

/// Runs a command.
///
/// # Errors
/// The command failed.
pub(crate) fn run(args: Args) -> Result<(), Failure> {
    if args.version {
        return match args.command {
            None => run_version(),
            Some(_) => {
                Err(Failure::new(ExitKind::Error, "--version cannot be used with a command"))
            }
        };
    }

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| Failure::new(ExitKind::Error, format!("cannot start: {error}")))?;

    let globals = &args.globals;
    // Boxing avoids one huge future for all commands, which is slow to compile.
    let command: BoxFuture<'_> = match args.command {
        Some(Command::Put(ref args)) => Box::pin(put::run(globals, args)),
        Some(Command::Get(ref args)) => Box::pin(get::run(globals, args)),
        Some(Command::Del(ref args)) => Box::pin(del::run(globals, args)),
        Some(Command::Ls(ref args)) => Box::pin(browse::run_ls(globals, args)),
        Some(Command::Find(ref args)) => Box::pin(browse::run_find(globals, args)),
        Some(Command::History(ref args)) => Box::pin(browse::run_history(globals, args)),
        Some(Command::Undelete(ref args)) => Box::pin(undelete::run(globals, args)),
        Some(Command::Txn(ref args)) => Box::pin(txn::run(globals, args)),
        Some(Command::Watch(ref args)) => Box::pin(watch::run(globals, args)),
        Some(Command::Lease(args)) => Box::pin(lease::run(globals, args)),
        Some(Command::Lock(ref args)) => Box::pin(lock::run(globals, args)),
        Some(Command::Elect(ref args)) => Box::pin(elect::run(globals, args)),
        Some(Command::Compaction(ref args)) => Box::pin(maintenance::run_compaction(globals, args)),
        Some(Command::Alarm(args)) => Box::pin(maintenance::run_alarm(globals, args)),
        Some(Command::Defrag(ref args)) => Box::pin(maintenance::run_defrag(globals, args)),
        Some(Command::Snapshot { command }) => Box::pin(snapshot::run(globals, command)),
        Some(Command::Backup { command: None }) => return print_help(&["backup"], &[]),
        Some(Command::Backup { command: Some(command) }) => Box::pin(backup::run(globals, command)),
        Some(Command::Standby { command: None }) => return print_help(&["standby"], &[]),
        Some(Command::Standby { command: Some(command) }) => {
            Box::pin(standby::run(globals, command))
        }
        Some(Command::Fence) => Box::pin(standby::run_fence(globals)),
        Some(Command::Unfence) => Box::pin(standby::run_unfence(globals)),
        Some(Command::Status) => Box::pin(status::run(globals)),
        Some(Command::Report(ref args)) => Box::pin(report::run(globals, args)),
        Some(Command::Endpoint(args)) => Box::pin(endpoint::run(globals, args)),
        Some(Command::Member(args)) => Box::pin(member::run(globals, args)),
        Some(Command::Auth { command }) => Box::pin(auth::run_auth(globals, command)),
        Some(Command::User { command }) => Box::pin(auth::run_user(globals, command)),
        Some(Command::Role { command }) => Box::pin(auth::run_role(globals, command)),
        Some(Command::Completion(ref args)) => return run_completion(args),
        Some(Command::MoveLeader(ref args)) => {
            Box::pin(maintenance::run_move_leader(globals, args))
        }
        Some(Command::MakeMirror(ref args)) => Box::pin(make_mirror::run(globals, args)),
        Some(Command::Check(args)) => Box::pin(check::run(globals, args)),
        Some(Command::Top(ref args)) => Box::pin(top::run(globals, args)),
        Some(Command::Console(ref args)) => Box::pin(console::run(globals, args)),
        Some(Command::Version(_)) => return run_version(),
        Some(Command::Other(words)) => return Err(usage::unknown_command(&words)),
        None => return print_help(&[], &[]),
    };
    runtime.block_on(command)
}

/// The version of the etcd API that this client supports.
const API_VERSION: &str = "3.7";

/// Prints the versions of this client and of the API.
///
/// # Errors
/// Standard output cannot be written.
fn run_version() -> Result<(), Failure> {
    // Scripts that run this program under etcdctl's name compare its version with etcd's.
    let program = std::env::args_os().next().unwrap_or_default();
    let (name, version) = if std::path::Path::new(&program).ends_with("etcdctl") {
        ("etcdctl", format!("{API_VERSION}.0"))
    } else {
        ("kvctl", env!("CARGO_PKG_VERSION").to_owned())
    };
    terminal::print(format!("{name} version: {version}\nAPI version: {API_VERSION}\n").as_bytes())
}

/// The shells by name.
const SHELLS: [(&str, Shell); 4] = [
    ("bash", Shell::Bash),
    ("zsh", Shell::Zsh),
    ("fish", Shell::Fish),
    ("powershell", Shell::PowerShell),
];

/// Prints the completion script of a shell.
///
/// # Errors
/// There is not exactly one argument, or the shell is unknown.
fn run_completion(args: &CompletionArgs) -> Result<(), Failure> {
    let [word] = args.words.as_slice() else {
        let message = format!("accepts 1 arg(s), received {}", args.words.len());
        return Err(Failure::new(ExitKind::Error, message).with_hint(COMPLETION_HINT));
    };
    let shell = SHELLS.iter().find(|(name, _)| OsStr::new(name) == word).ok_or_else(|| {
        let word = quote(word.as_bytes());
        let message = format!("invalid argument {word} for \"kvctl completion\"");
        Failure::new(ExitKind::Error, message).with_hint(COMPLETION_HINT)
    })?;

    let mut script = Vec::new();
    generate(shell.1, &mut Args::command(), "kvctl", &mut script);
    terminal::print(&script)
}

const COMPLETION_HINT: &str = "pass one shell: bash, zsh, fish or powershell";

/// Prints the help of the command at `path`, whose subcommand is missing or unknown. `unknown` has
/// the words that were given in place of a subcommand.
fn print_help(path: &[&str], unknown: &[OsString]) -> Result<(), Failure> {
    if let Some(word) = unknown.first() {
        let command = path.join(" ");
        terminal::print_note(format_args!(
            "{command} has no subcommand {}",
            word.to_string_lossy()
        ));
    }

    let mut command = Args::command();
    command.build();
    let mut found = &mut command;
    for name in path {
        found = found.find_subcommand_mut(name).expect("subcommand path is valid");
    }

    terminal::print(found.render_long_help().to_string().as_bytes())
}

fn print_response(response: &Response, output: Output) -> Result<(), Failure> {
    terminal::print(&response.render(output)?)
}

/// Converts an error from Balsa's Monitor service into a `Failure`. If the server does not
/// implement the service, the message says that the server is not Balsa or is too old.
fn monitor_failure(status: Status) -> Failure {
    match status.code() {
        Code::Unimplemented => {
            Failure::new(ExitKind::Error, "the server is not Balsa, or is an older version")
                .with_hint("`kvctl status` shows the state of any server")
        }
        _ => status.into(),
    }
}

fn bad_arguments(message: &str) -> Failure {
    Failure::new(ExitKind::BadArguments, message)
}

/// Whether `--consistency` selects a serializable read, which a server serves without a quorum.
fn is_serializable(consistency: &str) -> Result<bool, Failure> {
    match consistency {
        "l" => Ok(false),
        "s" => Ok(true),
        other => {
            let quoted = quote(other.as_bytes());
            Err(Failure::new(ExitKind::BadFeature, format!("unknown consistency flag {quoted}"))
                .with_hint("--consistency takes l (linearizable) or s (serializable)"))
        }
    }
}

fn bytes(word: &OsStr) -> Bytes {
    Bytes::copy_from_slice(word.as_bytes())
}

/// Returns the key and the range end that the arguments and flags select. The end is empty for a
/// single key. `missing` is the error message if there is no key.
fn parse_range(
    words: &[OsString],
    prefix: bool,
    from_key: bool,
    missing: &str,
) -> Result<(Bytes, Bytes), Failure> {
    let Some(first) = words.first() else { return Err(bad_arguments(missing)) };
    if prefix && from_key {
        return Err(bad_arguments(
            "`--prefix` and `--from-key` cannot be set at the same time, choose one",
        ));
    }

    let key = bytes(first);
    match words.get(1) {
        Some(_) if prefix || from_key => Err(bad_arguments(
            "too many arguments, only accept one argument when `--prefix` or `--from-key` is set",
        )),
        Some(end) => Ok((key, bytes(end))),
        None if prefix => Ok((range_start(&key), prefix_end(&key))),
        None if from_key => Ok((range_start(&key), UNBOUNDED)),
        None => Ok((key, Bytes::new())),
    }
}
