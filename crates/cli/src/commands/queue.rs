//! The queue of processes waiting for a lock or for leadership. Its keys are named as in etcd's Go
//! package `concurrency`, so `kvctl`, `etcdctl` and applications using that package exclude each
//! other.
//!
//! Each contender obtains a lease and puts a key with that lease under the lock's name. The
//! contender with the lowest create revision holds the lock. Each of the others waits until its
//! predecessor's key is deleted, by its owner or by lease expiry.
//!
//! ```text
//!   backup/694d…c01   created at 12   holds the lock
//!   backup/694d…c07   created at 15   watches the key of 12
//!   backup/694d…c0a   created at 18   watches the key of 15
//! ```

use balsa_proto::etcdserverpb::compare::{CompareResult, TargetUnion};
use balsa_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use balsa_proto::etcdserverpb::request_op::Request;
use balsa_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RangeRequest, RangeResponse, TxnRequest,
    WatchCreateRequest, response_op,
};
use balsa_proto::mvccpb::event::EventType;
use bytes::Bytes;
use tokio::time::Instant;

use crate::connection::lease::KeepAlive;
use crate::connection::watch::Watcher;
use crate::connection::{RequestKind, Servers};
use crate::failure::{ExitKind, Failure};
use crate::request::{compare, get_prefix, txn_op};
use crate::settings::Settings;
use crate::terminal::print_note;

/// A process in the queue: its lease and its key.
pub(crate) struct Contender {
    settings: Settings,
    servers: Servers,
    lease: i64,
    /// The prefix of all keys in the queue.
    prefix: Vec<u8>,
    /// The key of this contender.
    key: Bytes,
    /// The create revision of the key.
    create_revision: i64,
}

/// The lease of a contender. It must be renewed as long as the contender waits or holds the lock.
pub(crate) struct ContenderLease(KeepAlive);

impl ContenderLease {
    /// Keeps the lease alive. Returns when the lease is lost.
    pub(crate) async fn until_lost(&mut self) {
        loop {
            match self.0.renew().await {
                Ok(Some(_)) => {}
                Ok(None) => return,
                Err(failure) => {
                    return print_note(format_args!("renewal rejected: {}", failure.message()));
                }
            }
        }
    }
}

impl Contender {
    /// Joins the queue `name` by obtaining a lease and putting a key with `value` under that lease.
    /// The key is deleted `ttl` seconds after the last renewal of the lease.
    ///
    /// # Errors
    /// A request was rejected, or no server responded.
    pub(crate) async fn enter(
        settings: &Settings,
        name: &[u8],
        value: &[u8],
        ttl: i64,
    ) -> Result<(Contender, ContenderLease), Failure> {
        let mut servers = Servers::new(settings, &settings.endpoints)?;
        // If the response is lost, the orphaned lease simply expires.
        let granted = servers.request(RequestKind::Idempotent, async |connection| {
            let requested = Instant::now();
            let granted = connection.lease().lease_grant(LeaseGrantRequest { ttl, id: 0 }).await?;
            Ok((requested, granted.into_inner()))
        });

        let (requested, granted) = granted.await?;
        let session = KeepAlive::for_new_lease(settings, granted.id, requested, granted.ttl)?;
        let prefix = [name, b"/"].concat();
        let key = [prefix.as_slice(), format!("{:x}", granted.id).as_bytes()].concat().into();
        let settings = settings.clone();
        let mut contender =
            Contender { settings, servers, lease: granted.id, prefix, key, create_revision: 0 };

        contender.put(value).await?;
        Ok((contender, ContenderLease(session)))
    }

    /// Creates the key. If the response is lost, the retry finds the existing key.
    async fn put(&mut self, value: &[u8]) -> Result<(), Failure> {
        let key = self.key.clone();
        let value = Bytes::copy_from_slice(value);
        let put = PutRequest { key: key.clone(), value, lease: self.lease, ..Default::default() };
        let txn = TxnRequest {
            compare: vec![compare(key, CompareResult::Equal, TargetUnion::CreateRevision(0))],
            success: vec![txn_op(Request::RequestPut(put))],
            failure: vec![txn_op(Request::RequestRange(self.get_own_key()))],
        };

        let done = self.servers.request(RequestKind::Idempotent, async |connection| {
            Ok(connection.kv().txn(txn.clone()).await?.into_inner())
        });
        let done = done.await?;
        let existing = done.responses.first().and_then(|operation| match &operation.response {
            Some(response_op::Response::ResponseRange(range)) => range.kvs.first(),
            _ => None,
        });

        self.create_revision = match existing {
            Some(kv) => kv.create_revision,
            None => done.header.map_or(0, |header| header.revision),
        };

        Ok(())
    }

    /// Waits until this contender is first in the queue. Returns its key as stored on the server.
    ///
    /// # Errors
    /// A request was rejected, or the key no longer exists.
    pub(crate) async fn until_first(&mut self) -> Result<RangeResponse, Failure> {
        loop {
            let predecessor = RangeRequest {
                sort_target: SortTarget::Create.into(),
                sort_order: SortOrder::Descend.into(),
                limit: 1,
                max_create_revision: self.create_revision - 1,
                ..get_prefix(&self.prefix)
            };

            let found = self.get(predecessor).await?;
            let revision = found.header.as_ref().map_or(0, |header| header.revision);
            match found.kvs.into_iter().next() {
                Some(kv) => self.until_deleted(kv.key, revision + 1).await?,
                None => break,
            }
        }

        let own = self.get(self.get_own_key()).await?;
        if own.kvs.is_empty() { Err(lost()) } else { Ok(own) }
    }

    fn get_own_key(&self) -> RangeRequest {
        RangeRequest { key: self.key.clone(), ..Default::default() }
    }

    async fn get(&mut self, request: RangeRequest) -> Result<RangeResponse, Failure> {
        self.servers
            .request_with_failover(RequestKind::Read, async |connection| {
                Ok(connection.kv().range(request.clone()).await?.into_inner())
            })
            .await
    }

    /// Waits until `key` is deleted at `start_revision` or later. Also returns if that revision has
    /// been compacted, so the caller must read the queue again.
    async fn until_deleted(&self, key: Bytes, start_revision: i64) -> Result<(), Failure> {
        let request = WatchCreateRequest { key, start_revision, ..Default::default() };
        let mut watcher = Watcher::new(&self.settings, request)?;
        loop {
            let response = watcher.next().await?;
            let is_deletion = |kind| kind == EventType::Delete as i32;
            // If the revision was compacted, the caller reads the queue again.
            if response.compact_revision > 0
                || response.events.iter().any(|event| is_deletion(event.r#type))
            {
                return Ok(());
            }
            if response.canceled {
                return Err(Failure::new(ExitKind::Error, response.cancel_reason));
            }
        }
    }

    /// Leaves the queue: revokes the lease, which deletes the key.
    ///
    /// # Errors
    /// No server responds. The key is deleted when the lease expires.
    pub(crate) async fn leave(mut self) -> Result<(), Failure> {
        let request = LeaseRevokeRequest { id: self.lease };
        let revoked = self.servers.request(RequestKind::Idempotent, async |connection| {
            Ok(connection.lease().lease_revoke(request).await?)
        });

        match revoked.await {
            // An earlier attempt succeeded but its response was lost, or the lease expired.
            Err(failure) if failure.message() == "etcdserver: requested lease not found" => Ok(()),
            Err(failure) => {
                Err(failure.with_hint("the key will leave the queue when its lease expires"))
            }
            Ok(_) => Ok(()),
        }
    }
}

/// The failure for a contender whose lease expired while it was waiting.
pub(crate) fn lost() -> Failure {
    Failure::new(ExitKind::Error, "mutex: session is expired")
}

/// The failure for a contender that a signal interrupted while it was waiting.
pub(crate) fn interrupted() -> Failure {
    Failure::new(ExitKind::Error, "context canceled")
}
