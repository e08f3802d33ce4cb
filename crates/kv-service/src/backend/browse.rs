//! Browsing the keys that a client may read: the key tree, search, and the history of a key.

use balsa_kv_statemachine::auth::{Access, RequiredPermission};
use balsa_kv_statemachine::browse::{Cursor, KeyHistory, Level, Query, Scope, SearchStep};
use balsa_kv_statemachine::{KeyRange, KvError, KvView, ReadError};
use balsa_memory_budget::Meter;
use bytes::Bytes;

use super::{Backend, Consistency, MeteredResponse};
use crate::error::Error;

/// A page of results, together with the range of revisions that the store had at that time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BrowsePage<T> {
    /// The results.
    pub page: T,
    /// The latest revision.
    pub revision: i64,
    /// The oldest revision that is not compacted.
    pub oldest_revision: i64,
}

/// Browsing; see [`balsa_kv_statemachine::browse`].
///
/// # Errors
///
/// Permission is denied if the client may read none of the requested keys. The other errors are
/// those of [`Client::range`](balsa_client::Client::range).
impl Backend {
    /// Lists a page of one level of the key tree.
    pub async fn serve_level(
        &self,
        prefix: Bytes,
        cursor: Cursor,
        consistency: Consistency,
    ) -> Result<MeteredResponse<BrowsePage<Level>>, Error> {
        let (scope, needs) = self.scope(prefix, consistency).await?;
        self.browse(needs, move |view, meter| view.list(&scope, &cursor, meter)).await
    }

    /// Performs one step of a search among the keys with a prefix.
    pub async fn serve_search(
        &self,
        prefix: Bytes,
        query: Query,
        cursor: Cursor,
        consistency: Consistency,
    ) -> Result<MeteredResponse<BrowsePage<SearchStep>>, Error> {
        let (scope, needs) = self.scope(prefix, consistency).await?;
        self.browse(needs, move |view, meter| view.search(&scope, &query, &cursor, meter)).await
    }

    /// Lists up to `limit` versions of a key, from `revision` backwards; 0 means the latest.
    pub async fn serve_history(
        &self,
        key: Bytes,
        revision: i64,
        limit: usize,
        consistency: Consistency,
    ) -> Result<MeteredResponse<BrowsePage<KeyHistory>>, Error> {
        if key.is_empty() {
            return Err(KvError::EmptyKey.into());
        }
        self.view(consistency).await?;
        let needs = vec![RequiredPermission::Keys(Access::Read, KeyRange::single(key.clone()))];
        self.browse(needs, move |view, meter| view.history(&key, revision, limit, meter)).await
    }

    /// Returns the ranges under a prefix that this client may read, and the permissions that
    /// reading them requires. The permissions are checked again on the view that serves the read.
    async fn scope(
        &self,
        prefix: Bytes,
        consistency: Consistency,
    ) -> Result<(Scope, Vec<RequiredPermission>), Error> {
        let scope = self.view(consistency).await?.scope(&self.identity.caller, prefix.clone());
        let ranges = match scope.ranges() {
            [] => vec![KeyRange::prefix(prefix)],
            ranges => ranges.to_vec(),
        };
        Ok((
            scope,
            ranges.into_iter().map(|range| RequiredPermission::Keys(Access::Read, range)).collect(),
        ))
    }

    async fn browse<T: Send + 'static>(
        &self,
        needs: Vec<RequiredPermission>,
        read: impl Fn(&KvView, &mut Meter) -> Result<T, ReadError> + Send + 'static,
    ) -> Result<MeteredResponse<BrowsePage<T>>, Error> {
        let read = move |view: &KvView, meter: &mut Meter| {
            let revision = view.revision();
            let oldest_revision = view.oldest_revision();
            Ok(BrowsePage { page: read(view, meter)?, revision, oldest_revision })
        };
        self.read_authorized(needs, read).await
    }
}
