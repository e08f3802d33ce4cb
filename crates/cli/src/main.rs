//! `kvctl`, the command line client.
//!
//! kvctl reads and writes the keys of a Balsa or etcd cluster and shows the cluster's state. Its
//! commands, flags, environment variables, output formats, errors and exit codes match etcdctl's,
//! so existing scripts keep working. kvctl's additional hints go to stderr, with the prefix
//! `kvctl:`.
//!
//! [`args`] defines the command line, [`settings`] the effective settings. [`commands`] sends the
//! requests over a [`connection`], and [`print`](mod@print) formats the responses.

#![allow(unnameable_types, reason = "a binary has no public API")]

mod args;
mod commands;
mod connection;
mod failure;
mod print;
mod request;
mod settings;
mod terminal;
mod usage;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::Parser;
use clap::error::ErrorKind;

use crate::args::{Args, Command};
use crate::failure::{ExitKind, Failure};

fn main() -> ExitCode {
    let raw = expand_abbreviation(std::env::args_os().collect());
    let outcome = match Args::try_parse_from(&raw) {
        Ok(args) => commands::run(args),
        Err(error)
            if matches!(error.kind(), ErrorKind::DisplayHelp | ErrorKind::DisplayVersion) =>
        {
            terminal::print(error.to_string().as_bytes())
        }
        Err(error) => {
            let message = usage::describe(&error, raw.get(1..).unwrap_or_default());
            let failure = Failure {
                hint: usage::suggest_flag(&error),
                ..Failure::new(ExitKind::Error, message)
            };
            report(&failure);
            if let Some(usage) = usage::usage(&error) {
                terminal::print_error(usage);
            }
            return ExitCode::from(failure.exit.code());
        }
    };

    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            report(&failure);
            ExitCode::from(failure.exit.code())
        }
    }
}

/// Expands an abbreviated command name in the command line.
fn expand_abbreviation(mut raw: Vec<OsString>) -> Vec<OsString> {
    if let Ok(Args { command: Some(Command::Other(words)), .. }) = Args::try_parse_from(&raw)
        && let Some(name) = words.first().and_then(|word| usage::complete_command(word))
    {
        // An unknown command captures the rest of the command line verbatim.
        let at = raw.len() - words.len();
        raw[at] = name.into();
    }
    raw
}

/// Prints the failure and its hint.
fn report(failure: &Failure) {
    if let Some(message) = &failure.message {
        terminal::print_error(format_args!("Error: {message}"));
    }
    if let Some(hint) = &failure.hint {
        terminal::print_note(hint);
    }
}
