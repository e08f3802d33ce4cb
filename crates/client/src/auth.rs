//! Users, roles and permissions. [`Client::auth`] manages them.

pub use balsa_kv_types::{Access, AuthChange, AuthError, Permission};
use balsa_kv_types::{Error, KeyRange};

use crate::Client;
use crate::store::Store;
use crate::telemetry::observed;

/// Manages users, roles and permissions. [`Client::auth`] returns it.
///
/// An embedded node's own client may do everything. Permissions apply to remote clients, and to
/// those from [`Auth::login`].
///
/// ```no_run
/// # async fn run(client: balsa_client::Client) -> Result<(), balsa_client::Error> {
/// use balsa_client::auth::Access;
/// use balsa_client::kv::KeyRange;
///
/// client.auth().add_user("root", Some("a long secret")).await?;
/// client.auth().grant_role("root", "root").await?;
/// client.auth().add_role("jobs").await?;
/// client.auth().grant_permission("jobs", Access::ReadWrite, KeyRange::prefix("jobs/")).await?;
/// client.auth().add_user("worker", Some("another one")).await?;
/// client.auth().grant_role("worker", "jobs").await?;
/// client.auth().enable().await?;
///
/// let worker = client.auth().login("worker", "another one").await?;
/// worker.put("jobs/7", "done").await?;
/// assert!(worker.get("secrets/1").await.is_err());
/// # Ok(())
/// # }
/// ```
///
/// # Errors
///
/// Rejections are [`AuthError`]s, which [`Error::auth`] returns. Without a quorum, a change
/// [may still take effect](Error::is_outcome_unknown) after its call has failed.
#[derive(Clone, Copy, Debug)]
pub struct Auth<'a>(&'a dyn Store);

#[doc(hidden)]
impl<'a> From<&'a dyn Store> for Auth<'a> {
    fn from(store: &'a dyn Store) -> Auth<'a> {
        Auth(store)
    }
}

impl Client {
    /// The calls for users, roles and permissions.
    pub fn auth(&self) -> Auth<'_> {
        Auth(&*self.store)
    }
}

impl Auth<'_> {
    /// Logs in, and returns a client that acts with the user's permissions. The client is valid
    /// until the user's password changes.
    pub async fn login(self, user: &str, password: &str) -> Result<Client, Error> {
        Ok(Client::from(observed!(self.0, "login", self.0.login(user, password))?))
    }

    /// Adds a user. A user without a password can authenticate only with a client certificate.
    pub async fn add_user(self, user: &str, password: Option<&str>) -> Result<(), Error> {
        observed!(self.0, "auth", self.0.add_user(user, password))
    }

    /// Sets a user's password, which invalidates all of that user's tokens.
    pub async fn change_password(self, user: &str, password: &str) -> Result<(), Error> {
        observed!(self.0, "auth", self.0.change_password(user, password))
    }

    /// Adds a role without permissions.
    pub async fn add_role(self, role: &str) -> Result<(), Error> {
        self.change(AuthChange::AddRole { role: role.to_owned() }).await
    }

    /// Grants a role to a user.
    pub async fn grant_role(self, user: &str, role: &str) -> Result<(), Error> {
        self.change(AuthChange::GrantRole { user: user.into(), role: role.into() }).await
    }

    /// Grants a role access to a range of keys.
    pub async fn grant_permission(
        self,
        role: &str,
        access: Access,
        range: KeyRange,
    ) -> Result<(), Error> {
        let permission = Permission { access, range };
        self.change(AuthChange::GrantPermission { role: role.to_owned(), permission }).await
    }

    /// Enables authentication. The user `root` must have the role `root`.
    pub async fn enable(self) -> Result<(), Error> {
        self.change(AuthChange::SetEnabled(true)).await
    }

    /// Applies any change to users and roles, including deletions and revocations.
    ///
    /// etcd's API has no call for [`AuthChange::CreateRoot`], so a remote client makes its three
    /// steps one after the other.
    pub async fn change(self, change: AuthChange) -> Result<(), Error> {
        observed!(self.0, "auth", self.0.change_auth(change))
    }

    /// Whether authentication is enabled.
    pub async fn is_enabled(self) -> Result<bool, Error> {
        observed!(self.0, "auth", self.0.is_auth_enabled())
    }

    /// The names of all users, in order.
    pub async fn users(self) -> Result<Vec<String>, Error> {
        observed!(self.0, "auth", self.0.users())
    }

    /// The names of all roles, in order.
    pub async fn roles(self) -> Result<Vec<String>, Error> {
        observed!(self.0, "auth", self.0.roles())
    }

    /// Returns a user's roles, in order. A user without the role `root` may query only themselves.
    pub async fn roles_of(self, user: &str) -> Result<Vec<String>, Error> {
        observed!(self.0, "auth", self.0.roles_of(user))
    }

    /// Returns a role's permissions. A user without the role `root` may query only the roles that
    /// they have.
    pub async fn permissions_of(self, role: &str) -> Result<Vec<Permission>, Error> {
        observed!(self.0, "auth", self.0.permissions_of(role))
    }
}
