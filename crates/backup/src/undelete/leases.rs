//! Which leases still exist.

use std::collections::{BTreeSet, HashMap};

use balsa_client::Client;
use balsa_client::lease::LeaseId;
use futures_util::{StreamExt, TryStreamExt, stream};

use crate::cluster::CONCURRENT_LOOKUPS;
use crate::error::Error;

/// Asks the cluster about each lease once. A list of all leases would need more permissions.
pub(super) struct Leases<'a> {
    client: &'a Client,
    exists: HashMap<LeaseId, bool>,
}

impl<'a> Leases<'a> {
    pub(super) fn new(client: &'a Client) -> Leases<'a> {
        Leases { client, exists: HashMap::from([(LeaseId::NONE, true)]) }
    }

    pub(super) async fn look_up(
        &mut self,
        ids: impl Iterator<Item = LeaseId>,
    ) -> Result<(), Error> {
        let unknown: BTreeSet<LeaseId> = ids.filter(|id| !self.exists.contains_key(id)).collect();
        let look_up = async |id| self.client.lease_time(id).await.map(|time| (id, time.is_some()));
        let mut found = stream::iter(unknown).map(look_up).buffer_unordered(CONCURRENT_LOOKUPS);
        while let Some((id, exists)) = found.try_next().await? {
            self.exists.insert(id, exists);
        }
        Ok(())
    }

    /// Whether a key can be attached to a lease that has been looked up.
    pub(super) fn exists(&self, id: LeaseId) -> bool {
        self.exists[&id]
    }
}
