//! `watch`: prints changes as they happen, and runs a command for each.
//!
//! With `--interactive`, each line of stdin starts a watch. All watches run concurrently until the
//! input ends.

use std::ffi::{OsStr, OsString};
use std::io::BufRead;
use std::thread;

use balsa_client::grpc::Watcher;
use balsa_go_syntax::quote;
use balsa_proto::etcdserverpb::{WatchCreateRequest, WatchResponse};
use balsa_proto::mvccpb::Event;
use bytes::Bytes;
use clap::Parser;
use tokio::sync::mpsc;
use tokio::task::{JoinSet, LocalSet};

use super::txn::split_words;
use super::{bad_arguments, bytes, print_response, process};
use crate::args::{GlobalFlags, WatchArgs};
use crate::connection;
use crate::failure::{ExitKind, Failure};
use crate::print::{Response, event_type};
use crate::request::{prefix_end, range_start};
use crate::settings::{Settings, argument_variable};
use crate::{terminal, usage};

const BAD_ARGUMENT_COUNT: &str = "bad number of arguments";

/// Prints changes until the server or a signal ends the watch.
///
/// # Errors
/// The arguments are invalid, the server canceled the watch, or a command failed.
pub(crate) async fn run(globals: &GlobalFlags, args: &WatchArgs) -> Result<(), Failure> {
    let range = WatchEnv::read()?;
    if args.interactive {
        let settings = Settings::resolve(globals)?;
        settings.output.reject_table()?;
        return LocalSet::new().run_until(run_interactive(&settings, &range)).await;
    }

    let ends_with_separator = std::env::args_os().next_back().is_some_and(|word| word == "--");
    let request = Request::new(args, &range, ends_with_separator)?;
    let settings = Settings::resolve(globals)?;
    settings.output.reject_table()?;
    let watcher = request.watcher(&settings)?;

    // Only `--interactive` can request progress, so nothing is sent on this channel.
    let (_progress, requests) = mpsc::channel(1);
    print(watcher, &request.command, &settings, requests).await?;
    Err(Failure::new(ExitKind::Interrupted, "watch is canceled by the server"))
}

/// The key and range end from the environment, used in place of the arguments.
struct WatchEnv(Vec<OsString>);

impl WatchEnv {
    fn read() -> Result<WatchEnv, Failure> {
        match (argument_variable("WATCH_KEY"), argument_variable("WATCH_RANGE_END")) {
            (None, Some(end)) => Err(bad_arguments(&format!(
                "ETCDCTL_WATCH_KEY is empty but got ETCDCTL_WATCH_RANGE_END={}",
                quote(&bytes(&end))
            ))),
            (key, end) => Ok(WatchEnv(key.into_iter().chain(end).collect())),
        }
    }
}

/// What to watch, and what to do with the changes.
#[derive(Debug)]
struct Request {
    /// The key, and optionally the range end.
    words: Vec<OsString>,
    /// The command to run for each change. Empty if there is none.
    command: Vec<OsString>,
    prefix: bool,
    revision: i64,
    prev_kv: bool,
    progress_notify: bool,
}

impl Request {
    /// Combines the arguments with the environment.
    ///
    /// # Errors
    /// The key is missing or given twice, or no command follows the separator `--`.
    fn new(
        args: &WatchArgs,
        range: &WatchEnv,
        ends_with_separator: bool,
    ) -> Result<Request, Failure> {
        if args.command.is_empty() && ends_with_separator {
            return Err(bad_arguments(&format!(
                "{BAD_ARGUMENT_COUNT} (found separator --, but no commands)"
            )));
        }

        let words = match (args.words.as_slice(), range.0.as_slice()) {
            ([], []) => return Err(bad_arguments(BAD_ARGUMENT_COUNT)),
            (words, []) => words,
            ([], range) => range,
            _ => {
                return Err(bad_arguments(&format!(
                    "{BAD_ARGUMENT_COUNT} (found conflicting environment key)"
                )));
            }
        };

        Ok(Request {
            words: words.to_vec(),
            command: args.command.clone(),
            prefix: args.prefix,
            revision: args.rev,
            prev_kv: args.prev_kv,
            progress_notify: args.progress_notify,
        })
    }

    /// Prepares the watch.
    ///
    /// # Errors
    /// There are too many arguments, or an endpoint is malformed.
    fn watcher(&self, settings: &Settings) -> Result<Watcher, Failure> {
        let (key, range_end) = match self.words.as_slice() {
            [_, _] if self.prefix => {
                return Err(bad_arguments("`range_end` and `--prefix` are mutually exclusive"));
            }
            [key] if self.prefix => (range_start(&bytes(key)), prefix_end(&bytes(key))),
            [key] => (bytes(key), Bytes::new()),
            [key, end] => (bytes(key), bytes(end)),
            // With more arguments, etcdctl would watch only the first key. kvctl rejects them
            // instead.
            _ => return Err(bad_arguments(BAD_ARGUMENT_COUNT)),
        };

        let request = WatchCreateRequest {
            key,
            range_end,
            start_revision: self.revision,
            prev_kv: self.prev_kv,
            progress_notify: self.progress_notify,
            ..Default::default()
        };
        connection::watch(settings, request)
    }
}

/// Prints changes until the server cancels the watch. For each message on the channel `requests`,
/// asks the server for a progress notification.
///
/// # Errors
/// No connection is possible with these settings, or a command failed.
async fn print(
    mut watcher: Watcher,
    command: &[OsString],
    settings: &Settings,
    mut requests: mpsc::Receiver<()>,
) -> Result<(), Failure> {
    loop {
        let response = tokio::select! {
            response = watcher.next() => match response.map_err(Failure::from) {
                Err(failure) if failure.exit == ExitKind::Error => {
                    print_cancellation(failure.message());
                    return Ok(());
                }
                response => response?,
            },
            Some(()) = requests.recv() => {
                watcher.request_progress();
                continue;
            }
        };

        let revision = response.header.as_ref().map_or(0, |header| header.revision);
        let is_canceled = response.canceled;
        if is_canceled {
            print_cancellation(cancel_reason(&response));
            if response.compact_revision > 0 {
                terminal::print_note(format_args!(
                    "the changes before revision {} were compacted: read the keys again, and watch from that read's revision",
                    response.compact_revision
                ));
            }
        } else if response.events.is_empty() {
            terminal::print(format!("progress notify: {revision}\n").as_bytes())?;
        }

        let response = Response::Watch(response);
        print_response(&response, settings.output)?;
        if is_canceled {
            return Ok(());
        }

        if let (Response::Watch(response), false) = (response, command.is_empty()) {
            for event in &response.events {
                run_command(command, revision, event).await?;
            }
        }
    }
}

fn print_cancellation(reason: &str) {
    terminal::print_error(format_args!("watch was canceled ({reason})"));
}

/// Runs the user's command for one change.
///
/// # Errors
/// The command could not be started, or failed.
async fn run_command(command: &[OsString], revision: i64, event: &Event) -> Result<(), Failure> {
    let kv = event.kv.clone().unwrap_or_default();
    let variables = [
        ("ETCD_WATCH_REVISION", revision.to_string()),
        ("ETCD_WATCH_EVENT_TYPE", quote(event_type(event).as_bytes())),
        ("ETCD_WATCH_KEY", quote(&kv.key)),
        ("ETCD_WATCH_VALUE", quote(&kv.value)),
    ];

    let ended = match process::start(command, &variables) {
        Ok(mut child) => match child.wait().await {
            Ok(status) => process::check(status).map_err(|failure| failure.message().to_owned()),
            Err(error) => Err(error.to_string()),
        },
        Err(error) => Err(error),
    };

    ended.map_err(|error| {
        let words: Vec<String> = command.iter().map(|word| quote(&bytes(word))).collect();
        terminal::print_error(format_args!("command [{}] error ({error})", words.join(" ")));
        Failure::reported()
    })
}

/// The capacity of the queue of input lines.
const LINE_QUEUE_CAPACITY: usize = 16;

/// Starts a watch for each line of standard input.
///
/// # Errors
/// The input has ended, a line is malformed, or a command has failed.
async fn run_interactive(settings: &Settings, range: &WatchEnv) -> Result<(), Failure> {
    let mut lines = read_lines();
    let mut watches = JoinSet::new();
    let mut progress: Vec<mpsc::Sender<()>> = Vec::new();

    loop {
        let line = tokio::select! {
            Some(ended) = watches.join_next() => match ended {
                // One canceled watch does not stop the others.
                Ok(Ok(())) => continue,
                Ok(Err(failure)) => return Err(failure),
                Err(error) => return Err(Failure::new(ExitKind::Error, error)),
            },
            line = lines.recv() => line.unwrap_or_else(|| Err("EOF".to_owned())),
        };

        let line = line.map_err(|error| {
            Failure::new(
                ExitKind::InvalidInput,
                format!("error reading watch request line: {error}"),
            )
        })?;

        let words = split_words(&line)?;
        match words.first().and_then(|word| word.to_str()) {
            None => terminal::print_error(format_args!(
                "Invalid command: {line} (watch and progress supported)"
            )),
            Some("watch") if words.len() < 2 && range.0.is_empty() => terminal::print_error(
                format_args!("Invalid command {line} (command type or key is not provided)"),
            ),
            Some("watch") => {
                let request = parse_line(&words, range)?;
                match request.watcher(settings) {
                    Ok(watcher) => {
                        let (sender, requests) = mpsc::channel(1);
                        progress.push(sender);
                        let settings = settings.clone();
                        watches.spawn_local(async move {
                            print(watcher, &request.command, &settings, requests).await
                        });
                    }
                    Err(failure) => terminal::print_error(format_args!(
                        "Invalid command {line} ({})",
                        failure.message()
                    )),
                }
            }
            Some("progress") => {
                progress.retain(|watch| !watch.is_closed());
                for watch in &progress {
                    // If a request is already queued, its response is enough.
                    let _ = watch.try_send(());
                }
            }
            Some(_) => {
                terminal::print_error(format_args!("Invalid command {line} (only support watch)"))
            }
        }
    }
}

/// Parses a line such as `watch key --prefix -- echo changed`.
fn parse_line(words: &[OsString], range: &WatchEnv) -> Result<Request, Failure> {
    let args = WatchArgs::try_parse_from(words)
        .map_err(|error| bad_arguments(&usage::describe(&error, &words[1..])))?;
    let ends_with_separator = words.last().is_some_and(|word| word == OsStr::new("--"));
    Request::new(&args, range, ends_with_separator)
}

/// Reads stdin on a dedicated thread, since reads block. The thread lives until the process exits.
fn read_lines() -> mpsc::Receiver<Result<String, String>> {
    let (sender, lines) = mpsc::channel(LINE_QUEUE_CAPACITY);
    thread::spawn(move || {
        for line in std::io::stdin().lock().lines() {
            let line = line.map_err(|error| error.to_string());
            let is_last = line.is_err();
            if sender.blocking_send(line).is_err() || is_last {
                return;
            }
        }
    });
    lines
}

/// Why the server canceled a watch.
pub(super) fn cancel_reason(response: &WatchResponse) -> &str {
    match response {
        WatchResponse { compact_revision: 1.., .. } => COMPACTED,
        WatchResponse { cancel_reason, .. } if !cancel_reason.is_empty() => cancel_reason,
        _ => "etcdserver: mvcc: required revision is a future revision",
    }
}

/// etcd's error for a revision that was compacted.
pub(super) const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";

#[cfg(test)]
mod tests {
    use super::*;

    fn request(line: &str, range: &[&str]) -> Result<Request, Failure> {
        let words = split_words(line).expect("split line");
        parse_line(&words, &WatchEnv(range.iter().map(Into::into).collect()))
    }

    fn message(line: &str, range: &[&str]) -> String {
        let settings =
            Settings::resolve(&GlobalFlags::default()).expect("resolve default settings");
        let watcher = request(line, range).and_then(|request| request.watcher(&settings));
        watcher.expect_err("malformed line is rejected").message().to_owned()
    }

    #[test]
    fn the_words_before_the_separator_are_the_range() {
        let found = request("watch a --rev 3 b -- echo a b --rev", &[]).expect("parse watch line");
        assert_eq!(found.words, ["a", "b"]);
        assert_eq!(found.command, ["echo", "a", "b", "--rev"]);
        assert_eq!(found.revision, 3);
    }

    #[test]
    fn the_environment_replaces_the_arguments() {
        let found = request("watch -- echo", &["a", "b"]).expect("parse watch line");
        assert_eq!((found.words.len(), found.command.len()), (2, 1));
        assert_eq!(request("watch", &["a"]).expect("parse watch line").words, ["a"]);
    }

    #[test]
    fn errors_match_etcdctl() {
        for (line, range, error) in [
            ("watch", &[][..], "bad number of arguments"),
            ("watch --rev 1", &[], "bad number of arguments"),
            ("watch a b c", &[], "bad number of arguments"),
            ("watch a --", &[], "bad number of arguments (found separator --, but no commands)"),
            ("watch a", &["b"], "bad number of arguments (found conflicting environment key)"),
            ("watch a b --prefix", &[], "`range_end` and `--prefix` are mutually exclusive"),
            ("watch a --bogus", &[], "unknown flag: --bogus"),
        ] {
            assert_eq!(message(line, range), error, "{line}");
        }
    }
}
