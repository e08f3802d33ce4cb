//! The problems of a cluster as a whole.

use balsa_proto::balsa::monitor::v1::diagnosis::Cause;
use balsa_proto::balsa::monitor::v1::{MemberStatus, MembersResponse, Problem};

use crate::{critical, has_cause, is_stalled, statuses, warning};

/// A standby that is more than this many milliseconds behind its source is reported as lagging. If
/// the source is idle, even a healthy standby reports a lag of up to 12 seconds.
const MAX_STANDBY_LAG_MS: u64 = 60_000;

const STALLED_DISK: &str = "operations/disk-failures.md#a-stalled-disk";
const STANDBY: &str = "operations/standby.md";

/// How many voters are in each condition. Those after `responding` count only voters that respond.
pub(crate) struct Voters {
    all: usize,
    responding: usize,
    hung: usize,
    damaged: usize,
    stalled: usize,
    /// The voters that are not damaged, and whose disks do not hang.
    reliable: usize,
    has_leader: bool,
    is_leader_stalled: bool,
}

impl Voters {
    pub(crate) fn count(cluster: &MembersResponse, leader: Option<u64>) -> Voters {
        let voters = || statuses(cluster).filter(|(member, _)| !member.is_learner);
        let count = |holds: &dyn Fn(&MemberStatus) -> bool| {
            voters().filter(|(_, status)| holds(status)).count()
        };
        let is_hung = |status: &MemberStatus| has_cause(status, Cause::HungDisk);
        let is_damaged = |status: &MemberStatus| has_cause(status, Cause::Damage);

        Voters {
            all: cluster.members.iter().filter(|member| !member.is_learner).count(),
            responding: voters().count(),
            hung: count(&is_hung),
            damaged: count(&is_damaged),
            stalled: count(&is_stalled),
            reliable: count(&|status| !is_hung(status) && !is_damaged(status)),
            has_leader: leader.is_some(),
            is_leader_stalled: voters()
                .any(|(member, status)| Some(member.id) == leader && is_stalled(status)),
        }
    }

    fn quorum(&self) -> usize {
        self.all / 2 + 1
    }

    /// What keeps these voters from committing writes, if anything does. `has_quorum` says that a
    /// quorum is known to be running.
    pub(crate) fn problem(&self, has_quorum: bool) -> Option<Problem> {
        let Voters { all, responding, hung, .. } = *self;
        let quorum = self.quorum();

        Some(if responding < quorum && !has_quorum {
            critical(
                "No quorum",
                format!(
                    "a quorum needs {quorum} voters, but only {responding} of {all} can be reached"
                ),
                "Nothing can be written here. Start the missing members, or repair the network. If \
                 their data is lost for good, force a new cluster from a survivor.",
                "operations/lost-quorum.md",
            )
        } else if hung > 0 && responding - hung < quorum {
            critical(
                "Stalled",
                format!(
                    "no write commits, because fewer than {quorum} of {all} voters can sync their logs"
                ),
                "Check the disks that hang. Restarting a member does not help.",
                STALLED_DISK,
            )
        } else if !self.has_leader {
            critical(
                "Electing a leader",
                "the cluster has no leader",
                "An election takes a few seconds at most. If this lasts, check the members' logs \
                 for a stalled disk or a broken network.",
                STALLED_DISK,
            )
        } else if self.is_leader_stalled || self.stalled >= quorum {
            critical(
                "Stalled",
                "no write has committed for five seconds, although some are waiting",
                "Check the members' logs for a stalled disk, and the network for lost packets.",
                STALLED_DISK,
            )
        } else if self.damaged > 0 && self.damaged == responding {
            critical(
                "Damaged",
                "no voter has intact data",
                "The voters cannot repair each other. Take a backup, and read their logs before \
                 you restart any of them.",
                "operations/disk-failures.md#damaged-data",
            )
        } else {
            return None;
        })
    }

    pub(crate) fn summary(&self) -> String {
        let verb = if self.responding == 1 { "responds" } else { "respond" };
        format!("{} of {} {verb}", self.responding, voters(self.all))
    }

    pub(crate) fn tolerance(&self) -> String {
        match self.reliable.saturating_sub(self.quorum()) {
            _ if self.responding - self.hung < self.quorum() => String::new(),
            0 if self.all == 1 => {
                "With a single voter, the cluster is down whenever that member is.".to_owned()
            }
            0 => "If another voter fails, the cluster loses its quorum.".to_owned(),
            spare => format!("The cluster survives the loss of {}.", voters(spare)),
        }
    }
}

fn voters(count: usize) -> String {
    format!("{count} {}", if count == 1 { "voter" } else { "voters" })
}

/// The fence, and the other alarms that belong to no current member.
pub(crate) fn alarms(cluster: &MembersResponse) -> impl Iterator<Item = Problem> {
    let fence = cluster.is_fenced.then(|| {
        critical(
            "Fenced",
            "the cluster is fenced, and rejects all writes",
            "Finish the move to the other cluster. To give it up, run `kvctl standby abort` after \
             a cutover, or else `kvctl unfence`.",
            STANDBY,
        )
    });
    let others = cluster.alarms.iter().map(|alarm| {
        critical(
            "Alarm",
            format!("a former member has an active {alarm} alarm"),
            "It was raised before a restore, or for a member that has been removed. If the data is \
             right, run `kvctl alarm disarm`.",
            "operations/disk-failures.md#inconsistent-members",
        )
    });
    fence.into_iter().chain(others)
}

pub(crate) fn standby(cluster: &MembersResponse) -> Option<Problem> {
    let standby = cluster.standby.as_ref()?;
    if !standby.divergence.is_empty() {
        let title = format!("the standby differs from its source: {}", standby.divergence);
        let advice = "Replay has stopped for good. Do not promote this cluster; restore it from a \
                      new snapshot.";
        return Some(critical("Diverged", title, advice, STANDBY));
    }
    // The source is fenced or stopped, so the lag no longer matters.
    if let Some(cutover) = &standby.cutover {
        let title = format!("a cutover is prepared at revision {}", cutover.revision);
        let advice = "Neither cluster accepts writes. If this lasts, run `kvctl standby cutover` \
                      again, or `kvctl standby abort`.";
        return Some(warning("Cutting over", title, advice, STANDBY));
    }

    let Some(lag_ms) = cluster.standby_lag_ms else {
        let title = "the standby has not replayed its archive yet";
        return Some(warning("Not following", title, "Start `kvctl standby follow`.", STANDBY));
    };
    let title = format!("the standby is {} s behind its source", lag_ms / 1000);
    let advice = "That is normal while it catches up after a restore. Otherwise check that the \
                  recorder and `kvctl standby follow` are running.";
    (lag_ms > MAX_STANDBY_LAG_MS).then(|| warning("Lagging", title, advice, STANDBY))
}

pub(crate) fn mixed_versions(cluster: &MembersResponse) -> Option<Problem> {
    let mut versions: Vec<_> = statuses(cluster).map(|(_, status)| &*status.version).collect();
    versions.sort_unstable();
    versions.dedup();

    let title = format!("the members run different versions: {}", versions.join(", "));
    let advice = "Finish the upgrade, one member at a time.";
    (versions.len() > 1).then(|| warning("Upgrading", title, advice, "upgrades.md"))
}
