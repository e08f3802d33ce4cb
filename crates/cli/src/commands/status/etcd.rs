//! Builds the status of an etcd cluster, in the form that Balsa's Monitor service returns.

use balsa_proto::balsa::monitor::v1::member_status::Role;
use balsa_proto::balsa::monitor::v1::{Member, MemberStatus, MembersResponse};
use balsa_proto::etcdserverpb::{self, StatusRequest, StatusResponse};
use futures_util::future::{join_all, select_ok};
use tokio::time::timeout;

use super::report::Report;
use crate::commands::{endpoint, member};
use crate::connection::{Connection, only_address};
use crate::failure::{ExitKind, Failure};
use crate::settings::Settings;

/// Lists the members through `connection`, and asks each of them for its status.
pub(super) async fn query(settings: &Settings, connection: &Connection) -> Result<Report, Failure> {
    let list = member::list(connection.clone(), false).await?;
    let own = connection.maintenance().status(StatusRequest {}).await?.into_inner();
    let limit = settings.dial_timeout.min(settings.command_timeout / 2);

    let members = join_all(list.members.into_iter().map(async |member| {
        if member.id == responder(&own) {
            return describe(member, Ok(own.clone()));
        }
        let status = timeout(limit, ask(settings, connection, &member)).await;
        describe(member, status.unwrap_or_else(|_| Err(Failure::deadline())))
    }));
    // Test the quorum with a linearizable read. Counting responses is not enough, because this
    // client may be unable to reach healthy members, for example through a forwarded port.
    let has_quorum =
        async { own.leader != 0 && timeout(limit, endpoint::read(connection)).await == Ok(Ok(())) };
    let (members, has_quorum) = tokio::join!(members, has_quorum);

    let mut cluster = MembersResponse { members, ..MembersResponse::default() };
    for alarm in endpoint::alarms_in(&own) {
        match cluster.members.iter_mut().find(|member| alarm.has_id(|id| id == member.id)) {
            Some(member) => member.alarms.push(alarm.name.to_owned()),
            None if alarm.is_fence() => cluster.is_fenced = true,
            None => cluster.alarms.push(alarm.name.to_owned()),
        }
    }
    Ok(Report::new(&cluster, has_quorum.then_some(own.leader)))
}

/// Asks a member at all of its URLs, and returns the first response.
async fn ask(
    settings: &Settings,
    connection: &Connection,
    member: &etcdserverpb::Member,
) -> Result<StatusResponse, Failure> {
    if member.client_ur_ls.is_empty() {
        return Err(Failure::new(ExitKind::Error, "it has no client URL"));
    }

    let attempts = member.client_ur_ls.iter().map(async |url| {
        let connection =
            Connection::open(&settings.connection(), url).await?.with_token_of(connection);
        let status = connection.maintenance().status(StatusRequest {}).await?.into_inner();
        if responder(&status) != member.id {
            return Err(Failure::new(ExitKind::Error, format!("{url} leads to another member")));
        }
        Ok(status)
    });
    select_ok(attempts.map(Box::pin)).await.map(|(status, _)| status)
}

fn responder(status: &StatusResponse) -> u64 {
    status.header.as_ref().map_or(0, |header| header.member_id)
}

fn describe(member: etcdserverpb::Member, status: Result<StatusResponse, Failure>) -> Member {
    let etcdserverpb::Member { id, name, client_ur_ls, is_learner, .. } = member;
    // etcd accepts a password in a member's URL.
    let client_urls = client_ur_ls.iter().map(|url| only_address(url)).collect();
    let member = Member { id, name, client_urls, is_learner, ..Member::default() };
    let status = match status {
        Ok(status) => status,
        Err(failure) => return Member { failure: failure.message().to_owned(), ..member },
    };

    let role = if status.leader == id { Role::Leader } else { Role::Follower };
    let status = MemberStatus {
        version: status.version,
        role: role.into(),
        term: status.raft_term,
        commit_index: status.raft_index,
        applied_index: status.raft_applied_index,
        state_bytes: status.db_size.try_into().unwrap_or(0),
        quota_used_bytes: status.db_size.try_into().unwrap_or(0),
        quota_bytes: status.db_size_quota.try_into().unwrap_or(0),
        ..MemberStatus::default()
    };
    Member { status: Some(status), ..member }
}
