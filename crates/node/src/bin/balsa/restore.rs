//! `balsa restore`: creates a data directory from a snapshot. The flags are those of `etcdutl
//! snapshot restore`.

use std::path::PathBuf;

use balsa_node::backup::{RestoreReport, RestoreSource};
use balsa_node::cluster::InitialMember;
use balsa_progress::ProgressBar;

use crate::flags::table::{Flag, Kind, Role, flag, implemented};
use crate::flags::{
    FlagError, Values, initial_members, log_store, node_builder, parse_args, revision_bump,
    with_log_store,
};

/// Flags shared with a node have the same defaults.
pub(crate) const FLAGS: &[Flag] = &[
    implemented("name", Kind::Text, "default", "the name of this member"),
    implemented("data-dir", Kind::Text, "", "the data directory to create; NAME.balsa if not set"),
    implemented("initial-cluster", Kind::Text, "", "all members, as NAME=URL; else only this one"),
    implemented(
        "initial-cluster-token",
        Kind::Text,
        "etcd-cluster",
        "the cluster token, the same for all members",
    ),
    implemented(
        "initial-advertise-peer-urls",
        Kind::Text,
        "http://localhost:2380",
        "this member's peer URLs, advertised to the cluster",
    ),
    implemented("from-data-dir", Kind::Text, "", "the data directory of a stopped etcd, for FILE"),
    implemented("wal-dir", Kind::Text, "", "with --from-data-dir: etcd's WAL directory"),
    implemented("skip-hash-check", Kind::Bool, "false", "accept a wrong or missing SHA-256"),
    implemented("bump-revision", Kind::Number, "0", "amount to add to the revision"),
    implemented(
        "mark-compacted",
        Kind::Bool,
        "false",
        "compact all history; requires --bump-revision",
    ),
    implemented("standby", Kind::Bool, "false", "create a standby; see `kvctl standby`"),
    implemented(
        "log-store",
        Kind::Text,
        "auto",
        "the Raft log: segments or rocksdb; auto: segments",
    ),
    flag("initial-memory-map-size", Kind::Number, "0", Role::NoEffect),
];

/// The settings of `balsa restore`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct RestoreSettings {
    source: RestoreSource,
    revision_bump: u64,
    is_standby: bool,
    name: String,
    data_dir: PathBuf,
    log_store: Option<&'static str>,
    token: String,
    initial_members: Vec<InitialMember>,
}

impl RestoreSettings {
    /// Parses the command line after `balsa restore`; `None` if it asks for help.
    pub(crate) fn read(line: impl IntoIterator<Item = String>) -> Result<Option<Self>, FlagError> {
        let line = parse_args(line, FLAGS, 1)?;
        if line.help {
            return Ok(None);
        }
        let values = Values::with_table(FLAGS, line.flags.into_iter().collect());
        RestoreSettings::new(&values, &line.words).map(Some)
    }

    /// Validates the flags, and the arguments that are not flags.
    pub(crate) fn new(values: &Values, words: &[String]) -> Result<Self, FlagError> {
        let usage = |text: &str| Err(FlagError::Usage(text.to_owned()));
        let source = match (words, values.text("from-data-dir")) {
            ([file], "") if values.switch("skip-hash-check")? => {
                RestoreSource::UncheckedFile(file.into())
            }
            ([file], "") => RestoreSource::File(file.into()),
            ([], directory) if !directory.is_empty() => RestoreSource::EtcdDataDir {
                data_dir: directory.into(),
                wal_dir: values.is_given("wal-dir").then(|| values.text("wal-dir").into()),
            },
            _ => return usage("name either a snapshot file or --from-data-dir"),
        };

        let revision_bump = revision_bump(values)?;
        let is_standby = values.switch("standby")?;
        if is_standby && revision_bump > 0 {
            return usage("a standby keeps the revisions of its source: omit --bump-revision");
        }

        let name = values.text("name").to_owned();
        let data_dir = match values.text("data-dir") {
            "" => format!("{name}.balsa").into(),
            directory => directory.into(),
        };

        let urls = "initial-advertise-peer-urls";
        let advertised = values.urls(urls)?;
        let initial_members = initial_members(values, &name, &advertised)?;

        // With a wrong name, two members would get the same id.
        let advertised = advertised.iter().map(ToString::to_string).collect::<Vec<_>>();
        let own = initial_members.iter().find(|initial_member| initial_member.name == name);
        if values.is_given(urls)
            && own.is_some_and(|own| !own.peer_urls.iter().all(|url| advertised.contains(url)))
        {
            let why = format!("--initial-cluster has other URLs for {name}");
            return Err(FlagError::invalid(urls, values.text(urls), why));
        }

        let token = values.text("initial-cluster-token").to_owned();
        let log_store = log_store(values)?;
        Ok(RestoreSettings {
            source,
            revision_bump,
            is_standby,
            name,
            data_dir,
            log_store,
            token,
            initial_members,
        })
    }

    /// Restores, and prints the result.
    pub(crate) fn run(self) -> Result<(), balsa_node::backup::RestoreError> {
        let members = self.initial_members.len();
        let node = with_log_store(node_builder(), self.log_store)
            .name(&self.name)
            .data_dir(&self.data_dir)
            .cluster(|cluster| {
                cluster.token = self.token;
                cluster.initial_members = self.initial_members;
            });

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
            ..
        } = restored?;

        if keys_of_missing_leases > 0 {
            eprintln!(
                "balsa: keys whose lease is missing will never expire: {keys_of_missing_leases}"
            );
        }
        println!(
            "Restored {} as member {member:x} ({}) of cluster {cluster:x}\n\
             members: {members}, revision: {revision}, keys: {keys}, leases: {leases}, users: {users}",
            self.data_dir.display(),
            self.name
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(line: &str) -> Result<RestoreSettings, String> {
        let read = RestoreSettings::read(line.split_whitespace().map(str::to_owned));
        read.map(|settings| settings.expect("the flags do not ask for help"))
            .map_err(|error| error.to_string())
    }

    #[test]
    fn the_file_may_stand_before_or_after_the_flags() {
        let settings = read("--name a --skip-hash-check db").unwrap();
        assert_eq!(settings.source, RestoreSource::UncheckedFile("db".into()));
        assert_eq!(settings.data_dir, PathBuf::from("a.balsa"));
        assert_eq!(read("db --skip-hash-check --name=a"), Ok(settings));
    }

    #[test]
    fn contradictions_are_rejected() {
        for (line, why) in [
            ("", "name either"),
            ("db --from-data-dir etcd", "name either"),
            ("db other", "\"other\" is not a valid flag"),
            ("db --bump-revision 5", "need each other"),
            ("db --mark-compacted", "need each other"),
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
