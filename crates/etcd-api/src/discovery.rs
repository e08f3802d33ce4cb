//! A client for etcd's v3 discovery protocol. The initial members of a cluster find each other
//! through another etcd or Balsa cluster, the discovery service.
//!
//! ```text
//!   /_etcd/registry/TOKEN/_config/size   3             put by the operator
//!   /_etcd/registry/TOKEN/members/ID     NAME=URL,…    put by each initial member
//! ```
//!
//! The first `size` members to register become the initial members. Registrations are ordered by
//! the create revision of their keys, so every member gets the same list even if too many register
//! concurrently.

use std::fmt;
use std::time::Duration;

use balsa_panics::{Scope, contain};
use balsa_proto::Channel;
use balsa_proto::etcdserverpb::auth_client::AuthClient;
use balsa_proto::etcdserverpb::kv_client::KvClient;
use balsa_proto::etcdserverpb::{AuthenticateRequest, PutRequest, RangeRequest};
use balsa_proto::mvccpb::KeyValue;
use balsa_raft_net::grpc::{GrpcConfig, connect_as_client};
use balsa_raft_net::{Backoff, PeerAddress};
use balsa_raft_runtime::membership::member_id;
use balsa_sockets::tls::Tls;
use tokio::time::{sleep, timeout};
use tonic::metadata::AsciiMetadataValue;
use tonic::{Code, Request, Response, Status};

/// How often to poll the discovery service until all initial members have registered.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The initial and maximum backoff after all endpoints have failed.
const INITIAL_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(16);

/// The settings for bootstrapping a new cluster through a discovery service.
#[derive(Clone, PartialEq, Eq)]
pub struct DiscoveryService {
    /// The client endpoints of the service. Must not be empty.
    pub endpoints: Vec<PeerAddress>,
    /// The name under which the new cluster's members register with the service. It is also used as
    /// the new cluster's token.
    pub token: String,
    /// The user name and password for the service.
    pub user: Option<(String, String)>,
    /// The timeout for connecting.
    pub dial_timeout: Duration,
    /// The timeout for a request.
    pub request_timeout: Duration,
}

impl fmt::Debug for DiscoveryService {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DiscoveryService")
            .field("endpoints", &self.endpoints)
            .field("token", &self.token)
            .field("user", &self.user.as_ref().map(|(name, _password)| name))
            .finish_non_exhaustive()
    }
}

/// Why bootstrapping through a discovery service failed. Where etcd has the same error, the message
/// begins with etcd's text.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DiscoveryError {
    /// The size key is missing.
    #[error("discovery: size key not found: put the number of initial members at {0}")]
    SizeNotFound(String),
    /// The size key does not hold a positive number.
    #[error("discovery: size key is bad: put the number of initial members at {0}")]
    BadSize(String),
    /// The cluster already has all its initial members. The value is the number of members that
    /// registered before this member.
    #[error(
        "discovery: cluster is full: {0} other members have registered with this token. For a new \
         cluster, use a new token. To join the existing cluster, add this member to it, and start \
         the member without discovery"
    )]
    Full(usize),
    /// This member is the cluster's only initial member, and it already registered when it ran
    /// earlier. Bootstrapping again would create a second cluster with the same id.
    #[error(
        "discovery: this member has already bootstrapped a cluster with this token, but its data \
         directory is empty. It would bootstrap a second cluster with the same id. To join the \
         existing cluster, add the member again. For a new cluster, use a new token"
    )]
    BootstrappedBefore,
    /// Two registrations use the same member name.
    #[error(
        "discovery: the member {name} is registered with other peer URLs, at {key}. Give each \
         member its own name. If those URLs are wrong and no cluster was bootstrapped, delete \
         that key. Or use a new token for all members"
    )]
    DuplicateName {
        /// The duplicate member name.
        name: String,
        /// The key of the other registration.
        key: String,
    },
    /// The service rejected the credentials.
    #[error("discovery: login failed: {0}")]
    Login(String),
}

impl DiscoveryService {
    /// Registers this member, waits for all initial members, and returns the peer URLs of each of
    /// the other members.
    ///
    /// While the discovery service is unavailable, this logs the error and retries indefinitely. A
    /// member may register again, for example after a restart, unless it is the only initial
    /// member.
    ///
    /// # Errors
    ///
    /// If the size key is missing or invalid, the cluster is full, this member's registration
    /// conflicts with an earlier one, or the login fails. Each [`DiscoveryError`] says what the
    /// operator must do.
    pub async fn join(
        &self,
        tls: Option<Tls>,
        name: &str,
        peer_urls: &[String],
    ) -> Result<Vec<Vec<String>>, DiscoveryError> {
        let limit = self.dial_timeout;
        let options = GrpcConfig {
            tls,
            connect_timeout: limit,
            handshake_timeout: limit,
            ..GrpcConfig::default()
        };
        let mut backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
        let mut has_sent_own = false;

        loop {
            for endpoint in &self.endpoints {
                let attempt = self.join_at(endpoint, &options, name, peer_urls, &mut has_sent_own);
                let result = contain(Scope::Dial, attempt).await;
                match result.unwrap_or_else(|panic| Err(transient(panic))) {
                    Ok(others) => return Ok(others),
                    Err(AttemptError::Permanent(error)) => return Err(error),
                    Err(AttemptError::Transient(error)) => {
                        let endpoint = endpoint.url();
                        tracing::warn!(endpoint, error, "retry connecting to discovery service");
                    }
                }
            }
            sleep(backoff.next_delay()).await;
        }
    }

    async fn join_at(
        &self,
        endpoint: &PeerAddress,
        options: &GrpcConfig,
        name: &str,
        peer_urls: &[String],
        has_sent_own: &mut bool,
    ) -> Result<Vec<Vec<String>>, AttemptError> {
        let channel = connect_as_client(endpoint, options).await.map_err(transient)?;
        let mut client = DiscoveryClient { channel, token: None, limit: self.request_timeout };

        if let Some((user, password)) = &self.user {
            client.log_in(user, password).await?;
        }

        let prefix = format!("/_etcd/registry/{}", self.token.trim_matches('/'));
        let size_key = format!("{prefix}/_config/size");
        let size = parse_size(&client.range(&size_key, "").await?, size_key)?;

        // `0` is the character after `/`, so this range covers all keys under `members/`.
        let members = format!("{prefix}/members/");
        let members_end = format!("{prefix}/members0");
        let own_key = format!("{members}{:x}", member_id(peer_urls, &self.token));
        let mut logged = None;

        loop {
            let registered = client.range(&members, &members_end).await?;

            check_name(&registered, name, &own_key)?;
            let (has_own, others) = initial_members(registered, size, &own_key)?;

            // A sole member that is already registered may have lost its data directory. A larger
            // cluster needs no such check, because the other members would reject this member.
            if has_own && size == 1 && !*has_sent_own {
                return Err(DiscoveryError::BootstrappedBefore.into());
            }
            if !has_own {
                *has_sent_own = true;
                let urls: Vec<_> = peer_urls.iter().map(|url| format!("{name}={url}")).collect();
                client.put(&own_key, urls.join(",")).await?;
            }

            let found = others.len() + 1;
            if has_own && found == size {
                return Ok(others);
            }

            if logged.replace(found) != Some(found) {
                tracing::info!(size, found, "waiting for peers from discovery service");
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Why an attempt failed.
enum AttemptError {
    /// A retry would have the same result.
    Permanent(DiscoveryError),
    /// A retry may succeed.
    Transient(String),
}

impl From<DiscoveryError> for AttemptError {
    fn from(error: DiscoveryError) -> AttemptError {
        AttemptError::Permanent(error)
    }
}

impl From<Status> for AttemptError {
    fn from(status: Status) -> AttemptError {
        AttemptError::Transient(format!("{:?}: {}", status.code(), status.message()))
    }
}

fn transient(error: impl ToString) -> AttemptError {
    AttemptError::Transient(error.to_string())
}

/// A connection to the service.
struct DiscoveryClient {
    channel: Channel,
    /// The auth token.
    token: Option<AsciiMetadataValue>,
    /// The timeout for a request.
    limit: Duration,
}

impl DiscoveryClient {
    async fn log_in(&mut self, name: &str, password: &str) -> Result<(), AttemptError> {
        let request = AuthenticateRequest { name: name.to_owned(), password: password.to_owned() };
        match self.call(AuthClient::new(self.channel.clone()).authenticate(request)).await {
            Ok(response) => self.token = Some(response.token.parse().map_err(transient)?),
            // Authentication is not enabled.
            Err(status) if status.code() == Code::FailedPrecondition => {}
            Err(status) if status.code() == Code::InvalidArgument => {
                return Err(DiscoveryError::Login(status.message().to_owned()).into());
            }
            Err(status) => return Err(status.into()),
        }
        Ok(())
    }

    async fn range(&self, key: &str, end: &str) -> Result<Vec<KeyValue>, Status> {
        let key = key.to_owned().into();
        let range_end = end.to_owned().into();
        let request = self.request(RangeRequest { key, range_end, ..RangeRequest::default() });
        Ok(self.call(KvClient::new(self.channel.clone()).range(request)).await?.kvs)
    }

    async fn put(&self, key: &str, value: String) -> Result<(), Status> {
        let key = key.to_owned().into();
        let value = value.into();
        let request = self.request(PutRequest { key, value, ..PutRequest::default() });
        self.call(KvClient::new(self.channel.clone()).put(request)).await.map(drop)
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(token) = &self.token {
            request.metadata_mut().insert("token", token.clone());
        }
        request
    }

    async fn call<T>(
        &self,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, Status> {
        let late = |_| Status::deadline_exceeded(format!("no response within {:?}", self.limit));
        timeout(self.limit, call).await.map_err(late)?.map(Response::into_inner)
    }
}

/// Parses the number of initial members from the value at `key`.
fn parse_size(found: &[KeyValue], key: String) -> Result<usize, DiscoveryError> {
    let Some(found) = found.first() else { return Err(DiscoveryError::SizeNotFound(key)) };
    let size = String::from_utf8_lossy(&found.value).parse().ok();
    size.filter(|size| *size > 0).ok_or(DiscoveryError::BadSize(key))
}

/// Rejects a member name that was registered earlier with other URLs.
///
/// Without this check, a member that is restarted with a corrected URL would count as two initial
/// members, one of which never runs.
fn check_name(registered: &[KeyValue], name: &str, own_key: &str) -> Result<(), DiscoveryError> {
    let prefix = format!("{name}=");
    let same_name = registered.iter().filter(|member| member.value.starts_with(prefix.as_bytes()));
    match same_name.min_by_key(|member| member.create_revision) {
        Some(first) if first.key != own_key.as_bytes() => Err(DiscoveryError::DuplicateName {
            name: name.to_owned(),
            key: String::from_utf8_lossy(&first.key).into_owned(),
        }),
        _ => Ok(()),
    }
}

/// Selects the initial members, which are the first `size` members to have registered.
///
/// Returns whether this member is an initial member, and the peer URLs of the other initial
/// members. As in etcd, a registration is ignored if its value does not have the form `name=url`.
fn initial_members(
    mut registered: Vec<KeyValue>,
    size: usize,
    own_key: &str,
) -> Result<(bool, Vec<Vec<String>>), DiscoveryError> {
    registered.retain(|member| member.value.contains(&b'='));
    registered.sort_by_key(|member| member.create_revision);
    registered.truncate(size);

    let others = registered.iter().filter(|member| member.key != own_key.as_bytes());
    let urls = |member: &KeyValue| -> Vec<String> {
        let url = |part: &str| part.split_once('=').map_or(part, |(_, url)| url).trim().to_owned();
        String::from_utf8_lossy(&member.value).split(',').map(url).collect()
    };
    let others: Vec<_> = others.map(urls).collect();

    if others.len() == size {
        return Err(DiscoveryError::Full(size));
    }
    Ok((others.len() < registered.len(), others))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(key: &'static str, value: &'static str, create_revision: i64) -> KeyValue {
        KeyValue { key: key.into(), value: value.into(), create_revision, ..KeyValue::default() }
    }

    #[test]
    fn the_size_is_a_positive_number() {
        let size = |value| parse_size(&[entry("k", value, 1)], "k".to_owned());
        assert_eq!(size("3"), Ok(3));
        for value in ["0", "-1", "three", ""] {
            assert_eq!(size(value), Err(DiscoveryError::BadSize("k".to_owned())), "{value}");
        }
        let missing = DiscoveryError::SizeNotFound("k".to_owned());
        assert_eq!(parse_size(&[], "k".to_owned()), Err(missing));
    }

    #[test]
    fn a_name_is_registered_once() {
        let registered = [entry("typo", "n1=http://a:2390", 5)];
        let rejected = DiscoveryError::DuplicateName { name: "n1".into(), key: "typo".into() };
        assert_eq!(check_name(&registered, "n1", "corrected"), Err(rejected));
        assert_eq!(check_name(&registered, "n1", "typo"), Ok(()), "it may register again");
        assert_eq!(check_name(&registered, "n", "other"), Ok(()));
    }

    #[test]
    fn the_members_that_registered_first_are_the_initial_members() {
        let registered = || {
            let members = [("a", "a=1", 9), ("b", "b=2,b=3", 5), ("c", "c=4", 7), ("d", "junk", 1)];
            members.map(|(key, value, revision)| entry(key, value, revision)).to_vec()
        };
        let b = vec!["2".to_owned(), "3".to_owned()];
        assert_eq!(initial_members(registered(), 2, "c"), Ok((true, vec![b])));
        assert_eq!(initial_members(registered(), 2, "a"), Err(DiscoveryError::Full(2)));
        assert_eq!(initial_members(registered(), 3, "e"), Err(DiscoveryError::Full(3)));
        let (has_own, others) = initial_members(registered(), 4, "e").expect("one place is free");
        assert_eq!((has_own, others.len()), (false, 3));
    }
}
