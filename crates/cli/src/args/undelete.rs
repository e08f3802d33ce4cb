//! The arguments of `undelete`.

use std::ffi::OsString;

use balsa_backup::undelete::Before;
use balsa_client::kv::Revision;
use clap::Parser;

use super::backup::KeyArg;
use super::boolean;

/// `undelete [PREFIX]...`
#[derive(Clone, Debug, Parser)]
pub(crate) struct UndeleteArgs {
    /// Select the keys with this prefix; "" selects all keys.
    #[arg(value_name = "PREFIX", required_unless_present = "pattern")]
    pub prefixes: Vec<OsString>,

    /// Select the keys that match, where * stands for any text and ? for one byte. May be repeated.
    #[arg(long)]
    pub pattern: Vec<OsString>,

    /// Read from a snapshot file or an archive, instead of the cluster's history.
    #[arg(long, value_name = "FILE|ARCHIVE")]
    pub from: Option<String>,

    /// The keys of an encrypted backup.
    #[command(flatten)]
    pub key: KeyArg,

    /// Put back the keys that existed just before a revision, a time, or the `last` deletion.
    /// Without this, the deletions are listed.
    #[arg(long, value_name = "REVISION|TIME|last", value_parser = before)]
    pub before: Option<Before>,

    /// Also replace the values of keys that exist.
    #[arg(long, requires = "before", value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
    pub overwrite: bool,

    /// Show what would come back, and change nothing.
    #[arg(long, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
    pub dry_run: bool,
}

fn before(text: &str) -> Result<Before, String> {
    if text == "last" {
        return Ok(Before::LastDeletion);
    }
    match text.parse() {
        Ok(revision) => Ok(Before::Revision(Revision(revision))),
        Err(_) => text
            .parse()
            .map(Before::Time)
            .map_err(|advice| format!("name a revision or `last`, or {advice}")),
    }
}
