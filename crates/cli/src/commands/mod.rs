//! The commands. Each checks its arguments, sends its request, and prints the response.
//!
//! Arguments are checked before the settings and before any request, as in etcdctl, so that the
//! first error is the same.

mod auth;
mod check;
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
mod snapshot;
mod top;
mod txn;
mod watch;

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;

use clap::CommandFactory;
use clap_complete::{Shell, generate};
use etcd_client::proto::PbResponseHeader;
use proto::etcdserverpb::ResponseHeader;

use crate::args::{Args, Command, CompletionArgs};
use crate::failure::{Exit, Failure};
use crate::go::{parse_uint, quote};
use crate::print::{Output, Response};
use crate::{terminal, usage};

/// Runs a command.
///
/// # Errors
/// The errors of the command.
pub fn run(args: Args) -> Result<(), Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| Failure::new(Exit::Error, format!("cannot start: {error}")))?;
    runtime.block_on(async {
        let globals = &args.globals;
        match args.command {
            Some(Command::Put(args)) => put::run(globals, &args).await,
            Some(Command::Get(args)) => get::run(globals, &args).await,
            Some(Command::Del(args)) => del::run(globals, &args).await,
            Some(Command::Txn(args)) => txn::run(globals, &args).await,
            Some(Command::Watch(args)) => watch::run(globals, &args).await,
            Some(Command::Lease(args)) => lease::run(globals, args).await,
            Some(Command::Lock(args)) => lock::run(globals, &args).await,
            Some(Command::Elect(args)) => elect::run(globals, &args).await,
            Some(Command::Compaction(args)) => maintenance::run_compaction(globals, &args).await,
            Some(Command::Alarm(args)) => maintenance::run_alarm(globals, args).await,
            Some(Command::Defrag(args)) => maintenance::run_defrag(globals, &args).await,
            Some(Command::Snapshot { command }) => snapshot::run(globals, command).await,
            Some(Command::Endpoint(args)) => endpoint::run(globals, args).await,
            Some(Command::Member(args)) => member::run(globals, args).await,
            Some(Command::Auth { command }) => auth::run_auth(globals, command).await,
            Some(Command::User { command }) => auth::run_user(globals, command).await,
            Some(Command::Role { command }) => auth::run_role(globals, command).await,
            Some(Command::Completion(args)) => run_completion(&args),
            Some(Command::MoveLeader(args)) => maintenance::run_move_leader(globals, &args).await,
            Some(Command::MakeMirror(args)) => make_mirror::run(globals, &args).await,
            Some(Command::Check(args)) => check::run(globals, args).await,
            Some(Command::Top(args)) => top::run(globals, &args).await,
            Some(Command::Version(_)) => run_version(),
            Some(Command::Other(words)) => Err(usage::unknown_command(&words)),
            None => print_help(&[], &[]),
        }
    })
}

/// The version of the etcd API that this client supports.
const API_VERSION: &str = "3.6";

/// Prints the versions of this client and of the API.
///
/// # Errors
/// Standard output cannot be written.
fn run_version() -> Result<(), Failure> {
    let version = env!("CARGO_PKG_VERSION");
    terminal::print(format!("kvctl version: {version}\nAPI version: {API_VERSION}\n").as_bytes())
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
        return Err(Failure::new(Exit::Error, message).with_hint(COMPLETION_HINT));
    };
    let shell = SHELLS.iter().find(|(name, _)| OsStr::new(name) == word).ok_or_else(|| {
        let word = quote(word.as_bytes());
        let message = format!("invalid argument {word} for \"kvctl completion\"");
        Failure::new(Exit::Error, message).with_hint(COMPLETION_HINT)
    })?;
    let mut script = Vec::new();
    generate(shell.1, &mut Args::command(), "kvctl", &mut script);
    terminal::print(&script)
}

const COMPLETION_HINT: &str = "name one shell: bash, zsh, fish or powershell";

/// Prints the help of the command at `path`. Used if it needs a subcommand, and none or an
/// `unknown` one is given.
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
        found = found.find_subcommand_mut(name).expect("the path consists of existing commands");
    }
    terminal::print(found.render_long_help().to_string().as_bytes())
}

fn print_response(response: &Response, output: Output) -> Result<(), Failure> {
    terminal::print(&response.render(output)?)
}

/// Converts a header to the client library's type.
fn header(header: ResponseHeader) -> PbResponseHeader {
    PbResponseHeader {
        cluster_id: header.cluster_id,
        member_id: header.member_id,
        revision: header.revision,
        raft_term: header.raft_term,
    }
}

fn bad_arguments(message: &str) -> Failure {
    Failure::new(Exit::BadArguments, message)
}

/// Whether the flag `--consistency` asks for a serializable read: one that a server answers without
/// a quorum.
fn is_serializable(consistency: &str) -> Result<bool, Failure> {
    match consistency {
        "l" => Ok(false),
        "s" => Ok(true),
        other => {
            let quoted = quote(other.as_bytes());
            Err(Failure::new(Exit::BadFeature, format!("unknown consistency flag {quoted}"))
                .with_hint("--consistency takes l (linearizable) or s (serializable)"))
        }
    }
}

/// Parses the id of a member, which is in hexadecimal.
fn member_id(word: &OsStr) -> Result<u64, String> {
    parse_uint(&word.to_string_lossy(), 16)
}

fn bytes(word: &OsStr) -> Vec<u8> {
    word.as_bytes().to_vec()
}

/// The keys that a command reads or deletes, beginning with a first key.
#[derive(Debug, PartialEq, Eq)]
enum Range {
    /// Only the first key.
    Key,
    /// All keys from the first one up to this one, exclusive.
    To(Vec<u8>),
    /// All keys that have the first key as a prefix.
    Prefix,
    /// All keys from the first one on.
    From,
}

/// Parses the first key and the range from the arguments and flags. `missing` is the error text if
/// there is no key.
fn parse_range(
    words: &[OsString],
    prefix: bool,
    from_key: bool,
    missing: &str,
) -> Result<(Vec<u8>, Range), Failure> {
    let Some(first) = words.first() else { return Err(bad_arguments(missing)) };
    if prefix && from_key {
        return Err(bad_arguments(
            "`--prefix` and `--from-key` cannot be set at the same time, choose one",
        ));
    }
    let key = bytes(first);
    // An empty key means all keys. The server rejects an empty key, so the range begins with the
    // smallest possible one.
    let all = key.is_empty() && (prefix || from_key);
    match words.get(1) {
        Some(_) if prefix || from_key => Err(bad_arguments(
            "too many arguments, only accept one argument when `--prefix` or `--from-key` is set",
        )),
        Some(end) => Ok((key, Range::To(bytes(end)))),
        None if all => Ok((vec![0], Range::From)),
        None if prefix => Ok((key, Range::Prefix)),
        None if from_key => Ok((key, Range::From)),
        None => Ok((key, Range::Key)),
    }
}
