//! `member scale-down`: removes the members whose pods a StatefulSet is about to delete
//! (docs/adr/0028-chart.md).
//!
//! The command lists the members, removes one, and starts over, so it can be interrupted and
//! repeated at any point. The leader checks only that each single removal leaves a quorum. This
//! command also checks up front that the final membership has a quorum, so that it does not get
//! stuck halfway.
//!
//! A surplus pod that is still starting could join after its absence was checked. So the command
//! first bars the surplus names from joining.
//!
//! The Helm chart runs this command for every upgrade, including an upgrade that is meant to repair
//! a broken cluster. To let such an upgrade proceed, an unreachable cluster is an error only if the
//! number of pods goes down.

use std::ops::Range;

use balsa_proto::balsa::monitor::v1::diagnosis::Cause;
use balsa_proto::balsa::monitor::v1::member_status::Role;
use balsa_proto::balsa::monitor::v1::{BarJoinsRequest, Member, MembersRequest};
use balsa_proto::etcdserverpb::MemberRemoveRequest;
use balsa_proto::etcdserverpb::cluster_client::ClusterClient;
use futures_util::future::join_all;
use tonic::Code;

use super::{bad_arguments, member, monitor_failure};
use crate::args::{GlobalFlags, ScaleDownArgs};
use crate::connection::{Connection, RequestKind, Servers};
use crate::failure::{ExitKind, Failure, RetryPolicy};
use crate::settings::{Settings, setting_variable};
use crate::terminal;
use balsa_health::display_name;

/// The most names in one request. No cluster has that many voters.
const MAX_PODS: usize = 100;

/// Removes the surplus members.
///
/// # Errors
/// The remaining members would have no quorum, a removal failed, or pods are about to be deleted and
/// the members cannot be listed.
pub(super) async fn run(globals: &GlobalFlags, args: &ScaleDownArgs) -> Result<(), Failure> {
    let pods = current_pods(args)?;
    let loses_pods = pods > args.to;
    let (mut servers, mut members) = match connect(globals, loses_pods).await {
        Ok(found) => found,
        Err(failure) if loses_pods => {
            terminal::print_note("scaling down needs a running cluster with a quorum, and a login");
            return Err(failure);
        }
        Err(failure) => {
            terminal::print_note(format_args!("cannot list the members: {}", failure.message()));
            return terminal::print(
                b"No member is removed, since the number of pods does not go down\n",
            );
        }
    };

    // If the scale-down is refused, the surplus pods may be needed for a repair.
    next_removal(&members, args)?;
    let barred = bar_joins(globals, args, pods, &members).await;
    if loses_pods {
        barred?;
        members = servers.request(RequestKind::Read, list).await?;
    } else if let Err(failure) = barred {
        terminal::print_note(failure.message());
    }

    while let Some(Member { id, name, .. }) = next_removal(&members, args)? {
        servers.request(RequestKind::Idempotent, async |server| remove(server, *id).await).await?;
        terminal::print(format!("Member {name} ({id:x}) removed\n").as_bytes())?;
        members = servers.request(RequestKind::Read, list).await?;
    }
    terminal::print(b"No surplus member is left\n")
}

fn current_pods(args: &ScaleDownArgs) -> Result<u32, Failure> {
    match (args.from, setting_variable("SCALE_FROM")) {
        (None, Some(text)) => text
            .to_string_lossy()
            .parse()
            .map_err(|_| bad_arguments("KVCTL_SCALE_FROM is not a number")),
        (from, _) => Ok(from.unwrap_or(0)),
    }
}

/// Connects and lists the members. If `tries_all` is set, makes up to as many attempts as there are
/// endpoints, each with a fresh timeout. A single attempt may not be enough, because one
/// partitioned member can use up the whole timeout.
async fn connect(
    globals: &GlobalFlags,
    tries_all: bool,
) -> Result<(Servers, Vec<Member>), Failure> {
    let settings = Settings::resolve(globals)?;
    let mut servers = Servers::with_leader(&settings)?;
    let mut attempts = if tries_all { settings.endpoints.len() } else { 1 };
    loop {
        attempts -= 1;
        match servers.request(RequestKind::Read, list).await {
            Err(failure) if attempts > 0 && failure.retry != RetryPolicy::Never => {}
            members => return Ok((servers, members?)),
        }
    }
}

/// Bars the pods from `--to` up to `pods` from joining, and admits those below. Every endpoint is
/// told, since any member may become the leader. Fails unless the current leader could be told.
async fn bar_joins(
    globals: &GlobalFlags,
    args: &ScaleDownArgs,
    pods: u32,
    members: &[Member],
) -> Result<(), Failure> {
    let names = |ordinals: Range<u32>| {
        ordinals.take(MAX_PODS).map(|n| format!("{}-{n}", args.statefulset)).collect()
    };
    let request = BarJoinsRequest { barred: names(args.to..pods), admitted: names(0..args.to) };
    let leader = members.iter().find(|member| leads(member));
    let is_leader = |id| leader.is_none_or(|leader| leader.id == id);
    let send = async |server: Connection| match server.monitor().bar_joins(request.clone()).await {
        Ok(response) => Ok(is_leader(response.into_inner().member)),
        // During an upgrade from 0.1.0, the members lack the call.
        Err(status) if status.code() == Code::Unimplemented => Ok(true),
        Err(status) => Err(Failure::from(status)),
    };

    let settings = Settings::resolve(globals)?;
    let tell = async |endpoints: &[String]| {
        Servers::new(&settings, endpoints)?.request(RequestKind::Idempotent, &send).await
    };
    let outcomes = join_all(settings.endpoints.chunks(1).map(tell)).await;
    if let Some(leader) = leader.filter(|_| !outcomes.contains(&Ok(true))) {
        let told = tell(&leader.client_urls).await;
        told.map_err(|failure| failure.within("cannot tell the leader which pods may join"))?;
    }
    Ok(())
}

async fn list(connection: Connection) -> Result<Vec<Member>, Failure> {
    // After this linearizable read, the server knows every committed change.
    member::list(connection.clone(), true).await?;
    let cluster = connection.monitor().members(MembersRequest {}).await.map_err(monitor_failure)?;
    Ok(cluster.into_inner().members)
}

async fn remove(connection: Connection, id: u64) -> Result<(), Failure> {
    match ClusterClient::new(connection).member_remove(MemberRemoveRequest { id }).await {
        // An earlier attempt has removed the member.
        Err(status) if status.code() == Code::NotFound => Ok(()),
        response => response.map(drop).map_err(member::failed),
    }
}

/// Chooses the next member to remove. Returns `None` if all remaining members are to be kept.
///
/// Unhealthy members are removed first, so that every intermediate membership has a healthy
/// majority. The leader is removed last, so that leadership moves only once.
fn next_removal<'a>(
    members: &'a [Member],
    args: &ScaleDownArgs,
) -> Result<Option<&'a Member>, Failure> {
    let (surplus, mut remaining): (Vec<_>, Vec<_>) =
        members.iter().partition(|member| is_surplus(member, args));
    if surplus.is_empty() {
        return Ok(None);
    }

    remaining.retain(|member| !member.is_learner);
    let healthy = remaining.iter().filter(|voter| is_healthy(voter)).count();
    if healthy <= remaining.len() / 2 {
        let mut message = format!(
            "the remaining members would have no quorum: {healthy} of {} voters are healthy",
            remaining.len()
        );
        for voter in remaining.iter().filter(|voter| !is_healthy(voter)) {
            message += &format!("; {} is unhealthy", display_name(voter.id, &voter.name));
        }
        return Err(Failure::new(ExitKind::Error, message)
            .with_hint("`kvctl status` shows what is wrong. Repair those members, and try again"));
    }

    Ok(surplus.into_iter().min_by_key(|member| (is_healthy(member), leads(member))))
}

fn leads(member: &Member) -> bool {
    member.status.as_ref().is_some_and(|status| status.role() == Role::Leader)
}

fn is_surplus(member: &Member, args: &ScaleDownArgs) -> bool {
    let Some((set, ordinal)) = member.name.rsplit_once('-') else { return false };
    set == args.statefulset
        && ordinal.parse().is_ok_and(|ordinal: u32| ordinal >= args.to)
        && !member.is_read_replica
}

/// Whether a member responds, follows a leader, has intact data, and can store more entries.
fn is_healthy(member: &Member) -> bool {
    let Some(status) = &member.status else { return false };
    let mut causes = status.diagnosis.iter().flat_map(|diagnosis| diagnosis.causes());
    status.leader != 0
        && !member.alarms.iter().any(|alarm| alarm == "CORRUPT")
        && !causes.any(|cause| matches!(cause, Cause::Damage | Cause::HungDisk | Cause::Space))
}

#[cfg(test)]
mod tests {
    use balsa_proto::balsa::monitor::v1::{Diagnosis, MemberStatus};

    use super::*;

    /// Each word is a member's name, optionally followed by a colon and its condition.
    fn removals(cluster: &str, to: u32) -> Result<String, Failure> {
        let parse = |word: &str| {
            let (name, condition) = word.split_once(':').unwrap_or((word, ""));
            let role = if condition == "leader" { Role::Leader } else { Role::Follower };
            let causes = Vec::from_iter((condition == "damaged").then_some(Cause::Damage.into()));
            let status = MemberStatus {
                role: role.into(),
                leader: u64::from(condition != "isolated"),
                diagnosis: Some(Diagnosis { causes, ..Diagnosis::default() }),
                ..MemberStatus::default()
            };
            Member {
                name: name.to_owned(),
                alarms: Vec::from_iter((condition == "corrupt").then(|| "CORRUPT".to_owned())),
                is_learner: condition == "learner",
                status: (condition != "down").then_some(status),
                ..Member::default()
            }
        };

        let mut members: Vec<_> = cluster.split(' ').map(parse).collect();
        let args = ScaleDownArgs { statefulset: "a".to_owned(), to, from: None };
        let mut removed = Vec::new();
        while let Some(member) = next_removal(&members, &args)? {
            removed.push(member.name.clone());
            members.retain(|member| !removed.contains(&member.name));
        }
        Ok(removed.join(" "))
    }

    #[test]
    fn unhealthy_members_go_first_and_the_leader_last() {
        let cluster = "a-0 a-1:leader a-2 a-10:down";
        assert_eq!(removals(cluster, 1).as_deref(), Ok("a-10 a-2 a-1"));
    }

    #[test]
    fn members_with_other_names_are_kept() {
        assert_eq!(removals("a-0 a-1:learner b-1 a-b-1 a", 1).as_deref(), Ok("a-1"));
    }

    #[test]
    fn the_remaining_voters_need_a_healthy_majority_only_if_there_is_a_surplus() {
        for condition in ["down", "damaged", "corrupt", "isolated", "learner"] {
            let failure = removals(&format!("a-0:{condition} a-1 a-2"), 1).expect_err(condition);
            assert!(failure.message().contains("no quorum"), "{failure:?}");
        }
        assert!(removals("a-0:down a-1 a-2", 2).is_err());
        assert_eq!(removals("a-0:down a-1 a-2 a-3", 3).as_deref(), Ok("a-3"));
        assert_eq!(removals("a-0:down a-1:down a-2", 3).as_deref(), Ok(""));
    }
}
