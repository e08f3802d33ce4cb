//! Encodes users, roles and permissions for commands, for state rows and for the API.
//!
//! Decoded bytes are copied because they are long-lived, and a slice would pin its whole message in
//! memory.

use balsa_proto::balsa::kv::v1::auth_change::{Change, Password};
use balsa_proto::balsa::kv::v1::{self as wire, command};
use balsa_proto::etcdserverpb as etcd;
use bytes::Bytes;
use prost::Message;

use crate::types::auth::{AuthChange, AuthStatus, Caller, User};
use crate::types::error::KvError;
use crate::types::permissions::Role;
use crate::types::request::KeyRange;

pub use balsa_kv_types::codec::{permission_message, read_permission};

pub(super) fn caller_message(caller: &Caller) -> Option<command::Caller> {
    match caller.clone() {
        Caller::Anonymous => None,
        Caller::Node => Some(command::Caller::Node(true)),
        Caller::User { name, auth_revision } => {
            Some(command::Caller::User(wire::UserCaller { name, auth_revision }))
        }
    }
}

pub(super) fn read_caller(message: Option<command::Caller>) -> Caller {
    match message {
        None | Some(command::Caller::Node(false)) => Caller::Anonymous,
        Some(command::Caller::Node(true)) => Caller::Node,
        Some(command::Caller::User(wire::UserCaller { name, auth_revision })) => {
            Caller::User { name, auth_revision }
        }
    }
}

pub(super) fn change_message(change: &AuthChange) -> wire::AuthChange {
    let change = match change.clone() {
        AuthChange::SetEnabled(enables) => Change::SetEnabled(enables),
        AuthChange::CreateRoot { password_hash } => Change::CreateRoot(password_hash),
        AuthChange::AddUser { user, password_hash } => {
            Change::AddUser(Password { user, hash: password_hash })
        }
        AuthChange::DeleteUser { user } => Change::DeleteUser(user),
        AuthChange::ChangePassword { user, password_hash } => {
            Change::ChangePassword(Password { user, hash: Some(password_hash) })
        }
        AuthChange::GrantRole { user, role } => {
            Change::GrantRole(etcd::AuthUserGrantRoleRequest { user, role })
        }
        AuthChange::RevokeRole { user, role } => {
            Change::RevokeRole(etcd::AuthUserRevokeRoleRequest { name: user, role })
        }
        AuthChange::AddRole { role } => Change::AddRole(role),
        AuthChange::DeleteRole { role } => Change::DeleteRole(role),
        AuthChange::GrantPermission { role, permission } => {
            let perm = Some(permission_message(&permission));
            Change::GrantPermission(etcd::AuthRoleGrantPermissionRequest { name: role, perm })
        }
        AuthChange::RevokePermission { role, range: KeyRange { key, range_end } } => {
            Change::RevokePermission(etcd::AuthRoleRevokePermissionRequest { role, key, range_end })
        }
    };
    wire::AuthChange { change: Some(change) }
}

pub(super) fn read_change(message: wire::AuthChange) -> Result<AuthChange, KvError> {
    let copy = |hash: Option<Bytes>| hash.as_deref().map(Bytes::copy_from_slice);
    Ok(match message.change.ok_or(KvError::BadCommand)? {
        Change::SetEnabled(enables) => AuthChange::SetEnabled(enables),
        Change::CreateRoot(hash) => {
            AuthChange::CreateRoot { password_hash: Bytes::copy_from_slice(&hash) }
        }
        Change::AddUser(Password { user, hash }) => {
            AuthChange::AddUser { user, password_hash: copy(hash) }
        }
        Change::DeleteUser(user) => AuthChange::DeleteUser { user },
        Change::ChangePassword(Password { user, hash }) => {
            AuthChange::ChangePassword { user, password_hash: copy(hash).unwrap_or_default() }
        }
        Change::GrantRole(request) => {
            AuthChange::GrantRole { user: request.user, role: request.role }
        }
        Change::RevokeRole(request) => {
            AuthChange::RevokeRole { user: request.name, role: request.role }
        }
        Change::AddRole(role) => AuthChange::AddRole { role },
        Change::DeleteRole(role) => AuthChange::DeleteRole { role },
        Change::GrantPermission(etcd::AuthRoleGrantPermissionRequest { name, perm }) => {
            AuthChange::GrantPermission { role: name, permission: read_permission(perm.as_ref())? }
        }
        Change::RevokePermission(request) => {
            let range = KeyRange::between(request.key, request.range_end);
            AuthChange::RevokePermission { role: request.role, range }
        }
    })
}

pub(crate) fn status_row(status: &AuthStatus) -> Bytes {
    let AuthStatus { is_enabled, revision, disabled_at } = *status;
    wire::AuthStatusRow { enabled: is_enabled, revision, disabled_at }.encode_to_vec().into()
}

pub(crate) fn read_status_row(row: &[u8]) -> Option<AuthStatus> {
    let wire::AuthStatusRow { enabled, revision, disabled_at } = Message::decode(row).ok()?;
    // No real store reaches auth revision 2^62. Rejecting such a row keeps later increments from
    // overflowing.
    let is_possible = (1..1 << 62).contains(&revision);
    is_possible.then_some(AuthStatus { is_enabled: enabled, revision, disabled_at })
}

pub(crate) fn user_row(user: &User) -> Bytes {
    let User { password_hash, password_set_at, roles } = user.clone();
    let roles = roles.into_iter().collect();
    wire::UserRow { password_hash, password_set_at, roles }.encode_to_vec().into()
}

pub(crate) fn read_user_row(row: &[u8]) -> Option<User> {
    let wire::UserRow { password_hash, password_set_at, roles } = Message::decode(row).ok()?;
    Some(User { password_hash, password_set_at, roles: roles.into_iter().collect() })
}

pub(crate) fn role_row(role: &Role) -> Bytes {
    let permissions = role.permissions().iter().map(permission_message).collect();
    wire::RoleRow { permissions }.encode_to_vec().into()
}

pub(crate) fn read_role_row(row: &[u8]) -> Option<Role> {
    let wire::RoleRow { permissions } = Message::decode(row).ok()?;
    let permissions = permissions.iter().map(|message| read_permission(Some(message)).ok());
    permissions.collect::<Option<_>>().map(Role::new)
}
