//! Simple tokens: `SECRET.INDEX`, a random secret and the index of an entry in the log.
//!
//! That log entry tells all members the user and the hash of the secret. A token is therefore valid
//! on every member, although its secret is never stored on disk. Members keep tokens in memory
//! only: after a restart or a snapshot installation, a member responds with `invalid auth token`,
//! and clients log in again.
//!
//! A member may apply a login long after it happened, for example because the member was paused. If
//! the token's TTL started only then, an expired token would become valid again. The login cannot
//! carry a timestamp either, because the members' clocks may differ.
//!
//! Instead, each member regularly checks that it has applied all committed entries. A login that it
//! applies afterwards must be newer than that check. The member therefore starts the token's TTL
//! when it applies the login, but no later than one check interval after its last successful check.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};
use balsa_kv_statemachine::auth::{AuthError, Caller};
use balsa_kv_statemachine::{Operation, Response};
use balsa_panics::lock;
use balsa_raft_core::Index;
use tokio::time::Instant;

use super::{Backend, Identity};
use crate::error::Error;

/// The maximum number of tokens. Each takes about 200 bytes.
const MAX_TOKENS: usize = 200_000;

/// How many times per token TTL a member checks that it has applied all committed entries. On a
/// lagging member, a token may outlive its TTL by the interval between two checks.
const CHECKS_PER_TTL: u32 = 10;
const MIN_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The tokens that this member knows.
pub(crate) struct SimpleTokens {
    ttl: Duration,
    /// The tokens. This is `None` until the first call to [`SimpleTokens::caught_up`], so that old
    /// logins are ignored while the node replays its log.
    known: Mutex<Option<TokenTable>>,
}

struct TokenTable {
    tokens: BTreeMap<Index, Token>,
    /// When the expired tokens were last removed.
    cleaned: Instant,
    /// All logins that were committed before this time have been applied.
    caught_up_at: Instant,
}

struct Token {
    caller: Caller,
    hash: Vec<u8>,
    used: Instant,
}

impl SimpleTokens {
    pub(crate) fn new(ttl: Duration) -> SimpleTokens {
        SimpleTokens { ttl, known: Mutex::new(None) }
    }

    /// Records that this member has applied every entry that was committed before the time `at`.
    pub(crate) fn caught_up(&self, at: Instant) {
        let mut known = self.lock();
        let known = known.get_or_insert(TokenTable {
            tokens: BTreeMap::new(),
            cleaned: at,
            caught_up_at: at,
        });
        known.caught_up_at = known.caught_up_at.max(at);
    }

    fn check_interval(&self) -> Duration {
        (self.ttl / CHECKS_PER_TTL).max(MIN_CHECK_INTERVAL)
    }

    /// Stores a new token when its login entry is applied.
    pub(crate) fn add(&self, index: Index, caller: &Caller, hash: &[u8]) {
        let Some(TokenTable { tokens, cleaned, caught_up_at }) = &mut *self.lock() else { return };
        let now = Instant::now();

        if now - *cleaned > self.ttl {
            tokens.retain(|_, token| now - token.used <= self.ttl);
            *cleaned = now;
        }
        if tokens.len() == MAX_TOKENS {
            make_room(tokens);
        }

        let used = now.min(*caught_up_at + self.check_interval());
        tokens.insert(index, Token { caller: caller.clone(), hash: hash.to_vec(), used });
    }

    /// Finds a token, and resets its TTL.
    fn find(&self, index: Index, secret: &str, now: Instant) -> Option<Caller> {
        let hash = hash(secret);
        let mut known = self.lock();
        let token = known.as_mut()?.tokens.get_mut(&index)?;
        (token.hash == hash && now - token.used <= self.ttl).then(|| {
            token.used = now;
            token.caller.clone()
        })
    }

    fn lock(&self) -> MutexGuard<'_, Option<TokenTable>> {
        lock(&self.known)
    }
}

impl Backend {
    /// Issues a token for a caller whose password was verified.
    ///
    /// # Errors
    ///
    /// [`AuthError::NotEnabled`], [`AuthError::OldRevision`] if the password has changed since,
    /// [`Error::TimedOut`] without a quorum, or [`Error::Stopped`].
    pub async fn issue_simple_token(&self, caller: Caller) -> Result<String, Error> {
        self.catch_up_tokens().await?;
        let secret = format!("{:032x}", u128::from_be_bytes(self.inner.random_bytes()?));
        let login = Operation::Login { token_hash: hash(&secret).into() };
        match self.with_identity(Identity::from(caller)).write(login).await? {
            Response::Login(index) => Ok(format!("{secret}.{}", index.0)),
            _ => unreachable!("the response to a login is a login response"),
        }
    }

    /// The identity that a token was issued to.
    ///
    /// # Errors
    ///
    /// [`AuthError::InvalidToken`] if the token is unknown, expired or revoked, and the errors of
    /// [`Backend::catch_up`].
    pub async fn verify_simple_token(&self, token: &str) -> Result<Identity, Error> {
        let (secret, index) = token.split_once('.').ok_or(AuthError::InvalidToken)?;
        let index = Index(index.parse().map_err(|_| AuthError::InvalidToken)?);
        if index > self.inner.reader.view().applied().index {
            self.catch_up().await?;
        }
        let caller = self.inner.auth.tokens.find(index, secret, self.inner.environment().now());
        let is_valid = |caller: &Caller| self.inner.reader.view().auth().user_of(caller).is_ok();
        let caller = caller.filter(is_valid).ok_or(AuthError::InvalidToken)?;

        let tokens = Arc::clone(&self.inner.auth.tokens);
        let environment = self.inner.environment().clone();
        let secret = secret.to_owned();
        let is_known = move || tokens.find(index, &secret, environment.now()).is_some();
        Ok(Identity { is_token_valid: Some(Box::new(is_known)), ..Identity::from(caller) })
    }
}

impl Backend {
    async fn catch_up_tokens(&self) -> Result<(), Error> {
        let start = self.inner.environment().now();
        self.read_barrier().await?;
        self.inner.auth.tokens.caught_up(start);
        Ok(())
    }
}

/// Regularly checks that this node has applied all committed entries, until the node stops.
///
/// A login that is applied later must be newer than the last successful check. The node uses that
/// time to estimate the token's age, so that a lagging node does not accept expired tokens.
pub(crate) async fn track_lag(backend: Backend) {
    while !backend.inner.replica.has_ended() {
        let interval = match backend.catch_up_tokens().await {
            Ok(()) => backend.inner.auth.tokens.check_interval(),
            Err(_) => MIN_CHECK_INTERVAL,
        };
        tokio::time::sleep(interval).await;
    }
}

/// Makes room in a full token table. Finds the user with the most tokens, and removes the older
/// half of that user's tokens.
fn make_room(tokens: &mut BTreeMap<Index, Token>) {
    let mut by_user = BTreeMap::<_, Vec<Index>>::new();
    for (index, token) in &*tokens {
        by_user.entry(token.caller.name()).or_default().push(*index);
    }
    let most = by_user.into_values().max_by_key(Vec::len).unwrap_or_default();
    for index in &most[..most.len().div_ceil(2)] {
        tokens.remove(index);
    }
}

fn hash(secret: &str) -> Vec<u8> {
    digest(&SHA256, secret.as_bytes()).as_ref().to_vec()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_logins_of_one_user_end_no_token_of_another() {
        let tokens = SimpleTokens::new(Duration::MAX);
        let user = |name: &str| Caller::User { name: name.to_owned(), auth_revision: None };
        tokens.caught_up(Instant::now());
        tokens.add(Index(0), &user("quiet"), &hash("a"));
        (1..=MAX_TOKENS as u64).for_each(|index| tokens.add(Index(index), &user("busy"), &[]));
        assert_eq!(tokens.find(Index(0), "a", Instant::now()), Some(user("quiet")));
        assert!(tokens.lock().as_ref().unwrap().tokens.len() < MAX_TOKENS);
    }

    #[test]
    fn a_token_is_valid_while_it_is_used() {
        let tokens = SimpleTokens::new(Duration::from_secs(300));
        tokens.add(Index(1), &Caller::Anonymous, &hash("old"));
        tokens.caught_up(Instant::now());
        tokens.add(Index(2), &Caller::Anonymous, &hash("new"));
        let start = Instant::now();
        let is_valid = |index, secret, seconds| {
            tokens.find(Index(index), secret, start + Duration::from_secs(seconds)).is_some()
        };
        assert!(!is_valid(1, "old", 0), "its entry was applied again at a start");
        assert!(is_valid(2, "new", 200) && is_valid(2, "new", 400));
        assert!(!is_valid(2, "wrong", 600));
        assert!(!is_valid(2, "new", 701));
    }
}
