//! What a root password does to a node's start (docs/adr/0020-users.md).
//!
//! ```text
//!   caught up with a leader
//!     ├─ authentication is enabled, or root has disabled it ──▶ ready
//!     ├─ the cluster is new ──▶ enable authentication ─────────▶ ready
//!     ├─ the cluster is a standby ──▶ ready, and new again at its promotion
//!     └─ the cluster has always been open ──▶ not ready, until its operator decides
//! ```
//!
//! A cluster is new until one of its members has published its name. So a node with a root password
//! publishes its name only after this decision. All members of a new cluster enable authentication
//! at the same time, and the first entry wins.
//!
//! The password of an existing `root` is never changed. Otherwise each restart of a member with an
//! outdated setting would undo a rotation.

use std::time::Duration;

use balsa_kv_statemachine::KvView;
use balsa_kv_statemachine::auth::{AuthChange, AuthError, ROOT};
use balsa_raft_runtime::NotReady;

use super::Backend;
use super::root_password::{RootPassword, UnusableRoot};
use crate::error::Error;

/// The pause after a failed attempt to enable authentication.
const BACKOFF: Duration = Duration::from_secs(1);

/// How often a node looks for a promotion, or for its operator's decision.
const POLL: Duration = Duration::from_millis(100);

const ENABLING: &str = "enabling authentication";

const ALWAYS_OPEN: &str = "a root password is set, but this cluster was created without one, and \
    has authentication disabled. To protect the cluster, add the user root and run `kvctl auth \
    enable` at a member that has no root password. To leave it open, set no root password";

/// Whether a node may serve clients, as far as its root password is concerned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RootGate {
    /// Not yet, for this reason.
    Closed(&'static str),
    /// Only while the cluster is a standby, which has the users of its source.
    OpenOnStandby,
    /// From now on.
    Open,
}

impl RootGate {
    pub(crate) fn new(has_root_password: bool) -> RootGate {
        if has_root_password { RootGate::Closed(ENABLING) } else { RootGate::Open }
    }
}

/// Whether no member has published its name yet.
pub(super) fn is_new_cluster(view: &KvView) -> bool {
    view.member_attributes().is_ok_and(|published| published.is_empty())
}

impl Backend {
    /// Checks that serving clients does not leave the store open against the node's settings.
    pub(super) fn check_root_gate(&self, gate: RootGate) -> Result<(), NotReady> {
        match gate {
            RootGate::Open => Ok(()),
            RootGate::OpenOnStandby if self.inner.reader.is_standby() => Ok(()),
            RootGate::OpenOnStandby => Err(NotReady::Initializing(ENABLING)),
            RootGate::Closed(why) => Err(NotReady::Initializing(why)),
        }
    }

    /// Takes the decision in the module's description. Calls `publish` once that cannot affect it.
    ///
    /// # Errors
    ///
    /// [`Error::Stopped`]. Any other failure is retried.
    pub(crate) async fn apply_root_password(
        self,
        password: RootPassword,
        publish: impl FnOnce(),
    ) -> Result<(), Error> {
        let Backend { inner, .. } = &self;
        // Catch up first, because a stale state may look like that of a new cluster.
        inner.replica.wait_until_ready().await.map_err(|_| Error::Stopped)?;
        balsa_raft_core::planted!(ServesBeforeRoot, self.set_root_gate(RootGate::Open));

        let is_open = || !self.auth().status().has_been_enabled();
        let is_usable = self.may_log_in_as_root(&password).await?;
        let was_standby = inner.reader.is_standby();
        if is_open() && !was_standby && is_new_cluster(&inner.reader.view()) {
            if is_usable {
                self.enable_authentication(&password).await?;
            } else {
                // The cluster stays new, so that a restart with the right password protects it.
                self.set_root_gate(RootGate::Closed(UnusableRoot::MESSAGE));
                self.wait_while(|| is_open() && is_new_cluster(&inner.reader.view())).await?;
            }
        }
        publish();

        if is_open() && was_standby && is_usable {
            tracing::warn!(
                "this standby is as open as its source, which has authentication disabled. The \
                 root password takes effect at the promotion"
            );
            self.set_root_gate(RootGate::OpenOnStandby);
            self.wait_while(|| inner.reader.is_standby()).await?;
            self.enable_authentication(&password).await?;
        }
        if is_open() {
            let why = if was_standby { UnusableRoot::MESSAGE } else { ALWAYS_OPEN };
            self.set_root_gate(RootGate::Closed(why));
            self.wait_while(is_open).await?;
        }
        self.set_root_gate(RootGate::Open);

        if !self.auth().status().is_enabled {
            tracing::warn!(
                "every client has full access, although a root password is set: root has disabled \
                 authentication. Run `kvctl auth enable` to enable it again"
            );
        } else if !self.may_log_in_as_root(&password).await? {
            tracing::warn!(
                "the user root has another password than the configured one, so this node cannot \
                 use that to rejoin the cluster after losing its data. Update the setting"
            );
        }
        Ok(())
    }

    fn set_root_gate(&self, gate: RootGate) {
        if let RootGate::Closed(why) = gate {
            tracing::error!("this node serves no clients: {why}");
        }
        self.inner.auth.root_gate.send_replace(gate);
    }

    async fn wait_while(&self, condition: impl Fn() -> bool) -> Result<(), Error> {
        while condition() {
            if self.inner.replica.has_ended() {
                return Err(Error::Stopped);
            }
            self.inner.replica.sleep(POLL).await;
        }
        Ok(())
    }

    /// Whether `root` has this password, or does not exist yet.
    async fn may_log_in_as_root(&self, password: &RootPassword) -> Result<bool, Error> {
        let root = self.inner.reader.view().auth().user(ROOT).ok().cloned();
        let password = password.clone();
        let check = move || root.is_none_or(|root| password.is_of(&root));
        self.inner.runtime.spawn_blocking(check).await.map_err(|_cancelled| Error::Stopped)
    }

    async fn enable_authentication(&self, password: &RootPassword) -> Result<(), Error> {
        while !self.auth().status().has_been_enabled() {
            match self.try_to_enable(password).await {
                Ok(()) => tracing::info!("enabled authentication, because a root password is set"),
                Err(error) if error.auth() == Some(AuthError::UserExists) => {}
                Err(Error::Stopped) => return Err(Error::Stopped),
                Err(error) => {
                    tracing::warn!(%error, "not ready yet: cannot enable authentication");
                    self.inner.replica.sleep(BACKOFF).await;
                }
            }
        }
        Ok(())
    }

    async fn try_to_enable(&self, password: &RootPassword) -> Result<(), Error> {
        if self.inner.reader.view().auth().user(ROOT).is_ok() {
            self.auth().grant_role(ROOT, ROOT).await?;
            return self.auth().enable().await;
        }
        let password_hash = self.hash_password(&password.text).await?;
        self.auth().change(AuthChange::CreateRoot { password_hash }).await
    }
}
