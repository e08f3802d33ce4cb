//! `balsa inspect` and `balsa export`: the commands that read a stopped member's data directory.
//! Each takes the rest of the command line, and returns what to print.

use std::path::Path;

use balsa_backup::ProgressBar;
use balsa_node::backup::{self, ExportError, ExportReport, RescueOptions};
use balsa_node::replica::membership::members;
use balsa_node::replica::offline::{ReplayError, StoppedMember};
use balsa_raft_core::Index;
use balsa_raft_storage::StorageError;
use serde_json::{Map, Value, json};

use crate::flags::table::{BACKUP_KEY_FILE, Flag, Kind, implemented};
use crate::flags::{FlagError, Values, key_file, parse_args};
use crate::help;

pub(crate) const DATA_DIR: Flag =
    implemented("data-dir", Kind::Text, "", "the member's data directory");
const WRITE_OUT: Flag =
    implemented("write-out", Kind::Text, "simple", "the output format: simple or json");
const TO_INDEX: Flag =
    implemented("to-index", Kind::Number, "", "the last log entry to include; all if not set");
const SKIP_DAMAGED: Flag = implemented(
    "skip-damaged",
    Kind::Bool,
    "false",
    "leave out the keys in damaged blocks, and list them",
);

const SKIP_HINT: &str =
    "If only some blocks of the state are damaged, --skip-damaged exports the other keys";

pub(crate) const INSPECT_FLAGS: &[Flag] = &[DATA_DIR, WRITE_OUT];
pub(crate) const EXPORT_FLAGS: &[Flag] = &[
    DATA_DIR,
    TO_INDEX,
    SKIP_DAMAGED,
    BACKUP_KEY_FILE.with_help("a key file from `age-keygen`, whose last key encrypts FILE"),
];

pub(crate) fn inspect(line: impl IntoIterator<Item = String>) -> Result<String, FlagError> {
    let line = parse_args(line, INSPECT_FLAGS, 0)?;
    if line.help {
        return Ok(help::inspect_usage());
    }

    let values = Values::verbatim(line.flags);
    let format = match values.text(WRITE_OUT) {
        "simple" => as_text,
        "json" => as_json,
        _ => return Err(values.get(WRITE_OUT).invalid("it must be simple or json")),
    };

    let member = StoppedMember::open(data_dir(&values)?).map_err(unreadable)?;
    Ok(format(&member, fields(&member).map_err(unreadable)?))
}

pub(crate) fn export(line: impl IntoIterator<Item = String>) -> Result<String, FlagError> {
    let line = parse_args(line, EXPORT_FLAGS, 1)?;
    if line.help {
        return Ok(help::export_usage());
    }

    let values = Values::verbatim(line.flags);
    let [file] = &line.words[..] else {
        return Err(FlagError::Usage("name the backup file to write".to_owned()));
    };

    let last = values.given(TO_INDEX).map(|index| index.number()).transpose()?;
    let skip_damaged = values.get(SKIP_DAMAGED).switch()?;
    let options = RescueOptions { last: last.map(Index), skip_damaged };
    let keys = key_file(&values)?;

    let mut bar = ProgressBar::new();
    // Show the bar now, because no progress is reported while the state is being rebuilt.
    bar.show(0.0);
    let progress = &mut |fraction| bar.show(fraction);
    let data_dir = data_dir(&values)?;
    let exported = match keys {
        Some(keys) => backup::rescue_encrypted(data_dir, Path::new(file), keys, options, progress),
        None => backup::rescue(data_dir, Path::new(file), options, progress),
    };
    match exported {
        Ok(report) if !report.is_complete && !skip_damaged => {
            Ok(format!("{}{SKIP_HINT}\n", describe_export(file, &report)))
        }
        Ok(report) => Ok(describe_export(file, &report)),
        Err(error @ ExportError::NoHistory { .. }) if !skip_damaged => {
            Err(FlagError::Unavailable(format!("{SKIP_HINT}. Otherwise {error}")))
        }
        Err(
            error @ ExportError::Replay(
                ReplayError::Entry { index, .. } | ReplayError::NeedsDamagedData { index, .. },
            ),
        ) => {
            let before = index.prev();
            Err(FlagError::Unavailable(format!(
                "{error}\nTo stop before it, use --to-index {before}"
            )))
        }
        Err(error) => Err(FlagError::Unavailable(error.to_string())),
    }
}

fn describe_export(file: &str, report: &ExportReport) -> String {
    let ExportReport { index, unconfirmed_entries, omitted_entries, revision, keys, .. } = report;
    let mut lines = vec![
        format!("Exported {file} up to index {index}"),
        format!(
            "revision: {revision}, keys: {keys}, entries left out: {omitted_entries}, \
             included beyond the commit index: {unconfirmed_entries}"
        ),
    ];

    if !report.is_complete {
        lines.push(format!(
            "Warning: the history ends at index {}, and later writes are missing even if they \
             were acknowledged:",
            index.0 + omitted_entries
        ));
    } else if !report.damage.is_empty() {
        lines.push("The history reaches the end of the log, but the directory is damaged:".into());
    }
    lines.extend(report.damage.iter().map(|what| format!("  {what}")));

    if let Some(lost) = &report.lost_keys {
        let keys =
            if lost.is_empty() { "but has all current keys" } else { "and lacks these keys:" };
        lines.push(format!("Warning: the backup has no old revisions, {keys}"));
        lines.extend(lost.iter().map(|keys| format!("  {keys}")));
    }
    lines.join("\n") + "\n"
}

pub(crate) fn data_dir(values: &Values) -> Result<&str, FlagError> {
    match values.text(DATA_DIR) {
        "" => Err(FlagError::Usage("name the member's data directory with --data-dir".to_owned())),
        directory => Ok(directory),
    }
}

pub(crate) fn unreadable(error: StorageError) -> FlagError {
    FlagError::Unavailable(error.to_string())
}

type Fields = Vec<(&'static str, Value)>;

/// The fields that are printed before the list of members. Ids are hexadecimal strings, as in the
/// logs, because many JSON tools would round 64-bit numbers.
fn fields(member: &StoppedMember) -> Result<Fields, StorageError> {
    let id = member.id();
    let cluster = member.cluster()?;
    let cluster = cluster.as_ref();
    Ok(vec![
        ("application", json!(cluster.map(|cluster| cluster.application.to_string()))),
        ("cluster_id", json!(format!("{:x}", id.cluster))),
        ("cluster_token", json!(cluster.map(|cluster| &cluster.token))),
        ("epoch", json!(cluster.map(|cluster| cluster.epoch.to_string()))),
        ("member_id", json!(format!("{:x}", id.node))),
        ("storage_id", json!(format!("{:016x}", id.storage_id))),
        ("log_store", json!(member.log_store())),
        ("term", json!(member.term().0)),
        ("last_term", json!(member.last().term.0)),
        ("last_index", json!(member.last().index.0)),
        ("commit_index", json!(member.committed().0)),
        ("snapshot_index", json!(member.snapshot_index().0)),
        ("dismissed", json!(member.dismissal()?.map(|reason| reason.to_string()))),
    ])
}

fn as_text(member: &StoppedMember, fields: Fields) -> String {
    let mut lines = Vec::new();
    for (name, value) in fields.into_iter().filter(|(_, value)| !value.is_null()) {
        let value = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        lines.push(format!("{name:<16}{value}"));
    }

    lines.push("members".to_owned());
    for (id, listed) in members(member.membership()) {
        let role = if member.membership().is_read_replica(id) {
            "read replica"
        } else if member.membership().is_learner(id) {
            "learner"
        } else {
            "voter"
        };
        lines.push(format!("  {id:x}, {}, {role}, {}", listed.name, listed.peer_urls.join(",")));
    }
    lines.join("\n") + "\n"
}

fn as_json(member: &StoppedMember, fields: Fields) -> String {
    let listed = members(member.membership()).into_iter().map(|(id, listed)| {
        json!({
            "id": format!("{id:x}"),
            "name": listed.name,
            "is_learner": !member.membership().is_voter(id),
            "peer_urls": listed.peer_urls,
        })
    });

    let fields = fields.into_iter().chain([("members", listed.collect())]);
    let object: Map<_, _> = fields.map(|(name, value)| (name.to_owned(), value)).collect();
    format!("{}\n", Value::Object(object))
}
