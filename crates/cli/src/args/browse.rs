//! The arguments of `ls`, `find`, `history` and `console`. These commands work only with a Balsa
//! cluster, not with etcd.

use std::ffi::OsString;

use clap::Parser;

use super::{boolean, number};

/// Which state to read.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ReadArgs {
    /// Read at this revision; 0 means the latest.
    #[arg(long, default_value = "0", value_parser = number, allow_hyphen_values = true)]
    pub rev: i64,

    /// l: linearizable; s: serializable, served locally without a quorum.
    #[arg(long, default_value = "l", allow_hyphen_values = true)]
    pub consistency: String,

    /// Maximum number of results; 0 means no limit.
    #[arg(long, default_value = "0")]
    pub limit: usize,
}

/// `ls [PREFIX]`
#[derive(Clone, Debug, Parser)]
pub(crate) struct LsArgs {
    /// The directory to list (default: the top level).
    pub prefix: Option<OsString>,

    /// Also print the size of each value, and the number of keys in each directory.
    #[arg(short, long, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
    pub long: bool,

    #[command(flatten)]
    pub read: ReadArgs,
}

/// `find TEXT [PREFIX]`
#[derive(Clone, Debug, Parser)]
pub(crate) struct FindArgs {
    /// The substring to find.
    pub text: OsString,

    /// Search only the keys with this prefix.
    pub prefix: Option<OsString>,

    /// Search the values as well as the keys, and print an excerpt of each matching value.
    #[arg(long, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
    pub values: bool,

    /// Ignore the case of letters.
    #[arg(short, long, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
    pub ignore_case: bool,

    #[command(flatten)]
    pub read: ReadArgs,
}

/// `history KEY`
#[derive(Clone, Debug, Parser)]
pub(crate) struct HistoryArgs {
    /// The key, which may have been deleted.
    // The id `key` belongs to the global flag.
    #[arg(id = "KEY")]
    pub key: OsString,

    /// Also print the value of each version.
    #[arg(long, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
    pub values: bool,

    #[command(flatten)]
    pub read: ReadArgs,
}

/// `console`
#[derive(Clone, Debug, Parser)]
pub(crate) struct ConsoleArgs {
    /// The port on 127.0.0.1; 0 picks a free one.
    #[arg(long, default_value = "0")]
    pub port: u16,

    /// Reject all calls that change anything.
    #[arg(long, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
    pub read_only: bool,
}
