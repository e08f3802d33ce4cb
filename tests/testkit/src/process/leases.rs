//! Clients that grant leases, attach keys to them and keep them alive.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use balsa_proto::etcdserverpb::lease_client::LeaseClient;
use balsa_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, PutRequest, RangeRequest,
};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tonic::Status;
use tonic::codegen::tokio_stream;
use tonic::transport::{Channel, Endpoint};

use super::STEP_TIMEOUT;
use crate::client::Connection;

/// How many leases one client keeps alive.
const LEASES_OF_CLIENT: i64 = 500;

/// Clients that each keep many leases alive, with one key each.
pub struct LeaseClients {
    clients: JoinSet<()>,
    renewals: Arc<AtomicU64>,
}

impl LeaseClients {
    /// Grants leases with ids from 1, across all members. Their keep-alives start immediately.
    pub async fn start(endpoints: &[String], count: i64, ttl: Duration) -> LeaseClients {
        let channels: Vec<Channel> = endpoints.iter().map(|endpoint| lazy(endpoint)).collect();
        let mut clients = JoinSet::new();
        let renewals = Arc::default();
        for (client, first) in (1..=count).step_by(LEASES_OF_CLIENT as usize).enumerate() {
            let leases = first..(first + LEASES_OF_CLIENT).min(count + 1);
            let member = client % endpoints.len();
            let grants = leases.clone().map(|id| {
                let channel = channels[member].clone();
                async move { grant(&channel, id, ttl).await }
            });
            grants.collect::<JoinSet<()>>().join_all().await;
            let keys = leases.clone().map(|id| (format!("kept/{id:06}"), id)).collect();
            attach(&endpoints[member], keys).await;
            clients.spawn(keep(channels.clone(), member, leases, ttl, Arc::clone(&renewals)));
        }
        LeaseClients { clients, renewals }
    }

    /// Checks that no lease has expired so far.
    pub fn check(&mut self) {
        assert!(self.clients.try_join_next().is_none(), "a client has lost a lease");
    }

    /// The number of confirmed renewals.
    pub fn renewals(&self) -> u64 {
        self.renewals.load(Ordering::Relaxed)
    }
}

/// Renews leases three times per TTL, as etcd's Go client does. Fails over to the next member if
/// one does not respond.
async fn keep(
    channels: Vec<Channel>,
    mut member: usize,
    leases: Range<i64>,
    ttl: Duration,
    renewals: Arc<AtomicU64>,
) {
    loop {
        let next = tokio::time::Instant::now() + ttl / 3;
        let ttls = loop {
            let renewed = timeout(ttl / 3, renew(channels[member].clone(), leases.clone())).await;
            if let Ok(Ok(ttls)) = renewed {
                break ttls;
            }
            member = (member + 1) % channels.len();
            tokio::task::yield_now().await;
        };
        let lost = leases.clone().zip(&ttls).find(|(_, left)| **left != ttl.as_secs() as i64);
        assert_eq!(lost, None, "a lease expired despite timely renewals");
        renewals.fetch_add(ttls.len() as u64, Ordering::Relaxed);
        tokio::time::sleep_until(next).await;
    }
}

/// Renews leases on one stream. Returns their TTLs, which are 0 for those that are gone.
pub async fn renew(channel: Channel, leases: Range<i64>) -> Result<Vec<i64>, Status> {
    let requests = tokio_stream::iter(leases.clone().map(|id| LeaseKeepAliveRequest { id }));
    let responses = LeaseClient::new(channel).lease_keep_alive(requests).await?;
    let mut responses = responses.into_inner();
    let mut ttls = Vec::new();
    for id in leases {
        let response =
            responses.message().await?.ok_or_else(|| Status::aborted("the stream ended"))?;
        assert_eq!(response.id, id, "responses are out of order");
        ttls.push(response.ttl);
    }
    Ok(ttls)
}

/// Grants a lease.
pub async fn grant(channel: &Channel, id: i64, ttl: Duration) {
    let request = LeaseGrantRequest { id, ttl: ttl.as_secs() as i64 };
    let granted = LeaseClient::new(channel.clone()).lease_grant(request).await;
    granted.expect("grant lease");
}

/// Writes keys, each with its lease.
pub async fn attach(endpoint: &str, keys: Vec<(String, i64)>) {
    let put =
        |(key, lease): (String, _)| PutRequest { key: key.into(), lease, ..Default::default() };
    Connection::new(endpoint).put_all(keys.into_iter().map(put)).await;
}

/// The number of keys with a prefix that ends with `/`.
pub async fn count_keys(endpoint: &str, prefix: &str) -> i64 {
    let range = RangeRequest {
        key: prefix.to_owned().into(),
        range_end: prefix.replace('/', "0").into(),
        count_only: true,
        ..Default::default()
    };
    Connection::new(endpoint).range(range, STEP_TIMEOUT).await.expect("count keys").count
}

/// A channel that connects on first use, and reconnects after a failure.
pub fn lazy(endpoint: &str) -> Channel {
    Endpoint::from_shared(format!("http://{endpoint}")).expect("valid URL").connect_lazy()
}
