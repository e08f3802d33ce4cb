//! The verdict on a cluster's health and the ranking of its clients, which `kvctl status`,
//! `kvctl top` and the web console show.
//!
//! ```
//! use balsa_proto::balsa::monitor::v1::{Member, MembersResponse};
//!
//! let silent = Member { id: 1, name: "n1".to_owned(), ..Member::default() };
//! let cluster = MembersResponse { members: vec![silent], ..MembersResponse::default() };
//!
//! let verdict = balsa_health::diagnose(&cluster, None);
//! assert_eq!(verdict.state, "No quorum");
//! assert!(!verdict.can_serve);
//! ```

mod clients;
mod cluster;
mod member;
mod size;

use balsa_proto::balsa::monitor::v1::diagnosis::Cause;
use balsa_proto::balsa::monitor::v1::member_status::Role;
use balsa_proto::balsa::monitor::v1::{Member, MemberStatus, MembersResponse, Problem, Verdict};

pub use clients::busiest_clients;
use cluster::Voters;
pub use size::format_size;

/// Determines the health of a cluster.
///
/// `confirmed_leader` is the id of a leader that is known to have a quorum. With it, the cluster
/// counts as having a quorum even if too few members have responded.
pub fn diagnose(cluster: &MembersResponse, confirmed_leader: Option<u64>) -> Verdict {
    // A deposed leader may not know yet that it has been replaced.
    let leaders = statuses(cluster).filter(|(_, status)| status.role() == Role::Leader);
    let newest = leaders.max_by_key(|(_, status)| status.term);
    let leader = confirmed_leader.or(newest.map(|(member, _)| member.id));
    let voters = Voters::count(cluster, leader);

    let mut problems = Vec::new();
    problems.extend(voters.problem(confirmed_leader.is_some()));
    problems.extend(cluster::alarms(cluster));
    problems.extend(cluster::standby(cluster));
    // List read replicas last, so that their problems do not hide those of voters.
    let mut members: Vec<_> = cluster.members.iter().collect();
    members.sort_by_key(|member| (member.is_read_replica, &member.name));
    problems.extend(members.into_iter().flat_map(|member| member::problems(member, cluster)));
    problems.extend(cluster::mixed_versions(cluster));
    problems.sort_by_key(|problem| !problem.is_critical);

    let healthy = if cluster.standby.is_some() { "Healthy standby" } else { "Healthy" };
    Verdict {
        state: problems.first().map_or(healthy, |problem| &problem.state).to_owned(),
        summary: voters.summary(),
        tolerance: voters.tolerance(),
        can_serve: !problems.iter().any(|problem| problem.is_critical),
        leader: leader.unwrap_or(0),
        problems,
    }
}

/// How many committed entries a member has not applied.
pub fn lag(status: &MemberStatus, cluster: &MembersResponse) -> u64 {
    let committed = statuses(cluster).map(|(_, status)| status.commit_index).max();
    committed.unwrap_or(0).saturating_sub(status.applied_index)
}

/// Whether `member` was asked for its status when the response `cluster` was put together. A
/// response from a read replica omits the other read replicas' status, because it cannot ask them.
pub fn was_asked(member: &Member, cluster: &MembersResponse) -> bool {
    let responder = cluster.members.iter().find(|other| other.id == cluster.responder);
    let is_at_replica = responder.is_some_and(|responder| responder.is_read_replica);
    !is_at_replica || !member.is_read_replica || member.id == cluster.responder
}

/// Returns the name to show for a member. A member that has never started has no name yet, so its
/// hexadecimal id is used instead.
pub fn display_name(id: u64, name: &str) -> String {
    if name.is_empty() { format!("{id:x}") } else { name.to_owned() }
}

/// The name of a role.
pub fn role_name(role: Role) -> &'static str {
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

fn has_cause(status: &MemberStatus, cause: Cause) -> bool {
    status.diagnosis.as_ref().is_some_and(|found| found.causes.contains(&cause.into()))
}

fn is_stalled(status: &MemberStatus) -> bool {
    status.diagnosis.as_ref().is_some_and(|found| found.is_stalled)
}

/// A problem that does not keep the cluster from serving. `remedy` is a page in `docs`.
fn warning(state: &str, title: impl Into<String>, advice: &str, remedy: &str) -> Problem {
    Problem {
        state: state.to_owned(),
        title: title.into(),
        advice: advice.to_owned(),
        remedy: remedy.to_owned(),
        ..Problem::default()
    }
}

fn critical(state: &str, title: impl Into<String>, advice: &str, remedy: &str) -> Problem {
    Problem { is_critical: true, ..warning(state, title, advice, remedy) }
}
