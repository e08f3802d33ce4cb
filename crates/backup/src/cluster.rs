//! Connections to a source or a standby, and the calls that several modules need.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use balsa_client::grpc::{self, Config, Target};
use balsa_proto::balsa::standby::v1::standby_client::StandbyClient;
use balsa_proto::balsa::standby::v1::standby_command::Command;
use balsa_proto::balsa::standby::v1::{self as standby, LeaseGrant, StandbyCommand, UsersVersion};
use balsa_proto::etcdserverpb::{
    AuthRoleGetRequest, AuthRoleListRequest, AuthStatusRequest, AuthUserGetRequest,
    AuthUserListRequest, HashKvRequest, HashKvResponse, LeaseLeasesRequest, LeaseTimeToLiveRequest,
    Member, RangeRequest, RangeResponse, ResponseHeader, StatusRequest,
};
use balsa_proto::mvccpb::KeyValue;
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use tokio::time::timeout;
use tonic::{Code, Response, Status};

use crate::error::Error;

/// The timeout of an ordinary call. It is longer than the servers' own timeout, because a server's
/// error is more informative than a local one.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout of a call that reads the whole store.
pub(crate) const SCAN_TIMEOUT: Duration = Duration::from_secs(600);
/// How many TTLs of leases are looked up at a time.
pub(crate) const CONCURRENT_LOOKUPS: usize = 64;

/// The smallest valid key. As the end of a range, it means that the range has no upper bound.
pub(crate) const FIRST_KEY: Bytes = Bytes::from_static(b"\0");

/// Opens connections to the members of one cluster. [`Config`] does so over the network.
#[async_trait]
pub trait Connector: Sync {
    /// The endpoints that the operator has named.
    fn endpoints(&self) -> &[String];

    /// Connects to `endpoint`, which is one of [`Connector::endpoints`] or a member's client URL.
    ///
    /// If authentication is enabled, this also logs in as a user with the role `root`.
    ///
    /// # Errors
    ///
    /// A description of the failure. An implementation makes only one attempt, with a timeout.
    async fn connect(&self, endpoint: &str) -> Result<grpc::Connection, String>;

    /// Whether anything accepts connections at an endpoint. This is also true for a server that
    /// hangs or rejects the TLS handshake.
    async fn is_listening(&self, endpoint: &str) -> bool;
}

#[async_trait]
impl Connector for Config {
    fn endpoints(&self) -> &[String] {
        &self.endpoints
    }

    async fn connect(&self, endpoint: &str) -> Result<grpc::Connection, String> {
        // The limit is for kvctl's output. A recorder must accept a revision of any size.
        let config = Config { max_response_bytes: usize::MAX, ..self.clone() };
        let connection = grpc::Connection::open(&config, endpoint).await;
        let mut connection = connection.map_err(|error| error.to_string())?;

        let login = timeout(self.request_timeout, connection.log_in(self)).await;
        login.map_err(|_| "the login has timed out")?.map_err(|error| error.to_string())?;
        Ok(connection)
    }

    async fn is_listening(&self, endpoint: &str) -> bool {
        match Target::new(endpoint, self) {
            Ok(target) => target.is_listening().await,
            // The endpoint cannot be probed, so assume that the member is still running.
            Err(_) => true,
        }
    }
}

/// A connection to one member, with the calls that several modules need.
#[derive(Clone, Debug)]
pub(crate) struct Connection(pub grpc::Connection);

impl Connection {
    /// Makes a linearizable read, and returns its header with the cluster id and the revision.
    /// Afterwards, the member has applied every write that was acknowledged before the call.
    pub(crate) async fn header(&self) -> Result<ResponseHeader, Error> {
        let request = RangeRequest { key: FIRST_KEY, count_only: true, ..RangeRequest::default() };
        let response = call(self.0.kv().range(request)).await?;
        Ok(response.header.unwrap_or_default())
    }

    /// Finds the lowest revision from `low` to `high` that is not compacted. etcd's API has no call
    /// for this, so it is a binary search.
    pub(crate) async fn compact_revision(&self, mut low: i64, mut high: i64) -> Result<i64, Error> {
        // Try `low` first, since usually there has been no compaction.
        let mut revision = low;
        while low < high {
            let request = RangeRequest {
                key: FIRST_KEY,
                revision,
                count_only: true,
                serializable: true,
                ..RangeRequest::default()
            };
            match call(self.0.kv().range(request)).await {
                Ok(_) => high = revision,
                Err(error) if error.is_compacted() => low = revision + 1,
                Err(error) => return Err(error),
            }
            revision = low + (high - low) / 2;
        }
        Ok(low)
    }

    /// Reads the keys that are greater than or equal to `key`, at a revision. Returns their total
    /// number, and the first `limit` of them.
    pub(crate) async fn keys_from(
        &self,
        key: Bytes,
        revision: i64,
        limit: i64,
    ) -> Result<RangeResponse, Error> {
        let request = RangeRequest {
            key,
            range_end: FIRST_KEY,
            revision,
            limit,
            count_only: limit == 0,
            ..RangeRequest::default()
        };
        self.range(request).await
    }

    /// Reads one key at a revision.
    pub(crate) async fn get(&self, key: Bytes, revision: i64) -> Result<Option<KeyValue>, Error> {
        Ok(self.range(RangeRequest { key, revision, ..RangeRequest::default() }).await?.kvs.pop())
    }

    pub(crate) async fn range(&self, request: RangeRequest) -> Result<RangeResponse, Error> {
        call(self.0.kv().range(request)).await
    }

    pub(crate) async fn users_version(&self) -> Result<UsersVersion, Error> {
        match call(self.0.auth().auth_status(AuthStatusRequest {})).await {
            Ok(status) => Ok(UsersVersion {
                is_auth_enabled: status.enabled,
                auth_revision: status.auth_revision,
            }),
            Err(Error::Call(status)) if status.code() == Code::Unimplemented => {
                let why = "the source is older than etcd 3.5, which added the call AuthStatus: \
                           upgrade it, or back it up with `kvctl snapshot save`";
                Err(Error::Rejected(why.to_owned()))
            }
            Err(error) => Err(error),
        }
    }

    /// Lists the users with their roles, and the roles with their permissions. The keys of the map
    /// are descriptions such as `the user ann`.
    pub(crate) async fn users_and_roles(&self) -> Result<BTreeMap<String, String>, Error> {
        let mut client = self.0.auth();
        let mut all = BTreeMap::new();
        for name in call(client.user_list(AuthUserListRequest {})).await?.users {
            let user = call(client.user_get(AuthUserGetRequest { name: name.clone() })).await?;
            all.insert(format!("the user {name}"), format!("{:?}", user.roles));
        }
        for name in call(client.role_list(AuthRoleListRequest {})).await?.roles {
            let role = call(client.role_get(AuthRoleGetRequest { role: name.clone() })).await?;
            all.insert(format!("the role {name}"), format!("{:?}", role.perm));
        }
        Ok(all)
    }

    /// The ids of all leases, in order.
    pub(crate) async fn lease_ids(&self) -> Result<Vec<i64>, Error> {
        let mut client = self.0.lease();
        let response = call(client.lease_leases(LeaseLeasesRequest {})).await?;
        let mut ids: Vec<i64> = response.leases.iter().map(|lease| lease.id).collect();
        ids.sort_unstable();
        Ok(ids)
    }

    /// Looks up the granted TTLs of these leases, in the same order. Leases that do not exist are
    /// left out.
    pub(crate) async fn lease_ttls(&self, ids: Vec<i64>) -> Result<Vec<LeaseGrant>, Error> {
        let look_up = async |id| {
            let request = LeaseTimeToLiveRequest { id, keys: false };
            let found = call(self.0.lease().lease_time_to_live(request)).await?;
            let ttl_seconds = found.granted_ttl;
            Ok((ttl_seconds > 0).then_some(LeaseGrant { id, ttl_seconds }))
        };
        let found = stream::iter(ids).map(look_up).buffered(CONCURRENT_LOOKUPS);
        found.try_filter_map(async |lease| Ok(lease)).try_collect().await
    }

    /// The hash of the history up to a revision; 0 means the latest.
    pub(crate) async fn hash_kv(&self, revision: i64) -> Result<HashKvResponse, Error> {
        call_within(SCAN_TIMEOUT, self.0.maintenance().hash_kv(HashKvRequest { revision })).await
    }

    /// Reads the standby state of a Balsa cluster, with a linearizable read.
    pub(crate) async fn standby_status(&self) -> Result<standby::StatusResponse, Error> {
        call(StandbyClient::new(self.0.clone()).inspect(standby::StatusRequest {})).await
    }

    pub(crate) async fn execute(&self, command: Command) -> Result<standby::StatusResponse, Error> {
        let command = StandbyCommand { command: Some(command) };
        call(StandbyClient::new(self.0.clone()).execute(command)).await
    }

    /// The ids of the cluster and of the member, and the member's own revision. This needs no quorum.
    pub(crate) async fn member_header(&self) -> Result<ResponseHeader, Error> {
        let connection = self.0.clone().requiring_leader(false);
        Ok(call(connection.maintenance().status(StatusRequest {}))
            .await?
            .header
            .unwrap_or_default())
    }
}

/// Waits for the response to a call, for at most [`CALL_TIMEOUT`].
pub(crate) async fn call<T>(
    response: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, Error> {
    call_within(CALL_TIMEOUT, response).await
}

pub(crate) async fn call_within<T>(
    limit: Duration,
    response: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, Error> {
    let timed_out = |_| Error::Unavailable(format!("a member did not respond within {limit:?}"));
    Ok(timeout(limit, response).await.map_err(timed_out)??.into_inner())
}

/// A source or a standby.
pub(crate) struct Cluster<'a> {
    pub connector: &'a dyn Connector,
    is_standby: bool,
    /// The index of the endpoint to try first. It advances with each connection attempt. Callers
    /// reconnect only after a failure, so the previous endpoint is the least likely to work.
    next: AtomicUsize,
}

impl fmt::Debug for Cluster<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.connector.endpoints()).finish()
    }
}

impl<'a> Cluster<'a> {
    pub(crate) fn source(connector: &'a dyn Connector) -> Cluster<'a> {
        Cluster { connector, is_standby: false, next: AtomicUsize::new(0) }
    }

    pub(crate) fn standby(connector: &'a dyn Connector) -> Cluster<'a> {
        Cluster { connector, is_standby: true, next: AtomicUsize::new(0) }
    }

    /// Connects to the first endpoint that responds.
    pub(crate) async fn connect(&self) -> Result<Connection, Error> {
        let endpoints = self.connector.endpoints();
        let mut errors = Vec::new();
        for _ in endpoints {
            let endpoint = &endpoints[self.next.fetch_add(1, Ordering::Relaxed) % endpoints.len()];
            match self.connect_to(endpoint).await {
                Ok(connection) => return Ok(connection),
                Err(error) => errors.push(error.to_string()),
            }
        }

        // Sort the errors, so that the message does not depend on which endpoint was tried first.
        errors.sort();
        Err(Error::Unavailable(errors.join("; ")))
    }

    pub(crate) async fn connect_to(&self, endpoint: &str) -> Result<Connection, Error> {
        let failed = |why| Error::Unavailable(format!("no connection to {endpoint}: {why}"));
        let connection = self.connector.connect(endpoint).await.map_err(failed)?;
        let connection = connection.requiring_leader(true);
        Ok(Connection(if self.is_standby { connection.for_standby() } else { connection }))
    }

    /// Connects to every member of the cluster. If a member does not respond at its client URLs, it
    /// is looked for at the endpoints that the operator has named.
    pub(crate) async fn connect_to_members(&self) -> Result<Vec<MemberConnection>, Error> {
        let mut client = self.connect().await?.0.cluster();
        let list = call(client.member_list(balsa_proto::all_members_request(true))).await?;
        let cluster = list.header.unwrap_or_default().cluster_id;

        let mut members = Vec::new();
        for member in list.members {
            members.push(self.find(cluster, member).await?);
        }
        Ok(members)
    }

    async fn find(&self, cluster: u64, member: Member) -> Result<MemberConnection, Error> {
        for endpoint in member.client_ur_ls.iter().chain(self.connector.endpoints()) {
            let Ok(connection) = self.connect_to(endpoint).await else { continue };
            let Ok(header) = connection.member_header().await else { continue };
            if (header.cluster_id, header.member_id) == (cluster, member.id) {
                let endpoint = endpoint.clone();
                return Ok(MemberConnection {
                    endpoint,
                    connection,
                    is_learner: member.is_learner,
                });
            }
        }

        Err(Error::Unavailable(format!(
            "the member {:x} ({}) responds neither at its client URLs nor at one of {}",
            member.id,
            member.name,
            self.connector.endpoints().join(",")
        )))
    }

    /// Returns the endpoints that accept connections.
    pub(crate) async fn listening(&self, endpoints: &[String]) -> Vec<String> {
        let probe = async |endpoint: &String| {
            self.connector.is_listening(endpoint).await.then(|| endpoint.clone())
        };
        let found = futures_util::future::join_all(endpoints.iter().map(probe)).await;
        found.into_iter().flatten().collect()
    }
}

pub(crate) struct MemberConnection {
    pub endpoint: String,
    pub connection: Connection,
    pub is_learner: bool,
}

/// A random id that is not 0.
pub(crate) fn random_id() -> u64 {
    getrandom::u64().expect("the operating system provides random numbers").max(1)
}
