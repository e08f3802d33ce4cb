//! Users, roles and permissions, as in etcd.
//!
//! ```text
//!   Caller ──▶ User ──▶ Role ──▶ Permission: read or write, on a range of keys
//!                                     ▲
//!   Operation ── needs ──▶ Need ──────┘ KvView::authorize, and again when it is applied
//! ```
//!
//! Each command in the log names its [`Caller`]. The state machine compares what the command
//! [`needs`] with the permissions at its place in the log. While authentication is disabled,
//! everybody may do everything. Users with the role [`ROOT`] always may.
//!
//! Each change raises the *auth revision*. A caller has the auth revision at which its password was
//! checked, and is rejected if the password was set after that. So a login does not outlive its
//! password, and is not valid for a new user of the same name.
//!
//! Passwords and tokens are checked by the node, not here.
//!
//! # Layout
//!
//! The whole [`AuthState`] is in memory, and in these rows of the space `meta`. The values are
//! messages of `proto/balsa/kv/v1/command.proto`.
//!
//! | key | value |
//! |---|---|
//! | `auth/status` | `AuthStatusRow`; missing before the first change |
//! | `auth/user/` name | `UserRow` |
//! | `auth/role/` name | `RoleRow` |

mod permissions;

use std::collections::BTreeSet;
use std::fmt;

use bytes::Bytes;
use raft_core::Index;
use raft_storage::{Order, Scan, StateView, StorageError};
use rpds::RedBlackTreeMapSync;

use crate::codec::auth as codec;
use crate::mvcc::overlay::Overlay;
use crate::mvcc::rows::{META, corrupt};
use crate::request::KeyRange;

pub use permissions::{Access, Need, Permission, Role, needs, needs_of_txn};

/// The name of the role that may do everything, and of a user who must have it.
pub const ROOT: &str = "root";

const STATUS_KEY: &str = "auth/status";
const USER_PREFIX: &str = "auth/user/";
const ROLE_PREFIX: &str = "auth/role/";

/// Who makes a request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub enum Caller {
    /// A client that has not said who it is. It may do nothing while authentication is enabled.
    #[default]
    Anonymous,
    /// A node itself, or the program that embeds it. It may do everything.
    Node,
    /// A client that has proved its name.
    User {
        /// The name. There need not be such a user.
        name: String,
        /// The auth revision at which the password was checked. `None` for a client certificate,
        /// which is valid for whoever has the name.
        auth_revision: Option<u64>,
    },
}

impl Caller {
    /// The name, if this is a user.
    pub fn name(&self) -> Option<&str> {
        match self {
            Caller::User { name, .. } => Some(name),
            Caller::Anonymous | Caller::Node => None,
        }
    }
}

/// A change of users, roles or permissions. It needs the role [`ROOT`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[expect(missing_docs, reason = "`user` and `role` are names; the variants describe the rest")]
pub enum AuthChange {
    /// Enable or disable authentication. To enable it, the user `root` must have the role `root`.
    SetEnabled(bool),
    /// Add a user with the bcrypt hash of a password, or without a password.
    AddUser { user: String, password_hash: Option<Bytes> },
    /// Delete a user.
    DeleteUser { user: String },
    /// Replace the hash of the password. A user without a password stays without one.
    ChangePassword { user: String, password_hash: Bytes },
    /// Give a role to a user. The role `root` need not be added before.
    GrantRole { user: String, role: String },
    /// Take a role from a user.
    RevokeRole { user: String, role: String },
    /// Add a role without permissions.
    AddRole { role: String },
    /// Delete a role, and take it from its users.
    DeleteRole { role: String },
    /// Give a permission to a role. It replaces one for the same range.
    GrantPermission { role: String, permission: Permission },
    /// Take the permission for exactly this range from a role.
    RevokePermission { role: String, range: KeyRange },
}

/// Describes the change, without the hash of a password.
impl fmt::Display for AuthChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            AuthChange::SetEnabled(true) => write!(f, "enable authentication"),
            AuthChange::SetEnabled(false) => write!(f, "disable authentication"),
            AuthChange::AddUser { user, .. } => write!(f, "add user {user}"),
            AuthChange::DeleteUser { user } => write!(f, "delete user {user}"),
            AuthChange::ChangePassword { user, .. } => write!(f, "change the password of {user}"),
            AuthChange::GrantRole { user, role } => write!(f, "grant role {role} to {user}"),
            AuthChange::RevokeRole { user, role } => write!(f, "revoke role {role} from {user}"),
            AuthChange::AddRole { role } => write!(f, "add role {role}"),
            AuthChange::DeleteRole { role } => write!(f, "delete role {role}"),
            AuthChange::GrantPermission { role, permission: Permission { access, range } } => {
                write!(f, "grant {} on {range} to role {role}", access.name())
            }
            AuthChange::RevokePermission { role, range } => {
                write!(f, "revoke {range} from role {role}")
            }
        }
    }
}

/// Why a caller or an [`AuthChange`] is rejected. The messages are exactly etcd's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, thiserror::Error)]
pub enum AuthError {
    /// The caller is anonymous, or a new user has no name.
    #[error("etcdserver: user name is empty")]
    EmptyUser,
    /// The caller lacks a permission.
    #[error("etcdserver: permission denied")]
    PermissionDenied,
    /// The login is outdated. The client must log in again.
    #[error("etcdserver: revision of auth store is old")]
    OldRevision,
    /// The token is wrong or has ended. The client must log in again.
    #[error("etcdserver: invalid auth token")]
    InvalidToken,
    /// A login with an unknown name or a wrong password.
    #[error("etcdserver: authentication failed, invalid user ID or password")]
    LoginFailed,
    /// A login of a user without a password.
    #[error("auth: authentication failed, password was given for no password user")]
    NoPassword,
    /// A login while authentication is disabled. Clients continue without a token.
    #[error("etcdserver: authentication is not enabled")]
    NotEnabled,
    /// bcrypt would ignore the end of this new password.
    #[error("bcrypt: password length exceeds 72 bytes")]
    PasswordTooLong,
    /// Authentication cannot be enabled without the user `root`.
    #[error("etcdserver: root user does not exist")]
    NoRootUser,
    /// Authentication cannot be enabled while the user `root` lacks the role `root`.
    #[error("etcdserver: root user does not have root role")]
    NoRootRole,
    /// The change would lock `root` out, or a permission is invalid.
    #[error("etcdserver: invalid auth management")]
    InvalidChange,
    /// A new user has the name of an existing one.
    #[error("etcdserver: user name already exists")]
    UserExists,
    /// There is no such user.
    #[error("etcdserver: user name not found")]
    UserNotFound,
    /// A new role has no name.
    #[error("etcdserver: role name is empty")]
    EmptyRole,
    /// A new role has the name of an existing one.
    #[error("etcdserver: role name already exists")]
    RoleExists,
    /// There is no such role.
    #[error("etcdserver: role name not found")]
    RoleNotFound,
    /// The user does not have the role to revoke.
    #[error("etcdserver: role is not granted to the user")]
    RoleNotGranted,
    /// A request to grant a permission contains none.
    #[error("etcdserver: permission not given")]
    PermissionNotGiven,
    /// The role does not have the permission to revoke.
    #[error("etcdserver: permission is not granted to the role")]
    PermissionNotGranted,
}

/// What the state machine tells its node; see
/// [`KvReader::observe_auth`](crate::KvReader::observe_auth).
#[derive(Clone, Copy, Debug)]
pub enum AuthEvent<'a> {
    /// Readers see another [`AuthState`] now.
    Changed,
    /// An [`Operation::Login`](crate::Operation::Login) is being applied.
    Login {
        /// The index of its entry.
        index: Index,
        /// Who has logged in.
        caller: &'a Caller,
        /// The hash of the new token.
        token_hash: &'a [u8],
    },
}

/// Whether authentication is enabled, and the auth revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AuthStatus {
    /// Whether permissions are checked.
    pub is_enabled: bool,
    /// The auth revision; 1 in a new store. As in etcd, enabling authentication does not raise it.
    pub revision: u64,
    /// The auth revision at which authentication was last disabled. That has ended all logins.
    pub(crate) disabled_at: u64,
}

impl Default for AuthStatus {
    fn default() -> AuthStatus {
        AuthStatus { is_enabled: false, revision: 1, disabled_at: 0 }
    }
}

/// A user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct User {
    /// The bcrypt hash of the password. `None`: the user cannot log in, and needs a certificate.
    pub password_hash: Option<Bytes>,
    /// The auth revision at which the user was added or got a new password.
    pub password_set_at: u64,
    /// The names of the roles.
    pub roles: BTreeSet<String>,
}

/// All users and roles. Clones are cheap.
#[derive(Clone, Debug, Default)]
pub struct AuthState {
    status: AuthStatus,
    users: RedBlackTreeMapSync<String, User>,
    roles: RedBlackTreeMapSync<String, Role>,
}

impl AuthState {
    /// The status. It differs after each change.
    pub fn status(&self) -> AuthStatus {
        self.status
    }

    /// All users, ordered by name.
    pub fn users(&self) -> impl Iterator<Item = (&String, &User)> {
        self.users.iter()
    }

    /// All roles, ordered by name.
    pub fn roles(&self) -> impl Iterator<Item = (&String, &Role)> {
        self.roles.iter()
    }

    /// The user with this name.
    ///
    /// # Errors
    ///
    /// [`AuthError::UserNotFound`].
    pub fn user(&self, name: &str) -> Result<&User, AuthError> {
        self.users.get(name).ok_or(AuthError::UserNotFound)
    }

    /// The role with this name.
    ///
    /// # Errors
    ///
    /// [`AuthError::RoleNotFound`].
    pub fn role(&self, name: &str) -> Result<&Role, AuthError> {
        self.roles.get(name).ok_or(AuthError::RoleNotFound)
    }

    /// Reads the state from its rows.
    pub(crate) fn load(view: &dyn StateView) -> Result<AuthState, StorageError> {
        let mut state = AuthState::default();
        for row in rows(view) {
            let (key, row) = row?;
            state.load_row(&key, &row).ok_or_else(|| corrupt("meta", &key))?;
        }
        Ok(state)
    }

    fn load_row(&mut self, key: &[u8], row: &[u8]) -> Option<()> {
        let key = str::from_utf8(key).ok()?;
        if key == STATUS_KEY {
            self.status = codec::read_status_row(row)?;
        } else if let Some(name) = key.strip_prefix(USER_PREFIX) {
            self.users.insert_mut(name.to_owned(), codec::read_user_row(row)?);
        } else {
            let name = key.strip_prefix(ROLE_PREFIX)?;
            self.roles.insert_mut(name.to_owned(), codec::read_role_row(row)?);
        }
        Some(())
    }

    /// Makes a change, and writes its rows. After an error nothing has changed.
    pub(crate) fn change(
        &mut self,
        overlay: &mut Overlay,
        change: AuthChange,
    ) -> Result<(), AuthError> {
        let is_enabled = self.status.is_enabled;
        let mut revision = self.status.revision + 1;
        match change {
            AuthChange::SetEnabled(enables) if enables == is_enabled => return Ok(()),
            AuthChange::SetEnabled(true) => {
                let root = self.users.get(ROOT).ok_or(AuthError::NoRootUser)?;
                reject_if(!root.roles.contains(ROOT), AuthError::NoRootRole)?;
                (self.status.is_enabled, revision) = (true, self.status.revision);
            }
            AuthChange::SetEnabled(false) => {
                (self.status.is_enabled, self.status.disabled_at) = (false, revision);
            }
            AuthChange::AddUser { user: name, password_hash } => {
                reject_if(name.is_empty(), AuthError::EmptyUser)?;
                reject_if(self.users.contains_key(&name), AuthError::UserExists)?;
                let roles = BTreeSet::new();
                let user = User { password_hash, password_set_at: revision, roles };
                self.set_user(overlay, name, user);
            }
            AuthChange::DeleteUser { user: name } => {
                reject_if(is_enabled && name == ROOT, AuthError::InvalidChange)?;
                reject_if(!self.users.remove_mut(&name), AuthError::UserNotFound)?;
                overlay.delete(META, row_key(USER_PREFIX, &name));
            }
            AuthChange::ChangePassword { user: name, password_hash } => {
                let mut user = self.user(&name)?.clone();
                user.password_hash = user.password_hash.and(Some(password_hash));
                user.password_set_at = revision;
                self.set_user(overlay, name, user);
            }
            AuthChange::GrantRole { user: name, role } => {
                let mut user = self.user(&name)?.clone();
                if role != ROOT {
                    self.role(&role)?;
                }
                if !user.roles.insert(role) {
                    return Ok(());
                }
                self.set_user(overlay, name, user);
            }
            AuthChange::RevokeRole { user: name, role } => {
                reject_if(is_enabled && name == ROOT && role == ROOT, AuthError::InvalidChange)?;
                let mut user = self.user(&name)?.clone();
                reject_if(!user.roles.remove(&role), AuthError::RoleNotGranted)?;
                self.set_user(overlay, name, user);
            }
            AuthChange::AddRole { role } => {
                reject_if(role.is_empty(), AuthError::EmptyRole)?;
                reject_if(self.roles.contains_key(&role), AuthError::RoleExists)?;
                self.set_role(overlay, role, Vec::new());
            }
            AuthChange::DeleteRole { role } => {
                reject_if(is_enabled && role == ROOT, AuthError::InvalidChange)?;
                reject_if(!self.roles.remove_mut(&role), AuthError::RoleNotFound)?;
                overlay.delete(META, row_key(ROLE_PREFIX, &role));
                let users = self.users.clone();
                for (name, user) in users.iter().filter(|(_, user)| user.roles.contains(&role)) {
                    let mut user = user.clone();
                    user.roles.remove(&role);
                    self.set_user(overlay, name.clone(), user);
                }
            }
            AuthChange::GrantPermission { role, permission } => {
                let range = &permission.range;
                reject_if(range.key.is_empty() || range.is_empty(), AuthError::InvalidChange)?;
                let mut permissions = self.role(&role)?.permissions().to_vec();
                match permissions.iter_mut().find(|other| other.range == *range) {
                    Some(other) => other.access = permission.access,
                    None => permissions.push(permission),
                }
                self.set_role(overlay, role, permissions);
            }
            AuthChange::RevokePermission { role, range } => {
                let mut permissions = self.role(&role)?.permissions().to_vec();
                let found = permissions.iter().position(|other| other.range == range);
                permissions.remove(found.ok_or(AuthError::PermissionNotGranted)?);
                self.set_role(overlay, role, permissions);
            }
        }
        self.set_status(overlay, AuthStatus { revision, ..self.status });
        Ok(())
    }

    pub(crate) fn set_status(&mut self, overlay: &mut Overlay, status: AuthStatus) {
        overlay.put(META, STATUS_KEY.into(), codec::status_row(&status));
        self.status = status;
    }

    pub(crate) fn set_user(&mut self, overlay: &mut Overlay, name: String, user: User) {
        overlay.put(META, row_key(USER_PREFIX, &name), codec::user_row(&user));
        self.users.insert_mut(name, user);
    }

    pub(crate) fn set_role(
        &mut self,
        overlay: &mut Overlay,
        name: String,
        permissions: Vec<Permission>,
    ) {
        let role = Role::new(permissions);
        overlay.put(META, row_key(ROLE_PREFIX, &name), codec::role_row(&role));
        self.roles.insert_mut(name, role);
    }
}

/// All rows of the [`AuthState`].
pub(crate) fn rows(view: &dyn StateView) -> Scan<'_> {
    view.scan(META, b"auth/", Some(b"auth0"), Order::Ascending)
}

fn row_key(prefix: &str, name: &str) -> Bytes {
    [prefix, name].concat().into()
}

pub(crate) fn reject_if(is_rejected: bool, error: AuthError) -> Result<(), AuthError> {
    if is_rejected { Err(error) } else { Ok(()) }
}
