//! The arguments of `backup` and `standby`. etcdctl has neither.

use std::path::PathBuf;
use std::time::Duration;

use balsa_backup::{Archive, KeyFile, REVISION_BUMP, Timestamp};
use balsa_go_syntax::{parse_bool as boolean, parse_duration as duration};
use balsa_sockets::endpoint::EndpointParts;
use balsa_sockets::socket::ListenAddress;
use clap::{Args, Subcommand};

use crate::failure::Failure;
use crate::settings::setting_variable;

/// `backup …`
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum BackupCommand {
    /// Records every revision of the cluster in an archive, until interrupted.
    Record(RecordArgs),
    /// Lists the revisions and times that can be restored.
    List(ArchiveArg),
    /// Reads the whole archive, and replays it to check that the latest write can be restored.
    Verify {
        /// The archive.
        #[command(flatten)]
        archive: ArchiveArg,
        /// Pass even if nothing has been recorded recently, because the cluster is down or lost.
        #[arg(long)]
        source_is_gone: bool,
    },
    /// Deletes the snapshots and segments that are older than --retention. This also works on a
    /// full disk.
    Prune {
        /// The archive.
        #[command(flatten)]
        archive: ArchiveArg,
        /// How far back revisions stay restorable, measured from the end of the archive.
        #[arg(long, value_parser = positive_duration)]
        retention: Duration,
    },
    /// Lets a recorder resume after it has halted because the cluster's history differs from the
    /// archived history.
    Accept {
        /// The archive.
        #[command(flatten)]
        archive: ArchiveArg,
        /// The id that the recorder logged when it halted. Without this flag, the command only
        /// shows the source and its id.
        #[arg(long, value_name = "ID")]
        source: Option<String>,
    },
    /// Shows or approves the rebuild of a cluster that has lost all its disks.
    Rebuild {
        /// The archive.
        #[command(flatten)]
        archive: ArchiveArg,
        /// Approve the rebuild with this id, which the waiting bootstrap member has logged. Without
        /// this flag, the command changes nothing.
        #[arg(long, value_name = "ID", value_parser = rebuild_id)]
        approve: Option<u64>,
    },
    /// Writes a snapshot file of any recorded moment, for `balsa restore` or `etcdutl`.
    Restore(RestoreArgs),
    /// Writes the newest archived snapshot to a file, for `balsa restore --standby`.
    Download {
        /// The archive.
        #[command(flatten)]
        archive: ArchiveArg,
        /// The file to write.
        file: PathBuf,
    },
}

/// The location of an archive, and its keys.
#[derive(Clone, Debug, Args)]
pub(crate) struct ArchiveArg {
    /// A directory, or s3://BUCKET/PREFIX with the credentials and the endpoint in AWS_* variables.
    #[arg(value_name = "ARCHIVE")]
    pub location: String,

    /// The keys.
    #[command(flatten)]
    pub key: KeyArg,
}

impl ArchiveArg {
    /// The archive, with its keys.
    ///
    /// # Errors
    /// The location is invalid, or the key file cannot be used.
    pub(crate) fn open(&self) -> Result<Archive, Failure> {
        self.key.archive_at(&self.location)
    }
}

/// The keys of an archive or a snapshot file.
#[derive(Clone, Debug, Args)]
pub(crate) struct KeyArg {
    /// A key file from `age-keygen`. Its last key encrypts the backups that the command writes, and
    /// all its keys decrypt. The default is KVCTL_BACKUP_KEY_FILE.
    #[arg(long, value_name = "FILE")]
    pub backup_key_file: Option<PathBuf>,
}

impl KeyArg {
    /// Reads the key file that the flag or the environment names, if there is one.
    ///
    /// # Errors
    /// The key file cannot be used.
    pub(crate) fn keys(&self) -> Result<Option<KeyFile>, Failure> {
        let variable = || setting_variable("BACKUP_KEY_FILE").map(PathBuf::from);
        Ok(self.backup_key_file.clone().or_else(variable).map(KeyFile::read).transpose()?)
    }

    /// The archive at `location`, with these keys.
    ///
    /// # Errors
    /// The location is invalid, or the key file cannot be used.
    pub(crate) fn archive_at(&self, location: &str) -> Result<Archive, Failure> {
        Ok(Archive::at(location)?.with_keys(self.keys()?))
    }
}

/// `backup record ARCHIVE`
#[derive(Clone, Debug, Args)]
pub(crate) struct RecordArgs {
    /// The archive.
    #[command(flatten)]
    pub archive: ArchiveArg,

    /// How often to take a snapshot. A restore replays up to this much history.
    #[arg(long, default_value = "6h", value_parser = positive_duration)]
    pub snapshot_interval: Duration,

    /// How far back revisions stay restorable.
    #[arg(long, default_value = "72h", value_parser = positive_duration)]
    pub retention: Duration,

    /// The maximum number of missed revisions to fetch from etcd after an interruption. A larger
    /// backlog would stall etcd's writes, so the recorder takes a new snapshot instead.
    #[arg(long, default_value = "20000", value_name = "REVISIONS")]
    pub max_backlog: u64,

    /// How often to check leases, users and compactions.
    #[arg(long, default_value = "10s", value_parser = positive_duration)]
    pub poll_interval: Duration,

    /// Serve Prometheus metrics and /readyz at this address, such as 127.0.0.1:2382.
    #[arg(long, value_name = "IP:PORT", value_parser = listen_address)]
    pub listen_metrics: Option<ListenAddress>,
}

/// `backup restore ARCHIVE FILE`
#[derive(Clone, Debug, Args)]
pub(crate) struct RestoreArgs {
    /// The archive.
    #[command(flatten)]
    pub archive: ArchiveArg,

    /// The file to write.
    pub file: PathBuf,

    /// Restore this revision instead of the latest one.
    #[arg(long, conflicts_with = "time")]
    pub revision: Option<i64>,

    /// Restore the state at this time, such as 2027-01-31T14:05:00Z or 2027-01-31T15:05:00+01:00.
    #[arg(long)]
    pub time: Option<Timestamp>,

    /// Begin with this snapshot from `backup list`, instead of the newest one before the restored
    /// moment.
    #[arg(long, value_name = "NUMBER")]
    pub snapshot: Option<u64>,

    /// Give the restored file a revision this far above the highest one that the archive knows, so
    /// that clients drop their caches; 0 keeps the restored revision.
    #[arg(long, default_value_t = REVISION_BUMP, value_name = "AMOUNT")]
    pub bump_revision: u64,
}

/// `standby …`
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum StandbyCommand {
    /// Replays an archive on the standby, until the standby is promoted.
    Follow(ArchiveArg),
    /// Shows the standby's revision, lag and last verified revision.
    Status,
    /// Hashes the data of the source and of the standby, and compares the hashes. An etcd member
    /// blocks writes while it hashes.
    Verify(ComparisonArgs),
    /// Fences and stops the source, and promotes the standby. No acknowledged write is lost.
    Cutover(CutoverArgs),
    /// Aborts an interrupted cutover, and unfences the source.
    Abort(SourceArgs),
    /// Promotes the standby after its source is lost. Replays the rest of the archive first; writes
    /// that were not archived are lost.
    Promote {
        /// The source, which must be down, and the archive.
        #[command(flatten)]
        comparison: ComparisonArgs,
        /// Promote even if the archive is lost, or has writes that the standby cannot replay.
        #[arg(long)]
        ignore_archive: bool,
        /// Confirm that writes may be lost, and that clients must reload their caches.
        #[arg(long, required = true)]
        force: bool,
    },
}

/// The flags for connecting to the source of a standby. The global flags are for the standby
/// itself, except that --user applies to both clusters.
#[derive(Clone, Debug, Args)]
pub(crate) struct SourceArgs {
    /// Comma-separated addresses of the source's members. --endpoints names the standby's members.
    #[arg(long, required = true, value_name = "ADDRESSES")]
    pub source_endpoints: Vec<String>,

    /// CA bundle for the source. If none of --source-cacert, --source-cert and --source-key is set,
    /// the global TLS flags apply.
    #[arg(long, value_name = "FILE")]
    pub source_cacert: Option<String>,

    /// Client certificate for the source.
    #[arg(long, value_name = "FILE")]
    pub source_cert: Option<String>,

    /// Private key for --source-cert.
    #[arg(long, value_name = "FILE")]
    pub source_key: Option<String>,

    /// How long to wait for the standby to catch up, and for the source's ports to close after the
    /// --stop-source command has finished. `standby promote` spends twice this time checking that
    /// the source is down.
    #[arg(long, default_value = "10s", value_parser = positive_duration)]
    pub timeout: Duration,
}

/// The flags for the source of a standby, and for the archive that is used to check the source's
/// history.
#[derive(Clone, Debug, Args)]
pub(crate) struct ComparisonArgs {
    /// The source.
    #[command(flatten)]
    pub source: SourceArgs,

    /// The standby's archive. The default is the location that `standby follow` last used.
    #[arg(long)]
    pub archive: Option<String>,

    /// The archive's keys.
    #[command(flatten)]
    pub key: KeyArg,
}

/// `standby cutover`
#[derive(Clone, Debug, Args)]
pub(crate) struct CutoverArgs {
    /// The source and the archive.
    #[command(flatten)]
    pub comparison: ComparisonArgs,

    /// A shell command that kills all members of the source, and keeps them from starting again. It
    /// must also succeed if they are down already.
    #[arg(long, value_name = "COMMAND", required_unless_present = "dry_run")]
    pub stop_source: Option<String>,

    /// Only check that a cutover is possible.
    #[arg(long, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
    pub dry_run: bool,
}

/// Parses an address to listen on, as the server does. The scheme is optional, and `:PORT` stands
/// for all addresses.
fn listen_address(text: &str) -> Result<ListenAddress, String> {
    let mut parts = EndpointParts::split(balsa_input::clean(text))?;
    if parts.uses_tls == Some(true) {
        return Err("the metrics are served without TLS".to_owned());
    }
    if parts.host.is_empty() {
        parts.host = "0.0.0.0";
    }
    ListenAddress::resolve(&parts.address(None)?)
}

/// Parses the id of a rebuild, which has 16 hexadecimal digits.
fn rebuild_id(text: &str) -> Result<u64, &'static str> {
    let id = u64::from_str_radix(text, 16).ok().filter(|_| text.len() == 16);
    id.ok_or("expected the 16 hexadecimal digits from the bootstrap member's log")
}

/// Parses a duration in Go's syntax, or a number of days such as `7d`.
fn positive_duration(text: &str) -> Result<Duration, String> {
    let days = text.strip_suffix('d').and_then(|days| days.parse::<u16>().ok());
    let parsed = match days {
        Some(days) => Duration::from_secs(u64::from(days) * 24 * 60 * 60),
        None => duration(text).map_err(|error| error.to_string())?,
    };
    if parsed.is_zero() { Err("the duration must be positive".to_owned()) } else { Ok(parsed) }
}
