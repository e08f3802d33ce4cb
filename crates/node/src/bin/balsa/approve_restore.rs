//! `balsa approve-restore`: lets a waiting member restore the file in its `--restore-from`.

use std::fs;

use balsa_node::replica::{DataDir, PendingRestore};

use crate::flags::table::{Flag, Kind, implemented};
use crate::flags::{FlagError, Values, parse_args};
use crate::help;
use crate::offline::{DATA_DIR, data_dir, unreadable};

const YES: Flag =
    implemented("yes", Kind::Bool, "false", "approve the restore, instead of only describing it");

pub(crate) const FLAGS: &[Flag] = &[DATA_DIR, YES];

/// Takes the rest of the command line, and returns what to print.
pub(crate) fn run(line: impl IntoIterator<Item = String>) -> Result<String, FlagError> {
    let line = parse_args(line, FLAGS, 0)?;
    if line.help {
        return Ok(help::approve_restore_usage());
    }

    let values = Values::verbatim(line.flags);
    let path = data_dir(&values)?;
    let directory = DataDir::from(path);
    let Some(pending) = directory.pending_restore().map_err(unreadable)? else {
        return Err(FlagError::Unavailable(format!(
            "no member waits for the approval of a restore in {path}. A member that does logs \
             `waiting to restore the cluster`, with this command"
        )));
    };

    let description = describe(&pending);
    if !values.get(YES).switch()? {
        return Ok(description + "To restore it, add --yes\n");
    }
    directory.approve_restore().map_err(unreadable)?;
    Ok(description + "Approved. The member's log shows the progress\n")
}

fn describe(PendingRestore { file, why, .. }: &PendingRestore) -> String {
    // The path may be relative to the member's working directory, or be in another container.
    let modified = fs::metadata(file).and_then(|metadata| metadata.modified());
    let modified = modified
        .map(|time| format!(", last modified at {}", humantime::format_rfc3339_seconds(time)));
    format!(
        "Backup: {}{}\n\
         It needs an approval, because {why}\n\
         Every write since that backup is lost\n",
        file.display(),
        modified.unwrap_or_default()
    )
}
