//! The replicated users and roles, and the permission check. See [`auth`](crate::auth) for the
//! concepts.
//!
//! # Layout
//!
//! The whole [`AuthState`] is held in memory and persisted in these rows of the `meta` keyspace.
//! The values are messages from `proto/balsa/kv/v1/command.proto`.
//!
//! | key | value |
//! |---|---|
//! | `auth/status` | `AuthStatusRow`; absent until the first change |
//! | `auth/user/` name | `UserRow` |
//! | `auth/role/` name | `RoleRow` |

use std::collections::BTreeSet;

use balsa_raft_storage::{Order, Scan, StateView, StorageError};
use bytes::Bytes;
use rpds::RedBlackTreeMapSync;

use crate::codec::auth as codec;
use crate::mvcc::overlay::Overlay;
use crate::mvcc::rows::{META, corrupt};
use crate::state::leases;
use crate::types::auth::{AuthChange, AuthError, AuthStatus, Caller, ROOT, User, reject_if};
use crate::types::error::{ExecError, KvError};
use crate::types::ids::LeaseId;
use crate::types::limits::MAX_LEASE_LOOKUPS;
use crate::types::permissions::{Access, Interval, KeySet, Permission, RequiredPermission, Role};
use crate::types::request::KeyRange;

const STATUS_KEY: &str = "auth/status";
const USER_PREFIX: &str = "auth/user/";
const ROLE_PREFIX: &str = "auth/role/";

/// All users and roles. Clones are cheap.
#[derive(Clone, Debug, Default)]
pub struct AuthState {
    status: AuthStatus,
    users: RedBlackTreeMapSync<String, User>,
    roles: RedBlackTreeMapSync<String, Role>,
}

impl AuthState {
    /// Returns whether authentication is enabled, and the auth revision. Every change to users,
    /// roles or permissions yields a different status.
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

    /// Loads the state from its rows.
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

    /// Applies a change and writes its rows. On error, nothing has changed.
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
                self.status.is_enabled = true;
                revision = self.status.revision;
            }
            AuthChange::SetEnabled(false) => {
                self.status.is_enabled = false;
                self.status.disabled_at = revision;
            }
            AuthChange::CreateRoot { password_hash } => {
                reject_if(self.users.contains_key(ROOT), AuthError::UserExists)?;
                if !self.roles.contains_key(ROOT) {
                    self.set_role(overlay, ROOT.to_owned(), Vec::new());
                }
                let user = User {
                    password_hash: Some(password_hash),
                    password_set_at: revision,
                    roles: BTreeSet::from([ROOT.to_owned()]),
                };
                self.set_user(overlay, ROOT.to_owned(), user);
                self.status.is_enabled = true;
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

impl AuthState {
    /// Whether this caller's requests are subject to permission checks.
    pub fn restricts(&self, caller: &Caller) -> bool {
        self.status.is_enabled && *caller != Caller::Node
    }

    /// Looks up the caller's user. Returns `None` if no user has that name.
    ///
    /// # Errors
    ///
    /// [`AuthError::EmptyUser`] if the caller is not a user, and [`AuthError::OldRevision`] if the
    /// caller's login is outdated, for example because the password has changed since.
    pub fn user_of(&self, caller: &Caller) -> Result<Option<&User>, AuthError> {
        let Caller::User { name, auth_revision } = caller else { return Err(AuthError::EmptyUser) };
        let user = self.users.get(name);
        // If the user does not exist, the latest change may have been its deletion.
        let valid_from = user.map_or(self.status.revision, |user| user.password_set_at);
        let valid_from = valid_from.max(self.status.disabled_at);
        reject_if(auth_revision.is_some_and(|login| login < valid_from), AuthError::OldRevision)?;
        Ok(user)
    }

    /// The keys that a caller may read, as sorted and disjoint ranges.
    pub(crate) fn readable(&self, caller: &Caller) -> Vec<KeyRange> {
        let user = self.user_of(caller).ok().flatten();
        if !self.restricts(caller) || user.is_some_and(|user| user.roles.contains(ROOT)) {
            return vec![KeyRange::prefix("")];
        }
        let mut keys = self.keys_of(user);
        keys.of_all_roles(Access::Read).0.iter().map(Interval::to_range).collect()
    }

    /// Checks that a caller has all required permissions. Lease keys are read from `view`.
    pub(crate) fn authorize(
        &self,
        view: &dyn StateView,
        caller: &Caller,
        needs: &[RequiredPermission],
    ) -> Result<(), ExecError> {
        if !self.restricts(caller) {
            return Ok(());
        }

        let user = self.user_of(caller)?;
        if user.is_some_and(|user| user.roles.contains(ROOT)) {
            return Ok(());
        }

        let mut keys = self.keys_of(user);
        let mut checked_leases = BTreeSet::new();

        for need in needs {
            let is_met = match need {
                RequiredPermission::Root if user.is_none() => {
                    return Err(AuthError::UserNotFound.into());
                }
                RequiredPermission::Root => false,
                RequiredPermission::Keys(access, range) => {
                    keys.include(*access, &Interval::from(range))
                }
                RequiredPermission::LeaseKeys(access, id) => {
                    !checked_leases.insert((access, id))
                        || keys.include_lease(view, *access, *id)?
                }
                RequiredPermission::AllLeaseKeys => keys.include_all_leases(view)?,
            };
            reject_if(!is_met, AuthError::PermissionDenied)?;
        }
        Ok(())
    }

    fn keys_of(&self, user: Option<&User>) -> UserKeys<'_> {
        let roles = user.into_iter().flat_map(|user| &user.roles);
        let roles = roles.filter_map(|name| self.roles.get(name)).collect();
        UserKeys { roles, of_all_roles: [None, None], lease_lookups: 0 }
    }
}

/// The keys that a user can access.
struct UserKeys<'a> {
    roles: Vec<&'a Role>,
    /// The union of [`Role::keys`] over all of the user's roles. It is computed lazily, when no
    /// single role covers a requested range.
    of_all_roles: [Option<KeySet>; 2],
    /// The number of lookups spent on this request's leases so far.
    lease_lookups: usize,
}

impl UserKeys<'_> {
    fn of_all_roles(&mut self, part: Access) -> &KeySet {
        let intervals = self.roles.iter().flat_map(|role| &role.keys[part as usize].0);
        self.of_all_roles[part as usize].get_or_insert_with(|| intervals.cloned().collect())
    }

    fn include(&mut self, access: Access, interval: &Interval) -> bool {
        access.parts().iter().all(|&part| {
            self.roles.iter().any(|role| role.keys[part as usize].contains(interval))
                || self.of_all_roles(part).contains(interval)
        })
    }

    /// Whether the user can access all keys of a lease.
    ///
    /// This searches the gaps between the user's permitted ranges for a key of the lease. The cost
    /// therefore depends on the number of permissions, not on the number of keys, which may be a
    /// million per lease.
    fn include_lease(
        &mut self,
        view: &dyn StateView,
        access: Access,
        id: LeaseId,
    ) -> Result<bool, ExecError> {
        if leases::find(view, id)?.is_none_or(|lease| lease.bytes == 0) {
            return Ok(true);
        }

        if self.lease_lookups > MAX_LEASE_LOOKUPS {
            return Err(KvError::TooLarge.into());
        }

        for &part in access.parts() {
            let lookups = self.of_all_roles(part).gaps().count();
            self.lease_lookups += lookups;
            for (start, end) in self.of_all_roles(part).gaps() {
                if leases::keys_between(view, id, start, end).next().transpose()?.is_some() {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    fn include_all_leases(&mut self, view: &dyn StateView) -> Result<bool, StorageError> {
        for key in leases::keys_of_all(view) {
            if !self.include(Access::Read, &Interval::from(&KeyRange::single(key?))) {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// All rows of the [`AuthState`].
pub(crate) fn rows(view: &dyn StateView) -> Scan<'_> {
    view.scan(META, b"auth/", Some(b"auth0"), Order::Ascending)
}

fn row_key(prefix: &str, name: &str) -> Bytes {
    [prefix, name].concat().into()
}
