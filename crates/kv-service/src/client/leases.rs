//! Leases: the client's calls, and a guard that keeps a lease alive.
//!
//! Grants and revocations are ordinary writes. Renewals and expiry are in `renewals.rs`.

use std::fmt;
use std::sync::atomic::Ordering;
use std::time::Duration;

use balsa_kv_statemachine::auth::{Access, RequiredPermission};
use balsa_kv_statemachine::limits::READ_ROW_OVERHEAD;
use balsa_kv_statemachine::{
    GrantLeaseRequest, GrantLeaseResponse, KvError, KvView, LeaseId, Operation, Response, Revision,
    check_grant,
};
use balsa_memory_budget::Meter;
use balsa_raft_runtime::RETRY_BACKOFF;
use balsa_raft_runtime::environment::watch;
use bytes::Bytes;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use super::reads::counted;
use super::{Backend, Client, MeteredResponse};
use crate::calls::LeaseRequest;
use crate::error::Error;

/// Lease statistics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LeaseCounts {
    /// The leases that exist.
    pub existing: u64,
    /// The leases ever granted in this cluster.
    pub granted: u64,
    /// The renewals that this node served as the leader.
    pub renewed: u64,
    /// The leases that expired while this node was the leader.
    pub expired: u64,
}

/// The granted and the remaining TTL of a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseTime {
    /// The granted TTL. If a renewal took longer than an election timeout, this is reduced to the
    /// time that the lease is still guaranteed to last.
    pub ttl: Duration,
    /// How long the lease has left, unless it is renewed.
    pub remaining: Duration,
}

/// Leases.
impl Client {
    /// Grants a lease with a new id. Keys are attached with
    /// [`PutRequest::lease`](balsa_kv_statemachine::PutRequest::lease), and deleted when the lease
    /// ends. The TTL is raised to a minimum of 1.5 election timeouts.
    ///
    /// To renew the lease automatically, use [`Client::hold_lease`].
    ///
    /// # Errors
    ///
    /// [`KvError::LeaseTtlTooLarge`], or [`KvError::NoSpace`] if the quota is reached or no
    /// majority has free disk space. After [`Error::TimedOut`] or [`Error::Stopped`], the lease may
    /// still have been granted, and then expires unused.
    pub async fn grant_lease(&self, ttl: Duration) -> Result<GrantLeaseResponse, Error> {
        let seconds = ttl.as_secs().saturating_add(u64::from(ttl.subsec_nanos() > 0));
        let ttl_seconds = i64::try_from(seconds).unwrap_or(i64::MAX);
        self.grant_lease_with(GrantLeaseRequest { lease: LeaseId::NONE, ttl_seconds }).await
    }

    /// Grants a lease with the given id. If that id is [`LeaseId::NONE`], the node chooses an id.
    ///
    /// # Errors
    ///
    /// Those of [`Client::grant_lease`], and [`KvError::LeaseExists`].
    pub async fn grant_lease_with(
        &self,
        request: GrantLeaseRequest,
    ) -> Result<GrantLeaseResponse, Error> {
        let GrantLeaseRequest { mut lease, ttl_seconds } = request;
        while lease == LeaseId::NONE {
            let random = u64::from_le_bytes(self.backend.inner.random_bytes()?);
            lease = LeaseId((random >> 1).cast_signed());
        }

        // Enforce the same minimum TTL as etcd, so that a client has time to renew its lease after
        // an election.
        let min_ttl_seconds = (self.backend.election_timeout().as_secs_f64() * 1.5).ceil() as i64;
        let ttl_seconds = ttl_seconds.max(min_ttl_seconds);
        let request = GrantLeaseRequest { lease, ttl_seconds };
        check_grant(&request)?;

        match self.backend.write(Operation::GrantLease(request)).await? {
            Response::GrantLease(response) => Ok(response),
            _ => unreachable!("the response to a grant is a grant response"),
        }
    }

    /// Revokes a lease and deletes its keys. Returns the revision after the deletion.
    ///
    /// # Errors
    ///
    /// [`KvError::LeaseNotFound`]. After [`Error::TimedOut`] or [`Error::Stopped`], the revocation
    /// may still take effect; see [`Error::is_outcome_unknown`].
    pub async fn revoke_lease(&self, lease: LeaseId) -> Result<Revision, Error> {
        match self.backend.write(Operation::RevokeLease { lease }).await? {
            Response::RevokeLease { revision } => Ok(revision),
            _ => unreachable!("the response to a revocation is a revoke response"),
        }
    }

    /// Renews a lease for its full TTL, and returns the TTL; `None` if there is no such lease.
    ///
    /// If the renewal takes longer than an election timeout, the excess is subtracted from the
    /// returned TTL.
    ///
    /// # Errors
    ///
    /// [`Error::TimedOut`] if no leader confirms the renewal, or [`Error::Stopped`]. After an
    /// error, assume that the lease was not renewed.
    pub async fn renew_lease(&self, lease: LeaseId) -> Result<Option<Duration>, Error> {
        self.backend.authorize(&[RequiredPermission::LeaseKeys(Access::Write, lease)], "").await?;
        Ok(self
            .backend
            .lease_request(LeaseRequest { lease, renews: true })
            .await?
            .map(|time| time.ttl))
    }

    /// How long a lease has left. `None` if there is no such lease.
    ///
    /// # Errors
    ///
    /// [`Error::TimedOut`] without a quorum, or [`Error::Stopped`].
    pub async fn lease_time(&self, lease: LeaseId) -> Result<Option<LeaseTime>, Error> {
        self.backend.authorize(&[], "").await?;
        self.backend.lease_request(LeaseRequest { lease, renews: false }).await
    }

    /// The keys of a lease, in order. `None` if there is no such lease.
    ///
    /// # Errors
    ///
    /// [`Error::ReadTooLarge`], [`Error::TimedOut`] without a quorum, or [`Error::Stopped`].
    pub async fn lease_keys(&self, lease: LeaseId) -> Result<Option<Vec<Bytes>>, Error> {
        self.backend.inner.replica.read_index().await?;
        Ok(self.backend.serve_lease_keys(lease).await?.response)
    }

    /// The ids of all leases that this node knows of.
    ///
    /// # Errors
    ///
    /// [`Error::ReadTooLarge`] or [`Error::Stopped`].
    pub async fn leases(&self) -> Result<Vec<LeaseId>, Error> {
        Ok(self.backend.serve_leases().await?.response)
    }
}

impl Backend {
    /// Like [`Client::leases`], but also returns the memory permit for the response.
    ///
    /// # Errors
    ///
    /// Those of [`Client::leases`].
    pub async fn serve_leases(&self) -> Result<MeteredResponse<Vec<LeaseId>>, Error> {
        let read = |view: &KvView, meter: &mut Meter| {
            view.leases()
                .map(|lease| counted(lease?.id, 2 * size_of::<LeaseId>() as u64, meter))
                .collect()
        };
        self.read_authorized(vec![RequiredPermission::AllLeaseKeys], read).await
    }

    /// Like [`Client::lease_keys`], but also returns the memory permit for the response. This reads
    /// the local state, which may be stale.
    ///
    /// # Errors
    ///
    /// Those of [`Client::lease_keys`].
    pub async fn serve_lease_keys(
        &self,
        lease: LeaseId,
    ) -> Result<MeteredResponse<Option<Vec<Bytes>>>, Error> {
        let read = move |view: &KvView, meter: &mut Meter| {
            let keys = view.lease_keys(lease).map(|key| {
                let key = key?;
                let bytes = READ_ROW_OVERHEAD + key.len() as u64;
                counted(key, bytes, meter)
            });
            view.lease(lease)?.map(|_| keys.collect()).transpose()
        };
        self.read_authorized(vec![RequiredPermission::LeaseKeys(Access::Read, lease)], read).await
    }

    /// The election timeout of the node.
    pub fn election_timeout(&self) -> Duration {
        self.inner.leases.election_timeout
    }

    /// Lease statistics, for metrics.
    pub(crate) fn lease_counts(&self) -> LeaseCounts {
        let view = self.inner.reader.view();
        let leases = &self.inner.leases;
        LeaseCounts {
            existing: view.lease_count(),
            granted: view.leases_granted(),
            renewed: leases.renewed.load(Ordering::Relaxed),
            expired: leases.expired.load(Ordering::Relaxed),
        }
    }
}

/// A guard that keeps a lease alive. Dropping it revokes the lease.
///
/// ```no_run
/// # async fn run(client: balsa_kv_service::Client) -> Result<(), balsa_kv_service::Error> {
/// let lease = client.hold_lease(std::time::Duration::from_secs(10)).await?;
/// let request = balsa_kv_statemachine::PutRequest::new("workers/7", "busy");
/// client.put_with(balsa_kv_statemachine::PutRequest { lease: lease.id(), ..request }).await?;
/// tokio::select! {
///     () = lease.lost() => { /* The key may be deleted: stop the work. */ }
///     () = async { /* The work. */ } => {}
/// }
/// # Ok(())
/// # }
/// ```
pub struct LeaseGuard {
    id: LeaseId,
    client: Option<Client>,
    lost: watch::Receiver<bool>,
    _renewing: AbortOnDropHandle<()>,
}

impl fmt::Debug for LeaseGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LeaseGuard")
            .field("id", &self.id)
            .field("is_lost", &self.is_lost())
            .finish_non_exhaustive()
    }
}

impl Client {
    /// Grants a lease and keeps it alive until the returned [`LeaseGuard`] is dropped.
    ///
    /// # Errors
    ///
    /// Those of [`Client::grant_lease`].
    pub async fn hold_lease(&self, ttl: Duration) -> Result<LeaseGuard, Error> {
        let granted = self.backend.inner.environment().now();
        let GrantLeaseResponse { lease, ttl_seconds, .. } = self.grant_lease(ttl).await?;
        let ttl = Duration::from_secs(ttl_seconds.unsigned_abs());

        let (is_lost, lost) = watch::channel(false);
        let client = self.clone();
        let renewing = self.backend.inner.runtime.spawn(async move {
            renew_until_lost(&client, lease, ttl, granted).await;
            is_lost.send_replace(true);
        });

        Ok(LeaseGuard {
            id: lease,
            client: Some(self.clone()),
            lost,
            _renewing: AbortOnDropHandle::new(renewing),
        })
    }
}

impl LeaseGuard {
    /// The id of the lease. To attach a key to the lease, set
    /// [`PutRequest::lease`](balsa_kv_statemachine::PutRequest::lease) to this id.
    pub fn id(&self) -> LeaseId {
        self.id
    }

    /// Whether the lease may have ended; see [`LeaseGuard::lost`].
    pub fn is_lost(&self) -> bool {
        *self.lost.borrow()
    }

    /// Waits until the lease may have ended: it was revoked, or could not be renewed for its TTL.
    pub async fn lost(&self) {
        // If the sender is dropped, the node has ended and renews nothing more.
        let _ = self.lost.clone().wait_for(|is_lost| *is_lost).await;
    }

    /// Ends the lease, and waits until its keys are deleted.
    ///
    /// # Errors
    ///
    /// [`Error::TimedOut`] or [`Error::Stopped`]. Renewals stop in any case, so the lease expires.
    pub async fn revoke(mut self) -> Result<(), Error> {
        let Some(client) = self.client.take() else { return Ok(()) };
        match client.revoke_lease(self.id).await {
            Ok(_) | Err(Error::Request(KvError::LeaseNotFound)) => Ok(()),
            Err(error) => Err(error),
        }
    }
}

impl Drop for LeaseGuard {
    /// Revokes the lease in the background. If that fails, the lease expires.
    fn drop(&mut self) {
        if let Some(client) = self.client.take() {
            let runtime = client.backend.inner.runtime.clone();
            let id = self.id;
            runtime.spawn(async move {
                if let Err(error) = client.revoke_lease(id).await {
                    tracing::debug!(%error, lease = format!("{id:x}"), "lease not revoked");
                }
            });
        }
    }
}

/// Renews a lease three times per TTL. Returns once the lease may have ended, because it was
/// revoked or could not be renewed in time.
///
/// `renewed` is the time at which the last successful renewal was sent. The lease counts as lost
/// once `ttl` has passed since then.
async fn renew_until_lost(client: &Client, lease: LeaseId, ttl: Duration, mut renewed: Instant) {
    loop {
        let left = ttl.saturating_sub(renewed.elapsed());
        tokio::time::sleep((ttl / 3).min(left / 2)).await;

        let left = ttl.saturating_sub(renewed.elapsed());
        if left < RETRY_BACKOFF {
            return;
        }

        let sent = Instant::now();
        match tokio::time::timeout(left, client.renew_lease(lease)).await {
            Ok(Ok(Some(_))) => renewed = sent,
            Ok(Ok(None) | Err(Error::Stopped)) | Err(_) => return,
            Ok(Err(error)) => {
                tracing::debug!(%error, lease = format!("{lease:x}"), "lease not renewed yet");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_longest_duration_is_too_large_for_a_ttl() {
        let (service, _directory) = crate::service::tests::single_node().await;
        let granted = service.client().grant_lease(Duration::MAX).await;
        assert_eq!(granted, Err(KvError::LeaseTtlTooLarge.into()));
        service.stop().await.expect("stop the node");
    }
}
