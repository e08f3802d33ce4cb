//! Creates the user `root` from a configured password, before the node serves any client
//! (docs/adr/0020-users.md).
//!
//! ```text
//!   caught up with a leader ──▶ is there a root? ── yes ──▶ ready
//!                                 ▲         │ no
//!                                 └─ propose CreateRoot
//! ```
//!
//! All members of a new cluster do this at the same time. The first entry creates `root`, and the
//! state machine rejects the others. An existing `root` is never changed: otherwise each restart of
//! a member with an outdated setting would undo a rotation of the password.

use std::fmt;
use std::time::Duration;

use balsa_kv_statemachine::auth::{AuthChange, AuthError, ROOT};

use super::Backend;
use super::passwords::MAX_PASSWORD_BYTES;
use crate::error::Error;

/// The pause after a failed attempt to create `root`.
const BACKOFF: Duration = Duration::from_secs(1);

/// The initial password of the user `root`. `Debug` does not show it.
#[derive(Clone)]
pub struct RootPassword(String);

impl RootPassword {
    /// Returns `None` if the password is empty, or longer than the 72 bytes that bcrypt can hash.
    pub fn new(password: &str) -> Option<RootPassword> {
        let is_valid = (1..=MAX_PASSWORD_BYTES).contains(&password.len());
        is_valid.then(|| RootPassword(password.to_owned()))
    }
}

impl fmt::Debug for RootPassword {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("RootPassword").finish_non_exhaustive()
    }
}

impl Backend {
    /// Creates `root` unless it exists, and then lets the node become ready.
    ///
    /// # Errors
    ///
    /// [`Error::Stopped`]. Any other failure to create `root` is retried.
    pub(crate) async fn ensure_root(self, password: RootPassword) -> Result<(), Error> {
        // Catch up first, because a stale state may still contain a `root` that has since been
        // deleted.
        self.inner.replica.wait_until_ready().await.map_err(|_| Error::Stopped)?;
        balsa_raft_core::planted!(
            ServesBeforeRoot,
            self.inner.auth.initialized.set(()).unwrap_or_default()
        );

        while self.inner.reader.view().auth().user(ROOT).is_err() {
            match self.create_root(&password).await {
                Ok(()) => tracing::info!("created the user root, and enabled authentication"),
                Err(error) if error.auth() == Some(AuthError::UserExists) => {}
                Err(Error::Stopped) => return Err(Error::Stopped),
                Err(error) => {
                    let remedy = self.inner.reader.is_standby().then_some(
                        "a standby has only the users of its source: start it without a root password",
                    );
                    tracing::warn!(%error, remedy, "not ready yet: cannot create the user root");
                    self.inner.replica.sleep(BACKOFF).await;
                }
            }
        }
        let _ = self.inner.auth.initialized.set(());

        if !self.auth().status().is_enabled {
            tracing::warn!(
                "every client has full access, although a root password is set: the user root \
                 exists already, and authentication is disabled. Run `kvctl auth enable`"
            );
        } else if !self.is_password_of(ROOT, &password.0).await? {
            tracing::warn!(
                "ignoring the root password: the user root already exists with a different \
                 password. To change the password, run `kvctl user passwd root`"
            );
        }
        Ok(())
    }

    async fn create_root(&self, password: &RootPassword) -> Result<(), Error> {
        let password_hash = self.hash_password(&password.0).await?;
        self.auth().change(AuthChange::CreateRoot { password_hash }).await
    }
}
