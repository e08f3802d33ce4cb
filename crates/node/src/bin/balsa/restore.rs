//! `balsa restore`: creates a data directory from a snapshot. The flags are those of `etcdutl
//! snapshot restore`.

use std::path::PathBuf;

use balsa_backup::ProgressBar;
use balsa_node::NodeBuilder;
use balsa_node::backup::{RestoreReport, RestoreSource};

use crate::flags::table::*;
use crate::flags::{
    FlagError, Values, initial_members, key_file, log_store, node_builder, parse_args,
    revision_bump,
};

const FROM_DATA_DIR: Flag = implemented(
    "from-data-dir",
    Kind::Text,
    "",
    "restore from the data directory of a stopped etcd, instead of from FILE",
);
const SKIP_HASH_CHECK: Flag =
    implemented("skip-hash-check", Kind::Bool, "false", "accept a wrong or missing SHA-256");
const STANDBY: Flag =
    implemented("standby", Kind::Bool, "false", "create a standby; see `kvctl standby`");

pub(crate) const FLAGS: &[Flag] = &[
    NAME.with_help("the name of this member"),
    DATA_DIR.with_help("the data directory to create; NAME.balsa if not set"),
    INITIAL_CLUSTER.with_help("all members, as NAME=URL,NAME=URL; only this member if not set"),
    INITIAL_CLUSTER_TOKEN.with_help("the cluster token, the same for all members"),
    INITIAL_ADVERTISE_PEER_URLS,
    FROM_DATA_DIR,
    WAL_DIR.with_help("with --from-data-dir: etcd's WAL directory"),
    BACKUP_KEY_FILE.with_help("a key file from `age-keygen`, which decrypts FILE"),
    SKIP_HASH_CHECK,
    BUMP_REVISION.with_help("amount to add to the revision"),
    MARK_COMPACTED,
    STANDBY,
    LOG_STORE.with_help("where the Raft log is kept: segments or rocksdb; auto: segments"),
    flag("initial-memory-map-size", Kind::Number, "0", Role::NoEffect),
];

/// The settings of `balsa restore`.
#[derive(Debug)]
pub(crate) struct RestoreOptions {
    source: RestoreSource,
    revision_bump: u64,
    is_standby: bool,
    name: String,
    data_dir: PathBuf,
    members: usize,
    node: NodeBuilder,
}

impl RestoreOptions {
    /// Parses the command line after `balsa restore`; `None` if it asks for help.
    pub(crate) fn read(line: impl IntoIterator<Item = String>) -> Result<Option<Self>, FlagError> {
        let line = parse_args(line, FLAGS, 1)?;
        if line.help {
            return Ok(None);
        }
        let values = Values::verbatim(line.flags);
        RestoreOptions::new(&values, &line.words).map(Some)
    }

    /// Validates the flags, and the arguments that are not flags.
    pub(crate) fn new(values: &Values, words: &[String]) -> Result<Self, FlagError> {
        let usage = |text: &str| Err(FlagError::Usage(text.to_owned()));
        let source = match (words, values.text(FROM_DATA_DIR)) {
            ([file], "") if values.get(SKIP_HASH_CHECK).switch()? => {
                RestoreSource::UncheckedFile(file.into())
            }
            ([file], "") => RestoreSource::File(file.into()),
            ([], directory) if !directory.is_empty() => RestoreSource::EtcdDataDir {
                data_dir: directory.into(),
                wal_dir: values.is_given(WAL_DIR).then(|| values.text(WAL_DIR).into()),
            },
            _ => return usage("name either a snapshot file or --from-data-dir"),
        };

        let revision_bump = revision_bump(values)?;
        let is_standby = values.get(STANDBY).switch()?;
        if is_standby && revision_bump > 0 {
            return usage("a standby keeps the revisions of its source: omit --bump-revision");
        }

        let name = values.text(NAME).to_owned();
        let data_dir: PathBuf = match values.text(DATA_DIR) {
            "" => format!("{name}.balsa").into(),
            directory => directory.into(),
        };

        let urls = INITIAL_ADVERTISE_PEER_URLS;
        let advertised = values.get(urls).url_texts()?;
        let initial_members = initial_members(values)?;

        // Check that the URLs belong to the named member. With a wrong `--name`, two members would
        // get the same id.
        let own = initial_members.iter().find(|initial_member| initial_member.name == name);
        if values.is_given(urls)
            && own.is_some_and(|own| !own.peer_urls.iter().all(|url| advertised.contains(url)))
        {
            let why = format!("--initial-cluster has other URLs for {name}");
            return Err(values.get(urls).invalid(why));
        }

        let members = initial_members.len();
        let log_store = log_store(values.get(LOG_STORE))?;
        let node = node_builder()
            .name(&name)
            .data_dir(&data_dir)
            .backup_keys(key_file(values)?)
            .storage(|storage| storage.log_store = log_store)
            .cluster(|cluster| {
                cluster.token = values.text(INITIAL_CLUSTER_TOKEN).to_owned();
                cluster.initial_members = initial_members;
            });
        Ok(RestoreOptions { source, revision_bump, is_standby, name, data_dir, members, node })
    }

    /// Restores, and prints the result.
    pub(crate) fn run(self) -> Result<String, balsa_node::backup::RestoreError> {
        let RestoreOptions { members, node, .. } = self;
        let mut bar = ProgressBar::new();
        let progress = &mut |fraction| bar.show(fraction);
        let restored = if self.is_standby {
            node.restore_standby(&self.source, progress)
        } else {
            node.restore(&self.source, self.revision_bump, progress)
        };
        drop(bar);

        let RestoreReport {
            cluster,
            member,
            revision,
            keys,
            leases,
            users,
            keys_of_missing_leases,
            has_corruption_alarm,
            ..
        } = restored?;

        if has_corruption_alarm {
            eprintln!(
                "balsa: the backup has the alarm CORRUPT, so the cluster will reject writes. If the \
                 data is right, run `kvctl alarm disarm` after the start"
            );
        }
        if keys_of_missing_leases > 0 {
            eprintln!(
                "balsa: keys whose lease is missing will never expire: {keys_of_missing_leases}"
            );
        }
        Ok(format!(
            "Restored {} as member {member:x} ({}) of cluster {cluster:x}\n\
             members: {members}, revision: {revision}, keys: {keys}, leases: {leases}, users: {users}",
            self.data_dir.display(),
            self.name
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(line: &str) -> Result<RestoreOptions, String> {
        let read = RestoreOptions::read(line.split_whitespace().map(str::to_owned));
        read.map(|settings| settings.expect("the flags do not ask for help"))
            .map_err(|error| error.to_string())
    }

    #[test]
    fn the_file_may_stand_before_or_after_the_flags() {
        for line in ["--name a --skip-hash-check db", "db --skip-hash-check --name=a"] {
            let settings = read(line).unwrap();
            assert_eq!(settings.source, RestoreSource::UncheckedFile("db".into()));
            assert_eq!(settings.data_dir, PathBuf::from("a.balsa"));
        }
    }

    #[test]
    fn contradictions_are_rejected() {
        for (line, why) in [
            ("", "name either"),
            ("db --from-data-dir etcd", "name either"),
            ("db other", "\"other\" is not a valid flag"),
            ("db --bump-revision 5", "must be used together"),
            ("db --mark-compacted", "must be used together"),
            ("db --standby --bump-revision 5 --mark-compacted", "keeps the revisions"),
            (
                "db --name a --initial-cluster a=http://a:1 --initial-advertise-peer-urls http://b:1",
                "other URLs for a",
            ),
        ] {
            assert!(read(line).is_err_and(|error| error.contains(why)), "{line}");
        }
    }
}
