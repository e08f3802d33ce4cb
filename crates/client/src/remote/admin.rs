//! The calls of a remote client for users, members and maintenance.

use std::sync::Arc;

use async_trait::async_trait;
use balsa_kv_types::codec::{permission_message, read_permission};
use balsa_kv_types::{
    Alarm, AlarmKind, AuthChange, Consistency, Error, HashKv, KeyRange, Permission, ROOT, Revision,
};
use balsa_proto::etcdserverpb::alarm_request::AlarmAction;
use balsa_proto::{authpb, etcdserverpb as wire};
use balsa_raft_core::{Index, MemberStatus, NodeId, Term};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use futures_util::stream::{BoxStream, StreamExt as _};

use super::errors::Failure;
use super::{Remote, responses};
use crate::grpc::RequestKind::{Read, Write};
use crate::grpc::{Config, Connection, Password};
use crate::maintenance::Status;
use crate::store::{Admin, Store};

/// Awaits the call `service.method(request)` of this kind.
macro_rules! call {
    ($remote:expr, $kind:expr, $service:ident.$method:ident($request:expr)) => {
        $remote
            .call($kind, $request, async |to: Connection, request| {
                to.$service().$method(request).await
            })
            .await
    };
}

impl Remote {
    /// Adds a user with a password, with its hash, or with neither.
    async fn add_user_with(
        &self,
        name: String,
        password: Option<&str>,
        hash: Option<Bytes>,
    ) -> Result<(), Error> {
        let no_password = password.is_none() && hash.is_none();
        let request = wire::AuthUserAddRequest {
            name,
            password: password.unwrap_or_default().to_owned(),
            hashed_password: BASE64_STANDARD.encode(hash.unwrap_or_default()),
            options: Some(authpb::UserAddOptions { no_password }),
        };
        call!(self, Write, auth.user_add(request)).map(drop)
    }

    async fn alarm(&self, action: AlarmAction, alarm: Alarm) -> Result<Vec<Alarm>, Error> {
        let request = wire::AlarmRequest {
            action: action.into(),
            member_id: alarm.member.0,
            alarm: alarm.kind.0.cast_signed(),
        };
        let kind = if action == AlarmAction::Get { Read } else { Write };
        let alarms = call!(self, kind, maintenance.alarm(request))?.alarms.into_iter();

        let convert = |alarm: wire::AlarmMember| Alarm {
            kind: AlarmKind(alarm.alarm.cast_unsigned()),
            member: NodeId(alarm.member_id),
        };
        Ok(alarms.map(convert).collect())
    }
}

#[async_trait]
impl Admin for Remote {
    async fn login(&self, user: &str, password: &str) -> Result<Arc<dyn Store>, Error> {
        // The new client would do without a login if authentication is disabled, or if the password
        // is empty.
        let request = wire::AuthenticateRequest { name: user.into(), password: password.into() };
        call!(self, Read, auth.authenticate(request))?;

        let user = Some((user.to_owned(), Password::Text(password.to_owned())));
        let config = Config { user, token: None, ..self.servers.config().clone() };
        Ok(Arc::new(Remote::new(config).map_err(Failure::from)?))
    }

    async fn add_user(&self, user: &str, password: Option<&str>) -> Result<(), Error> {
        self.add_user_with(user.to_owned(), password, None).await
    }

    async fn change_password(&self, user: &str, password: &str) -> Result<(), Error> {
        let request = wire::AuthUserChangePasswordRequest {
            name: user.to_owned(),
            password: password.to_owned(),
            hashed_password: String::new(),
        };
        call!(self, Write, auth.user_change_password(request)).map(drop)
    }

    async fn change_auth(&self, change: AuthChange) -> Result<(), Error> {
        match change {
            AuthChange::SetEnabled(true) => {
                call!(self, Write, auth.auth_enable(wire::AuthEnableRequest {})).map(drop)
            }
            AuthChange::SetEnabled(false) => {
                call!(self, Write, auth.auth_disable(wire::AuthDisableRequest {})).map(drop)
            }
            AuthChange::CreateRoot { password_hash } => {
                self.add_user_with(ROOT.to_owned(), None, Some(password_hash)).await?;
                self.change_auth(AuthChange::GrantRole { user: ROOT.into(), role: ROOT.into() })
                    .await?;
                self.change_auth(AuthChange::SetEnabled(true)).await
            }
            AuthChange::AddUser { user, password_hash } => {
                self.add_user_with(user, None, password_hash).await
            }
            AuthChange::DeleteUser { user: name } => {
                call!(self, Write, auth.user_delete(wire::AuthUserDeleteRequest { name })).map(drop)
            }
            AuthChange::ChangePassword { user: name, password_hash } => {
                let hashed_password = BASE64_STANDARD.encode(password_hash);
                let request = wire::AuthUserChangePasswordRequest {
                    name,
                    password: String::new(),
                    hashed_password,
                };
                call!(self, Write, auth.user_change_password(request)).map(drop)
            }
            AuthChange::GrantRole { user, role } => {
                let request = wire::AuthUserGrantRoleRequest { user, role };
                call!(self, Write, auth.user_grant_role(request)).map(drop)
            }
            AuthChange::RevokeRole { user: name, role } => {
                let request = wire::AuthUserRevokeRoleRequest { name, role };
                call!(self, Write, auth.user_revoke_role(request)).map(drop)
            }
            AuthChange::AddRole { role: name } => {
                call!(self, Write, auth.role_add(wire::AuthRoleAddRequest { name })).map(drop)
            }
            AuthChange::DeleteRole { role } => {
                call!(self, Write, auth.role_delete(wire::AuthRoleDeleteRequest { role })).map(drop)
            }
            AuthChange::GrantPermission { role: name, permission } => {
                let perm = Some(permission_message(&permission));
                let request = wire::AuthRoleGrantPermissionRequest { name, perm };
                call!(self, Write, auth.role_grant_permission(request)).map(drop)
            }
            AuthChange::RevokePermission { role, range: KeyRange { key, range_end } } => {
                let request = wire::AuthRoleRevokePermissionRequest { role, key, range_end };
                call!(self, Write, auth.role_revoke_permission(request)).map(drop)
            }
        }
    }

    async fn is_auth_enabled(&self) -> Result<bool, Error> {
        Ok(call!(self, Read, auth.auth_status(wire::AuthStatusRequest {}))?.enabled)
    }

    async fn users(&self) -> Result<Vec<String>, Error> {
        Ok(call!(self, Read, auth.user_list(wire::AuthUserListRequest {}))?.users)
    }

    async fn roles(&self) -> Result<Vec<String>, Error> {
        Ok(call!(self, Read, auth.role_list(wire::AuthRoleListRequest {}))?.roles)
    }

    async fn roles_of(&self, user: &str) -> Result<Vec<String>, Error> {
        let request = wire::AuthUserGetRequest { name: user.to_owned() };
        Ok(call!(self, Read, auth.user_get(request))?.roles)
    }

    async fn permissions_of(&self, role: &str) -> Result<Vec<Permission>, Error> {
        let request = wire::AuthRoleGetRequest { role: role.to_owned() };
        let granted = call!(self, Read, auth.role_get(request))?.perm;
        granted.iter().map(|permission| Ok(read_permission(Some(permission))?)).collect()
    }

    async fn members(&self, consistency: Consistency) -> Result<Vec<MemberStatus>, Error> {
        let request =
            wire::MemberListRequest { linearizable: consistency == Consistency::Linearizable };
        let send = async |to: Connection, request: wire::MemberListRequest| {
            to.requiring_leader(request.linearizable).cluster().member_list(request).await
        };
        Ok(responses::members(self.call(Read, request, send).await?.members))
    }

    async fn member_add(
        &self,
        peer_urls: Vec<String>,
        is_learner: bool,
    ) -> Result<(MemberStatus, Vec<MemberStatus>), Error> {
        let request = wire::MemberAddRequest { peer_ur_ls: peer_urls, is_learner };
        let response = call!(self, Write, cluster.member_add(request))?;
        let added = responses::member(response.member.unwrap_or_default());
        Ok((added, responses::members(response.members)))
    }

    async fn member_remove(&self, id: NodeId) -> Result<Vec<MemberStatus>, Error> {
        let request = wire::MemberRemoveRequest { id: id.0 };
        Ok(responses::members(call!(self, Write, cluster.member_remove(request))?.members))
    }

    async fn member_promote(&self, id: NodeId) -> Result<Vec<MemberStatus>, Error> {
        let request = wire::MemberPromoteRequest { id: id.0 };
        Ok(responses::members(call!(self, Write, cluster.member_promote(request))?.members))
    }

    async fn member_update(
        &self,
        id: NodeId,
        peer_urls: Vec<String>,
    ) -> Result<Vec<MemberStatus>, Error> {
        let request = wire::MemberUpdateRequest { id: id.0, peer_ur_ls: peer_urls };
        Ok(responses::members(call!(self, Write, cluster.member_update(request))?.members))
    }

    async fn transfer_leadership(&self, to: NodeId) -> Result<(), Error> {
        // Every member except the leader turns this away, so the retries find the leader.
        let request = wire::MoveLeaderRequest { target_id: to.0 };
        call!(self, Write, maintenance.move_leader(request)).map(drop)
    }

    async fn member_status(&self) -> Result<Status, Error> {
        let send = async |to: Connection, request| {
            to.requiring_leader(false).maintenance().status(request).await
        };
        let status = self.call(Read, wire::StatusRequest {}, send).await?;
        let header = status.header.unwrap_or_default();
        Ok(Status {
            cluster: header.cluster_id,
            member: NodeId(header.member_id),
            leader: (status.leader != 0).then_some(NodeId(status.leader)),
            term: Term(status.raft_term),
            is_learner: status.is_learner,
            commit: Index(status.raft_index),
            applied: Index(status.raft_applied_index),
            revision: Revision(header.revision),
            db_bytes: status.db_size.unsigned_abs(),
            db_bytes_in_use: status.db_size_in_use.unsigned_abs(),
        })
    }

    async fn alarms(&self, _: Consistency) -> Result<Vec<Alarm>, Error> {
        self.alarm(AlarmAction::Get, Alarm { kind: AlarmKind::NONE, member: NodeId(0) }).await
    }

    async fn raise_alarm(&self, alarm: Alarm) -> Result<(), Error> {
        self.alarm(AlarmAction::Activate, alarm).await.map(drop)
    }

    async fn clear_alarm(&self, alarm: Alarm) -> Result<bool, Error> {
        Ok(!self.alarm(AlarmAction::Deactivate, alarm).await?.is_empty())
    }

    async fn defragment(&self) -> Result<(), Error> {
        self.call_slowly(|to| async move {
            to.maintenance().defragment(wire::DefragmentRequest {}).await
        })
        .await
        .map(drop)
    }

    async fn hash_kv(&self, revision: Revision) -> Result<HashKv, Error> {
        let request = wire::HashKvRequest { revision: revision.0 };
        let response =
            self.call_slowly(|to| async move { to.maintenance().hash_kv(request).await }).await?;
        Ok(HashKv {
            revision: responses::revision(response.header),
            hash: response.hash,
            compact_revision: Revision(response.compact_revision),
            hash_revision: Revision(response.hash_revision),
        })
    }

    async fn backup(&self) -> Result<BoxStream<'static, Result<Bytes, Error>>, Error> {
        let chunks = self
            .call_slowly(
                |to| async move { to.maintenance().snapshot(wire::SnapshotRequest {}).await },
            )
            .await?;
        Ok(chunks.map(|chunk| Ok(chunk.map_err(Failure::from)?.blob)).boxed())
    }
}
