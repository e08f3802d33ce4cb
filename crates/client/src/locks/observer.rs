//! Follows the leader of an election.

use std::fmt;
use std::sync::Arc;

use balsa_kv_types::{
    Consistency, Error, EventKind, KeyRange, KeyValue, KvError, RangeResponse, Revision,
    WatchRequest,
};
use bytes::Bytes;

use super::queue;
use crate::Client;
use crate::store::Store;
use crate::watch::Watch;

/// Follows the leader of an election as it changes. [`Client::observe`] returns it.
pub struct ElectionObserver {
    store: Arc<dyn Store>,
    keys: KeyRange,
    /// A watch on the current leader's key.
    watch: Option<Watch>,
}

impl fmt::Debug for ElectionObserver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ElectionObserver").field("keys", &self.keys).finish_non_exhaustive()
    }
}

impl Client {
    /// Observes an election: yields the current leader's key, then each change of the leader or of
    /// its value.
    pub fn observe(&self, name: impl Into<Bytes>) -> ElectionObserver {
        let keys = queue::keys_below(&name.into());
        ElectionObserver { store: Arc::clone(&self.store), keys, watch: None }
    }
}

impl ElectionObserver {
    /// Waits for the next leader, or the next value of the current one. Skips a leader that is
    /// replaced before its key is read. This method is cancel safe.
    ///
    /// # Errors
    ///
    /// Only [those of any call](Client#errors). The next call then starts again with the current
    /// leader.
    pub async fn next(&mut self) -> Result<KeyValue, Error> {
        Ok(self.next_with_revision().await?.1)
    }

    /// Like [`ElectionObserver::next`], but also returns the revision at which the key was found.
    ///
    /// # Errors
    ///
    /// Those of [`ElectionObserver::next`].
    pub async fn next_with_revision(&mut self) -> Result<(Revision, KeyValue), Error> {
        loop {
            let Some(watch) = &mut self.watch else {
                let oldest = queue::oldest(self.keys.clone());
                let RangeResponse { revision, mut kvs, .. } =
                    self.store.range(oldest, Consistency::Linearizable).await?;
                let (revision, elected) = match kvs.pop() {
                    Some(elected) => (revision, elected),
                    None => match self.first_created(revision + 1).await? {
                        Some(elected) => (elected.mod_revision, elected),
                        None => continue,
                    },
                };

                self.watch = Some(Watch::new(self.store.watch(WatchRequest {
                    start_revision: revision + 1,
                    ..KeyRange::single(elected.key.clone()).into()
                })?));
                return Ok((revision, elected));
            };

            match watch.next().await {
                Some(Ok(event)) if event.kind == EventKind::Put => {
                    return Ok((event.kv.mod_revision, event.kv));
                }
                // The leader's key was deleted, or its deletion may have been compacted. Start over
                // to find out who is elected now.
                Some(Ok(_) | Err(Error::Request(KvError::Compacted))) | None => self.watch = None,
                Some(Err(error)) => return Err(error),
            }
        }
    }

    /// Waits for the first candidate to join the election at or after `start_revision`, and returns
    /// its key. Returns `None` if that revision has been compacted.
    async fn first_created(&self, start_revision: Revision) -> Result<Option<KeyValue>, Error> {
        let request = WatchRequest { start_revision, no_delete: true, ..self.keys.clone().into() };
        match Watch::new(self.store.watch(request)?).next().await {
            Some(Ok(event)) => Ok(Some(event.kv)),
            Some(Err(Error::Request(KvError::Compacted))) | None => Ok(None),
            Some(Err(error)) => Err(error),
        }
    }
}
