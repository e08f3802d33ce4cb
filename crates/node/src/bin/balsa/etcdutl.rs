//! The commands that this binary offers when it is run under the name `etcdutl`. They are the ones
//! that backup scripts and runbooks use, with etcdutl's flags and output.

use std::fmt::Display;
use std::fs::File;
use std::sync::LazyLock;

use balsa_backup::SnapshotFile;
use balsa_go_syntax::table;
use balsa_health::format_size;
use balsa_kv_statemachine::backup::BackupStatus;
use balsa_node::api::API_VERSION;

use crate::flags::table::{DATA_DIR, Flag, Kind, NAME, Role, flag};
use crate::flags::{FlagError, Values, key_file, parse_args};
use crate::restore::{self, RestoreOptions};

pub(crate) const USAGE: &str = "\
Usage:

  etcdutl snapshot restore FILE [flags]  Create a data directory; see `etcd restore --help`.
  etcdutl snapshot status FILE           Describe a snapshot; -w simple, json, table or fields.
  etcdutl defrag --data-dir DIRECTORY    Change nothing: a running member reclaims space itself.
  etcdutl version                        Print the version.

This is Balsa under etcdutl's name. The data directories that it creates are not for etcd.
";

/// The commands, and the subcommands of `snapshot`.
const COMMANDS: [&[&str]; 2] =
    [&["defrag", "hashkv", "help", "migrate", "snapshot", "version"], &["restore", "status"]];

const WRITE_OUT: Flag = flag("write-out", Kind::Text, "simple", Role::NoEffect);
const W: Flag = Flag { name: "w", ..WRITE_OUT };
const TIMEOUT: Flag = flag("timeout", Kind::Text, "", Role::NoEffect);

/// The flags of all commands. As in etcdutl, they may come before the command.
static FLAGS: LazyLock<Vec<Flag>> =
    LazyLock::new(|| [restore::FLAGS, &[WRITE_OUT, W, TIMEOUT]].concat());

/// What is left to do after the command line has been read: print a text, or run a restore.
pub(crate) enum Command {
    Print(String),
    Restore(Box<RestoreOptions>),
}

/// Parses the command line, and runs the command unless it is a restore.
pub(crate) fn read(line: impl IntoIterator<Item = String>) -> Result<Command, FlagError> {
    let line = parse_args(line, &FLAGS, 3)?;

    let long_name = |(name, value)| (if name == W.name { WRITE_OUT.name } else { name }, value);
    let mut values = Values::verbatim(line.flags.into_iter().map(long_name));
    if values.text(DATA_DIR).is_empty() {
        values.set([(DATA_DIR, format!("{}.etcd", values.text(NAME)))]);
    }

    let mut words: Vec<&str> = line.words.iter().map(String::as_str).collect();
    for (word, commands) in words.iter_mut().zip(COMMANDS) {
        // As in etcdutl, a command may be abbreviated.
        let candidates = Vec::from_iter(commands.iter().filter(|name| name.starts_with(*word)));
        if let [command] = candidates[..] {
            *word = command;
        }
    }
    let text = match words[..] {
        _ if line.help => USAGE.to_owned(),
        [] | ["help", ..] => USAGE.to_owned(),
        ["version"] => {
            let (level, _) = API_VERSION.rsplit_once('.').expect("the version has three parts");
            format!("etcdutl version: {API_VERSION}\nAPI version: {level}\n")
        }
        ["snapshot", "restore", _] => {
            return Ok(Command::Restore(Box::new(RestoreOptions::new(&values, &line.words[2..])?)));
        }
        ["snapshot", "status", file] => status(file, &values)?,
        ["defrag"] => defrag(&values)?,
        [command @ ("hashkv" | "migrate"), ..] => {
            return Err(FlagError::Invalid(format!(
                "`etcdutl {command}` works on etcd's own files, and only etcd's etcdutl has it. A \
                 running member serves `etcdctl endpoint hashkv`"
            )));
        }
        _ => return Err(FlagError::Invalid(format!("invalid command {words:?}\n{USAGE}"))),
    };
    Ok(Command::Print(text))
}

/// Accepts `etcdutl defrag`, and changes nothing.
///
/// Scripts run this command between stopping and starting a member, so a failure would keep the
/// member down. In etcd, defragmenting frees unused space that counts against the quota. Balsa's
/// quota does not count unused space, so there is nothing to do.
fn defrag(values: &Values) -> Result<String, FlagError> {
    let data_dir = values.text(DATA_DIR);
    std::fs::read_dir(data_dir).map_err(|error| values.get(DATA_DIR).invalid(error))?;
    Ok(format!(
        "{data_dir} is unchanged: unused space does not count toward the quota, and \
         `etcdctl defrag` frees it on a running member, without blocking it\n"
    ))
}

fn status(file: &str, values: &Values) -> Result<String, FlagError> {
    let unreadable = |error: &dyn Display| FlagError::Unavailable(format!("{file}: {error}"));
    let opened = File::open(file).map_err(|error| unreadable(&error))?;
    // As in etcd, the file need not have a SHA-256.
    let database = SnapshotFile::unverified(opened, file.as_ref(), key_file(values)?.as_ref())
        .and_then(|database| database.authenticate().map(|()| database))
        .map_err(|error| FlagError::Unavailable(error.to_string()))?;

    let BackupStatus { hash, revision, keys, bytes, version } =
        BackupStatus::read(database).map_err(|error| unreadable(&error))?;
    let cells = [
        format!("{hash:x}"),
        revision.to_string(),
        keys.to_string(),
        format_size(bytes),
        version.clone(),
    ];

    Ok(match values.text(WRITE_OUT) {
        "simple" => format!("{}\n", cells.join(", ")),
        "table" => {
            table(&["HASH", "REVISION", "TOTAL KEYS", "TOTAL SIZE", "VERSION"], &[cells.into()])
        }
        "json" => {
            let version = serde_json::Value::from(version);
            format!(
                r#"{{"hash":{hash},"revision":{revision},"totalKey":{keys},"totalSize":{bytes},"version":{version}}}"#
            ) + "\n"
        }
        "fields" => format!(
            "\"Hash\" : {hash}\n\"Revision\" : {revision}\n\"Keys\" : {keys}\n\"Size\" : {bytes}\n\
             \"Version\" : {version}\n"
        ),
        _ => return Err(values.get(WRITE_OUT).invalid("it must be simple, json, table or fields")),
    })
}
