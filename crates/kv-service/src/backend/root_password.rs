//! The configured password of the user `root`, which is also a new member's credential
//! (docs/adr/0020-users.md).
//!
//! A member never sends the password. The leader's challenge is the cost and the salt of root's
//! hash. From those and the password, the new member computes the same hash, and signs its own id
//! with it.

use std::fmt;
use std::sync::{Arc, Mutex};

use aws_lc_rs::hmac;
use balsa_kv_statemachine::auth::User;
use balsa_kv_statemachine::backup::BackupAuth;
use balsa_panics::lock;
use balsa_raft_core::NodeId;
use balsa_raft_runtime::JoinCredential;
use bcrypt::HashParts;
use bytes::Bytes;

use super::passwords::{MAX_PASSWORD_BYTES, parse_hash};

/// The password of the user `root`. `Debug` does not show it.
#[derive(Clone)]
pub struct RootPassword {
    pub(super) text: String,
    reload: Option<Arc<dyn Fn() -> Option<RootPassword> + Send + Sync>>,
    /// A node asks again and again until it is admitted, and bcrypt is slow.
    last_answer: Arc<Mutex<Option<Answer>>>,
}

/// The key that a password and a challenge yield.
struct Answer {
    password: String,
    challenge: Vec<u8>,
    key: Option<hmac::Key>,
}

/// A root password cannot protect a cluster that is created from this data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", UnusableRoot::MESSAGE)]
pub struct UnusableRoot;

impl UnusableRoot {
    pub(super) const MESSAGE: &str = "a root password is set, but the data has authentication \
        disabled, and a user root with another password. To enable authentication, set the \
        password that root has in the data. To leave the store open, set no root password";
}

impl RootPassword {
    /// Returns `None` if the password is empty, or longer than the 72 bytes that bcrypt can hash.
    pub fn new(password: &str) -> Option<RootPassword> {
        let is_valid = (1..=MAX_PASSWORD_BYTES).contains(&password.len());
        let text = password.to_owned();
        is_valid.then(|| RootPassword { text, reload: None, last_answer: Arc::default() })
    }

    /// Makes the node call `reload` whenever it must prove that it knows root's password, so that
    /// the password can be rotated without a restart. If that returns `None`, the node uses this
    /// password. `reload` may block.
    #[must_use]
    pub fn reloading(
        self,
        reload: impl Fn() -> Option<RootPassword> + Send + Sync + 'static,
    ) -> RootPassword {
        RootPassword { reload: Some(Arc::new(reload)), ..self }
    }

    /// Checks that a cluster that is restored from a backup will have authentication enabled. This
    /// blocks.
    ///
    /// # Errors
    ///
    /// If the backup has authentication disabled, and a user `root` with another password.
    pub fn check_backup(&self, backup: &BackupAuth) -> Result<(), UnusableRoot> {
        let is_usable =
            backup.is_enabled || backup.root.as_ref().is_none_or(|root| self.is_of(root));
        is_usable.then_some(()).ok_or(UnusableRoot)
    }

    /// Whether this is the user's password. This blocks.
    pub(super) fn is_of(&self, user: &User) -> bool {
        let hash = stored_hash(user).map(|hash| hash.to_string());
        hash.is_some_and(|hash| bcrypt::verify(&self.text, &hash).unwrap_or(false))
    }
}

impl fmt::Debug for RootPassword {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("RootPassword").finish_non_exhaustive()
    }
}

impl JoinCredential for RootPassword {
    fn prove(&self, challenge: &[u8], member: NodeId) -> Bytes {
        let reloaded = self.reload.as_ref().and_then(|reload| reload());
        let password = reloaded.map_or_else(|| self.text.clone(), |reloaded| reloaded.text);

        let mut last = lock(&self.last_answer);
        last.take_if(|last| last.password != password || last.challenge != challenge);
        let answer = last.get_or_insert_with(|| {
            let key = hash_for(&password, challenge).map(|hash| key(&hash));
            Answer { password, challenge: challenge.to_vec(), key }
        });
        let signature = answer.key.as_ref().map(|key| hmac::sign(key, &member.0.to_be_bytes()));
        signature.map(|signature| Bytes::copy_from_slice(signature.as_ref())).unwrap_or_default()
    }
}

/// What a node needs to compute root's hash from the password; empty if root has no password.
pub(super) fn challenge(root: &User) -> Bytes {
    let encode = |hash: HashParts| [&[hash.get_cost() as u8], &hash.get_salt_raw()[..]].concat();
    stored_hash(root).map(encode).unwrap_or_default().into()
}

/// Whether a node that wants to become `member` has proved that it knows root's password.
pub(super) fn is_proof(root: &User, member: NodeId, proof: &[u8]) -> bool {
    stored_hash(root)
        .is_some_and(|hash| hmac::verify(&key(&hash), &member.0.to_be_bytes(), proof).is_ok())
}

fn stored_hash(user: &User) -> Option<HashParts> {
    parse_hash(user.password_hash.as_deref()?)
}

fn hash_for(password: &str, challenge: &[u8]) -> Option<HashParts> {
    let (cost, salt) = challenge.split_first()?;
    bcrypt::hash_with_salt(password, u32::from(*cost), salt.try_into().ok()?).ok()
}

fn key(hash: &HashParts) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, hash.to_string().as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A user whose hash has the prefix that etcd writes.
    fn root(password: &str) -> User {
        let hash = bcrypt::hash_with_result(password, 4).unwrap();
        let hash = hash.format_for_version(bcrypt::Version::TwoA);
        User { password_hash: Some(hash.into()), password_set_at: 1, roles: [].into() }
    }

    #[test]
    fn a_proof_needs_the_password_and_holds_for_one_member() {
        let root = root("secret");
        let prove = |text| RootPassword::new(text).unwrap().prove(&challenge(&root), NodeId(7));

        assert!(is_proof(&root, NodeId(7), &prove("secret")));
        assert!(!is_proof(&root, NodeId(8), &prove("secret")));
        assert!(!is_proof(&root, NodeId(7), &prove("guess")));
        assert!(!is_proof(&root, NodeId(7), &[]));
    }

    #[test]
    fn nothing_proves_the_password_of_a_root_that_has_none() {
        let root = User { password_hash: None, ..root("secret") };
        let proof = RootPassword::new("secret").unwrap().prove(&challenge(&root), NodeId(7));
        assert!(!is_proof(&root, NodeId(7), &proof));
    }

    #[test]
    fn a_rotated_password_is_used_at_once() {
        let current = Arc::new(Mutex::new("old"));
        let source = Arc::clone(&current);
        let password = RootPassword::new("old").unwrap();
        let password = password.reloading(move || RootPassword::new(&lock(&source)));
        let root = root("new");
        let is_valid = || is_proof(&root, NodeId(7), &password.prove(&challenge(&root), NodeId(7)));

        assert!(!is_valid());
        *lock(&current) = "new";
        assert!(is_valid());
    }
}
