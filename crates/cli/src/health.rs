//! Decides whether a cluster is healthy, for `status` and `top`.
//!
//! The web console applies the same rules in console/src/views/health.ts. Both are tested against
//! the cases in console/tests/health.json, so a new rule needs a case there.

use balsa_proto::balsa::monitor::v1::diagnosis::Cause;
use balsa_proto::balsa::monitor::v1::member_status::Role;
use balsa_proto::balsa::monitor::v1::{Member, MemberStatus, MembersResponse};

use crate::print::format_size;

/// A member that is more than this many entries behind is reported as lagging.
const MAX_LAG: u64 = 5000;
/// A standby that is more than this many milliseconds behind its source is reported as lagging. If
/// the source is idle, even a healthy standby reports a lag of up to 12 seconds.
const MAX_STANDBY_LAG_MS: u64 = 60_000;
/// A member is low on space if it uses more than this share of its quota, or has fewer than
/// `MIN_FREE_BYTES` of free disk space.
const MAX_QUOTA_SHARE: f64 = 0.8;
const MIN_FREE_BYTES: u64 = 1_000_000_000;

/// The health of a cluster.
pub(crate) struct Verdict {
    /// A few words, such as `Healthy` or `No quorum`.
    pub state: &'static str,
    /// A short text that says how many of the voters respond.
    pub summary: String,
    /// The id of the leader.
    pub leader: Option<u64>,
    /// The problems, with the critical ones first.
    pub problems: Vec<Problem>,
}

impl Verdict {
    /// Whether the cluster can serve, which means that no problem is critical.
    pub(crate) fn can_serve(&self) -> bool {
        !self.problems.iter().any(|problem| problem.is_critical)
    }
}

/// Something that needs an operator's attention.
pub(crate) struct Problem {
    /// Whether it keeps the cluster from serving.
    pub is_critical: bool,
    /// The state to show for the cluster if this problem is the worst one.
    pub state: &'static str,
    /// The id of the affected member, and a few words for its row in a table.
    pub member: Option<(u64, &'static str)>,
    /// A sentence with the details.
    pub message: String,
}

impl Problem {
    fn warning(state: &'static str, message: impl Into<String>) -> Problem {
        Problem { is_critical: false, state, member: None, message: message.into() }
    }

    fn critical(state: &'static str, message: impl Into<String>) -> Problem {
        Problem { is_critical: true, ..Problem::warning(state, message) }
    }
}

/// Determines the health of a cluster.
///
/// `confirmed_leader` is the id of a leader that is known to have a quorum. With it, the cluster
/// counts as having a quorum even if this client has reached too few members.
pub(crate) fn diagnose(cluster: &MembersResponse, confirmed_leader: Option<u64>) -> Verdict {
    let voters = cluster.members.iter().filter(|member| !member.is_learner).count();
    let responding = statuses(cluster).filter(|(member, _)| !member.is_learner).count();
    let quorum = voters / 2 + 1;

    // A deposed leader may not know yet that it has been replaced.
    let leaders = statuses(cluster).filter(|(_, status)| status.role() == Role::Leader);
    let newest = leaders.max_by_key(|(_, status)| status.term);
    let leader = confirmed_leader.or(newest.map(|(member, _)| member.id));

    let mut problems = Vec::new();
    if responding < quorum && confirmed_leader.is_none() {
        let message = format!(
            "a quorum needs {quorum} voters: start those that are down, or repair the network"
        );
        problems.push(Problem::critical("No quorum", message));
    } else if leader.is_none() {
        problems.push(Problem::critical("Electing a leader", "the cluster has no leader"));
    }
    if cluster.is_fenced {
        problems.push(Problem::critical("Fenced", "the cluster is fenced, and rejects all writes"));
    }
    problems.extend(standby_problem(cluster));
    let (replicas, others): (Vec<_>, Vec<_>) =
        cluster.members.iter().partition(|member| member.is_read_replica);
    // List read replicas last, so that their problems do not hide those of voters.
    problems
        .extend(others.iter().chain(&replicas).flat_map(|member| member_problems(member, cluster)));

    let mut versions: Vec<_> = statuses(cluster).map(|(_, status)| &*status.version).collect();
    versions.sort_unstable();
    versions.dedup();
    if versions.len() > 1 {
        let message = format!("the members run different versions: {}", versions.join(", "));
        problems.push(Problem::warning("Upgrading", message));
    }
    problems.sort_by_key(|problem| !problem.is_critical);

    let healthy = if cluster.standby.is_some() { "Healthy standby" } else { "Healthy" };
    let state = problems.first().map_or(healthy, |problem| problem.state);
    let noun = if voters == 1 { "voter" } else { "voters" };
    let verb = if responding == 1 { "responds" } else { "respond" };
    Verdict { state, summary: format!("{responding} of {voters} {noun} {verb}"), leader, problems }
}

/// How many committed entries a member has not applied.
pub(crate) fn lag(status: &MemberStatus, cluster: &MembersResponse) -> u64 {
    let committed = statuses(cluster).map(|(_, status)| status.commit_index).max();
    committed.unwrap_or(0).saturating_sub(status.applied_index)
}

/// Whether `member` was asked for its status when the response `cluster` was put together. A
/// response from a read replica omits the other read replicas' status, because it cannot ask them.
pub(crate) fn was_asked(member: &Member, cluster: &MembersResponse) -> bool {
    let responder = cluster.members.iter().find(|other| other.id == cluster.responder);
    let is_at_replica = responder.is_some_and(|responder| responder.is_read_replica);
    !is_at_replica || !member.is_read_replica || member.id == cluster.responder
}

/// Returns the name to show for a member. A member that has never started has no name yet, so its
/// hexadecimal id is used instead.
pub(crate) fn display_name(id: u64, name: &str) -> String {
    if name.is_empty() { format!("{id:x}") } else { name.to_owned() }
}

/// The name of a role.
pub(crate) fn role_name(role: Role) -> &'static str {
    match role {
        Role::Unspecified => "unknown",
        Role::Follower => "follower",
        Role::Candidate => "candidate",
        Role::Leader => "leader",
        Role::Learner => "learner",
        Role::ReadReplica => "replica",
    }
}

fn statuses(cluster: &MembersResponse) -> impl Iterator<Item = (&Member, &MemberStatus)> {
    cluster.members.iter().filter_map(|member| Some((member, member.status.as_ref()?)))
}

fn standby_problem(cluster: &MembersResponse) -> Option<Problem> {
    let standby = cluster.standby.as_ref()?;
    if !standby.divergence.is_empty() {
        let message = format!("the standby differs from its source: {}", standby.divergence);
        return Some(Problem::critical("Diverged", message));
    }
    if standby.cutover.is_some() {
        return Some(Problem::warning("Cutting over", "a cutover is prepared"));
    }

    let Some(lag_ms) = cluster.standby_lag_ms else {
        return Some(Problem::warning("Not following", "the standby has not replayed its archive"));
    };
    let message = format!("the standby is {} s behind its source", lag_ms / 1000);
    (lag_ms > MAX_STANDBY_LAG_MS).then(|| Problem::warning("Lagging", message))
}

fn member_problems(member: &Member, cluster: &MembersResponse) -> Vec<Problem> {
    let name = display_name(member.id, &member.name);
    let warning = |state, label, details: &str| {
        // A state such as "Disk full" would seem to describe the whole cluster.
        let state = if member.is_read_replica { "Replica degraded" } else { state };
        Problem {
            member: Some((member.id, label)),
            ..Problem::warning(state, format!("{name} {details}"))
        }
    };

    let mut problems = Vec::new();
    for alarm in &member.alarms {
        let (state, label) = match alarm.as_str() {
            "NOSPACE" => ("Out of space", "out of space"),
            "CORRUPT" => ("Inconsistent", "inconsistent"),
            _ => ("Alarm", "alarm"),
        };
        let mut details = format!("has an active {alarm} alarm");
        if alarm == "NOSPACE"
            && member.status.iter().any(|status| is_degraded_by(status, Cause::Space))
        {
            details += ", because its disk is full";
        }
        problems.push(Problem { is_critical: true, state, ..warning(state, label, &details) });
    }

    let Some(status) = &member.status else {
        if !was_asked(member, cluster) {
            return problems;
        }

        problems.push(if member.name.is_empty() {
            warning("Degraded", "never started", "was added, but has never started")
        } else {
            warning("Degraded", "no response", &format!("is not responding: {}", member.failure))
        });
        return problems;
    };

    let has_cause = |cause| is_degraded_by(status, cause);
    if has_cause(Cause::Damage) {
        problems.push(warning("Damaged", "damaged", "has damaged data; its log says what to do"));
    }
    if has_cause(Cause::HungDisk) {
        problems.push(warning("Hung disk", "hung disk", "cannot sync its log"));
    }
    if has_cause(Cause::Disk) {
        problems.push(warning("Slow disk", "slow disk", "syncs much more slowly than the others"));
    }
    if has_cause(Cause::Cpu) {
        problems.push(warning("Short of CPU", "short of CPU", "often waits for a CPU"));
    }
    if has_cause(Cause::Network) {
        problems.push(warning("Slow network", "slow network", "has slow links to the others"));
    }
    for dial in &status.dial_errors {
        // Report a dial error only if the other member has responded. Otherwise it may simply have
        // stopped.
        if let Some((other, _)) = statuses(cluster).find(|(other, _)| other.id == dial.member) {
            let urls = other.peer_urls.join(",");
            let other = display_name(other.id, &other.name);
            let details = format!("cannot open connections to {other} at {urls}: {}", dial.error);
            problems.push(warning("Connections blocked", "one-way link", &details));
        }
    }
    let lag = lag(status, cluster);
    if lag > MAX_LAG {
        problems.push(warning("Degraded", "lagging", &format!("is {lag} entries behind")));
    }

    if member.alarms.iter().any(|alarm| alarm == "NOSPACE") {
        return problems;
    }
    let quota = status.quota_bytes;
    if quota > 0 && status.quota_used_bytes as f64 > MAX_QUOTA_SHARE * quota as f64 {
        let details = format!("is close to its quota of {}", format_size(quota));
        problems.push(warning("Low on space", "near its quota", &details));
    }
    if has_cause(Cause::Space) {
        problems.push(warning("Disk full", "disk full", "has no disk space for more data"));
    } else if let Some(free) = status.free_disk_bytes.filter(|free| *free < MIN_FREE_BYTES) {
        let details = format!("has only {} of free disk space", format_size(free));
        problems.push(warning("Low on space", "low on disk", &details));
    }
    problems
}

fn is_degraded_by(status: &MemberStatus, cause: Cause) -> bool {
    status.diagnosis.as_ref().is_some_and(|found| found.causes.contains(&cause.into()))
}

#[cfg(test)]
mod tests {
    use prost_reflect::{DescriptorPool, DynamicMessage};
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn the_verdicts_are_those_of_the_console() {
        let pool = DescriptorPool::decode(balsa_proto::FILE_DESCRIPTOR_SET).unwrap();
        let descriptor = pool.get_message_by_name("balsa.monitor.v1.MembersResponse").unwrap();
        let cases = include_str!("../../../console/tests/health.json");

        for case in serde_json::from_str::<Vec<Value>>(cases).unwrap() {
            let cluster = DynamicMessage::deserialize(descriptor.clone(), &case["cluster"]);
            let verdict = diagnose(&cluster.unwrap().transcode_to().unwrap(), None);
            let states: Vec<_> = verdict.problems.iter().map(|problem| problem.state).collect();
            assert_eq!(verdict.state, case["verdict"], "{case}");
            assert_eq!(verdict.can_serve(), case["can_serve"], "{case}");
            assert_eq!(json!(states), case["problems"], "{case}");
        }
    }
}
