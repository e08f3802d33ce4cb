//! The service `etcdserverpb.Auth`.

use std::sync::Arc;

use balsa_kv_service::Error;
use balsa_kv_statemachine::KeyRange;
use balsa_kv_statemachine::auth::{AuthChange, AuthError, AuthStatus};
use balsa_kv_statemachine::codec::auth::{permission_message, read_permission};
use balsa_proto::etcdserverpb::{self as wire, auth_server::Auth};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use tonic::{Request, Response, Status};

use super::{Context, LearnerPolicy};
use crate::auth::{Authenticator, RemoteInfo};
use crate::status;

/// Handles logins, and manages users and roles.
pub(crate) struct AuthHandler {
    context: Arc<Context>,
    authenticator: Arc<Authenticator>,
}

type Reply<T> = Result<Response<T>, Status>;
type Header = Option<wire::ResponseHeader>;

impl AuthHandler {
    pub(crate) fn new(context: Arc<Context>, authenticator: Arc<Authenticator>) -> AuthHandler {
        AuthHandler { context, authenticator }
    }

    fn header(&self) -> Header {
        Some(self.context.header(self.context.backend.revision()))
    }

    async fn change<T>(&self, request: &Request<T>, change: AuthChange) -> Result<Header, Status> {
        let context = self.context.admit(request, LearnerPolicy::Reject)?;
        context.backend.change_auth(change).await.map_err(|error| context.write_error(error))?;
        Ok(self.header())
    }

    /// Returns the hash to store for a new password.
    ///
    /// A client sends either the password or its hash in base64. If it sends neither, the hash is
    /// empty and matches no password.
    async fn hash(&self, password: &str, hash: &str) -> Result<Bytes, Error> {
        match password {
            "" => Ok(BASE64_STANDARD.decode(hash).map_err(|_| AuthError::NoPassword)?.into()),
            _ => self.context.backend.hash_password(password).await,
        }
    }
}

#[tonic::async_trait]
impl Auth for AuthHandler {
    async fn authenticate(
        &self,
        request: Request<wire::AuthenticateRequest>,
    ) -> Reply<wire::AuthenticateResponse> {
        self.context.admit(&request, LearnerPolicy::Reject)?;
        let wire::AuthenticateRequest { name, password } = request.get_ref();
        let remote = RemoteInfo::from_extensions(request.extensions());
        let token = self.authenticator.login(name, password, &remote).await?;
        Ok(Response::new(wire::AuthenticateResponse { header: self.header(), token }))
    }

    async fn auth_status(
        &self,
        request: Request<wire::AuthStatusRequest>,
    ) -> Reply<wire::AuthStatusResponse> {
        let context = self.context.admit(&request, LearnerPolicy::Reject)?;
        context.backend.read_barrier().await.map_err(status::from_error)?;
        let AuthStatus { is_enabled: enabled, revision: auth_revision, .. } =
            context.backend.auth().status();
        Ok(Response::new(wire::AuthStatusResponse {
            header: self.header(),
            enabled,
            auth_revision,
        }))
    }

    async fn auth_enable(
        &self,
        request: Request<wire::AuthEnableRequest>,
    ) -> Reply<wire::AuthEnableResponse> {
        let header = self.change(&request, AuthChange::SetEnabled(true)).await?;
        Ok(Response::new(wire::AuthEnableResponse { header }))
    }

    async fn auth_disable(
        &self,
        request: Request<wire::AuthDisableRequest>,
    ) -> Reply<wire::AuthDisableResponse> {
        let header = self.change(&request, AuthChange::SetEnabled(false)).await?;
        Ok(Response::new(wire::AuthDisableResponse { header }))
    }

    async fn user_add(
        &self,
        request: Request<wire::AuthUserAddRequest>,
    ) -> Reply<wire::AuthUserAddResponse> {
        let wire::AuthUserAddRequest { name: user, password, options, hashed_password } =
            request.get_ref().clone();
        let password_hash = match options {
            Some(options) if options.no_password => None,
            // As in etcd, a new user may have an empty password.
            _ if hashed_password.is_empty() => Some(
                self.context.backend.hash_password(&password).await.map_err(status::from_error)?,
            ),
            _ => Some(self.hash(&password, &hashed_password).await.map_err(status::from_error)?),
        };

        let header = self.change(&request, AuthChange::AddUser { user, password_hash }).await?;
        Ok(Response::new(wire::AuthUserAddResponse { header }))
    }

    async fn user_change_password(
        &self,
        request: Request<wire::AuthUserChangePasswordRequest>,
    ) -> Reply<wire::AuthUserChangePasswordResponse> {
        let wire::AuthUserChangePasswordRequest { name: user, password, hashed_password } =
            request.get_ref().clone();
        let password_hash =
            self.hash(&password, &hashed_password).await.map_err(status::from_error)?;
        let header =
            self.change(&request, AuthChange::ChangePassword { user, password_hash }).await?;
        Ok(Response::new(wire::AuthUserChangePasswordResponse { header }))
    }

    async fn user_delete(
        &self,
        request: Request<wire::AuthUserDeleteRequest>,
    ) -> Reply<wire::AuthUserDeleteResponse> {
        let wire::AuthUserDeleteRequest { name: user } = request.get_ref().clone();
        let header = self.change(&request, AuthChange::DeleteUser { user }).await?;
        Ok(Response::new(wire::AuthUserDeleteResponse { header }))
    }

    async fn user_grant_role(
        &self,
        request: Request<wire::AuthUserGrantRoleRequest>,
    ) -> Reply<wire::AuthUserGrantRoleResponse> {
        let wire::AuthUserGrantRoleRequest { user, role } = request.get_ref().clone();
        let header = self.change(&request, AuthChange::GrantRole { user, role }).await?;
        Ok(Response::new(wire::AuthUserGrantRoleResponse { header }))
    }

    async fn user_revoke_role(
        &self,
        request: Request<wire::AuthUserRevokeRoleRequest>,
    ) -> Reply<wire::AuthUserRevokeRoleResponse> {
        let wire::AuthUserRevokeRoleRequest { name: user, role } = request.get_ref().clone();
        let header = self.change(&request, AuthChange::RevokeRole { user, role }).await?;
        Ok(Response::new(wire::AuthUserRevokeRoleResponse { header }))
    }

    async fn role_add(
        &self,
        request: Request<wire::AuthRoleAddRequest>,
    ) -> Reply<wire::AuthRoleAddResponse> {
        let wire::AuthRoleAddRequest { name: role } = request.get_ref().clone();
        let header = self.change(&request, AuthChange::AddRole { role }).await?;
        Ok(Response::new(wire::AuthRoleAddResponse { header }))
    }

    async fn role_delete(
        &self,
        request: Request<wire::AuthRoleDeleteRequest>,
    ) -> Reply<wire::AuthRoleDeleteResponse> {
        let wire::AuthRoleDeleteRequest { role } = request.get_ref().clone();
        let header = self.change(&request, AuthChange::DeleteRole { role }).await?;
        Ok(Response::new(wire::AuthRoleDeleteResponse { header }))
    }

    async fn role_grant_permission(
        &self,
        request: Request<wire::AuthRoleGrantPermissionRequest>,
    ) -> Reply<wire::AuthRoleGrantPermissionResponse> {
        let wire::AuthRoleGrantPermissionRequest { name: role, perm } = request.get_ref().clone();
        let permission =
            read_permission(perm.as_ref()).map_err(|error| status::from_error(error.into()))?;
        let header =
            self.change(&request, AuthChange::GrantPermission { role, permission }).await?;
        Ok(Response::new(wire::AuthRoleGrantPermissionResponse { header }))
    }

    async fn role_revoke_permission(
        &self,
        request: Request<wire::AuthRoleRevokePermissionRequest>,
    ) -> Reply<wire::AuthRoleRevokePermissionResponse> {
        let wire::AuthRoleRevokePermissionRequest { role, key, range_end } =
            request.get_ref().clone();
        let range = KeyRange { key, range_end };
        let header = self.change(&request, AuthChange::RevokePermission { role, range }).await?;
        Ok(Response::new(wire::AuthRoleRevokePermissionResponse { header }))
    }

    async fn user_list(
        &self,
        request: Request<wire::AuthUserListRequest>,
    ) -> Reply<wire::AuthUserListResponse> {
        let context = self.context.admit(&request, LearnerPolicy::Reject)?;
        let users = context.hold(context.backend.serve_users().await.map_err(status::from_error)?);
        Ok(Response::new(wire::AuthUserListResponse { header: self.header(), users }))
    }

    async fn role_list(
        &self,
        request: Request<wire::AuthRoleListRequest>,
    ) -> Reply<wire::AuthRoleListResponse> {
        let context = self.context.admit(&request, LearnerPolicy::Reject)?;
        let roles = context.hold(context.backend.serve_roles().await.map_err(status::from_error)?);
        Ok(Response::new(wire::AuthRoleListResponse { header: self.header(), roles }))
    }

    async fn user_get(
        &self,
        request: Request<wire::AuthUserGetRequest>,
    ) -> Reply<wire::AuthUserGetResponse> {
        let context = self.context.admit(&request, LearnerPolicy::Reject)?;
        let roles = context
            .backend
            .serve_roles_of(&request.get_ref().name)
            .await
            .map_err(status::from_error)?;
        Ok(Response::new(wire::AuthUserGetResponse { header: self.header(), roles }))
    }

    async fn role_get(
        &self,
        request: Request<wire::AuthRoleGetRequest>,
    ) -> Reply<wire::AuthRoleGetResponse> {
        let context = self.context.admit(&request, LearnerPolicy::Reject)?;
        let perm = context
            .backend
            .serve_permissions_of(&request.get_ref().role)
            .await
            .map_err(status::from_error)?;
        let perm = perm.iter().map(permission_message).collect();
        Ok(Response::new(wire::AuthRoleGetResponse { header: self.header(), perm }))
    }
}
