//! The calls for leases.
//!
//! Grants and revocations are ordinary writes. Renewals and expiry are in `renewals.rs`.

use std::sync::atomic::Ordering;
use std::time::Duration;

use balsa_kv_statemachine::auth::{Access, RequiredPermission};
use balsa_kv_statemachine::limits::READ_ROW_OVERHEAD;
use balsa_kv_statemachine::{
    GrantLeaseRequest, GrantLeaseResponse, KvView, LeaseId, Operation, Response, check_grant,
    storage_error,
};
use balsa_memory_budget::Meter;
use bytes::Bytes;

use super::reads::counted;
use super::{Backend, MeteredResponse};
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

impl Backend {
    /// Grants a lease. If its id is [`LeaseId::NONE`], the node chooses an id.
    pub(super) async fn grant(
        &self,
        request: GrantLeaseRequest,
    ) -> Result<GrantLeaseResponse, Error> {
        let GrantLeaseRequest { mut lease, ttl_seconds } = request;
        while lease == LeaseId::NONE {
            let random = u64::from_le_bytes(self.inner.random_bytes()?);
            lease = LeaseId((random >> 1).cast_signed());
        }

        // Enforce the same minimum TTL as etcd, so that a client has time to renew its lease after
        // an election.
        let min_ttl_seconds = (self.election_timeout().as_secs_f64() * 1.5).ceil() as i64;
        let ttl_seconds = ttl_seconds.max(min_ttl_seconds);
        let request = GrantLeaseRequest { lease, ttl_seconds };
        check_grant(&request)?;

        match self.write(Operation::GrantLease(request)).await? {
            Response::GrantLease(response) => Ok(response),
            _ => unreachable!("the response to a grant is a grant response"),
        }
    }

    /// Like [`balsa_client::Client::leases`], but also returns the memory permit for the response.
    ///
    /// # Errors
    ///
    /// Those of [`balsa_client::Client::leases`].
    pub async fn serve_leases(&self) -> Result<MeteredResponse<Vec<LeaseId>>, Error> {
        let read = |view: &KvView, meter: &mut Meter| {
            view.leases()
                .map(|lease| {
                    counted(
                        lease.map_err(storage_error)?.id,
                        2 * size_of::<LeaseId>() as u64,
                        meter,
                    )
                })
                .collect()
        };
        self.read_authorized(vec![RequiredPermission::AllLeaseKeys], read).await
    }

    /// Like [`balsa_client::Client::lease_keys`], but also returns the memory permit for the
    /// response. This reads the local state, which may be stale.
    ///
    /// # Errors
    ///
    /// Those of [`balsa_client::Client::lease_keys`].
    pub async fn serve_lease_keys(
        &self,
        lease: LeaseId,
    ) -> Result<MeteredResponse<Option<Vec<Bytes>>>, Error> {
        let read = move |view: &KvView, meter: &mut Meter| {
            let keys = view.lease_keys(lease).map(|key| {
                let key = key.map_err(storage_error)?;
                let bytes = READ_ROW_OVERHEAD + key.len() as u64;
                counted(key, bytes, meter)
            });
            view.lease(lease).map_err(storage_error)?.map(|_| keys.collect()).transpose()
        };
        self.read_authorized(vec![RequiredPermission::LeaseKeys(Access::Read, lease)], read).await
    }

    /// Waits for the revocations of the leases whose guards were dropped, so that their successors
    /// need not wait for the TTL. Without a quorum, this gives up after two election timeouts.
    pub(crate) async fn finish_releases(&self) {
        self.inner.releases.close();
        if self.inner.releases.is_empty() {
            return;
        }
        tokio::select! {
            biased;
            () = self.inner.releases.wait() => {}
            () = self.inner.runtime.sleep(2 * self.election_timeout()) => {}
        }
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

#[cfg(test)]
mod tests {
    use balsa_kv_statemachine::KvError;

    use super::*;

    #[tokio::test]
    async fn the_longest_duration_is_too_large_for_a_ttl() {
        let (service, _directory) = crate::service::tests::single_node().await;
        let granted = service.client().grant_lease(Duration::MAX).await;
        assert_eq!(granted, Err(KvError::LeaseTtlTooLarge.into()));
        service.stop().await.expect("stop the node");
    }
}
