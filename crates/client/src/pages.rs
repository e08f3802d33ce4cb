//! Reads a range of any size in pages, all at one revision.

use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use balsa_kv_types::{
    Consistency, Error, KeyRange, KeyValue, KvError, RangeRequest, RangeResponse, Revision,
    SortOrder, SortTarget, WatchRequest,
};
use bytes::Bytes;
use futures_util::Stream;
use futures_util::future::BoxFuture;
use tokio::sync::Mutex;

use crate::Client;
use crate::watch::Watch;

/// The number of keys in the first page, unless the request has a limit.
const FIRST_PAGE_KEYS: i64 = 128;

/// Later pages aim at this size, in bytes. They are large, because etcd counts all remaining keys
/// for each page.
const PAGE_BYTES: u64 = 8 << 20;

/// A page has at most this many times as many keys as the one before it, in case its values are
/// larger.
const MAX_GROWTH: i64 = 4;

/// The pages of a range, as a [`Stream`]. [`Client::pages`] returns it.
pub struct Pages {
    client: Client,
    /// The request for the next page; `None` after the last page, or after an error.
    request: Option<RangeRequest>,
    /// The caller's limit on the keys of a page.
    max_keys: i64,
    /// The mutex only makes the future `Sync`.
    reading: Option<Mutex<BoxFuture<'static, Result<RangeResponse, Error>>>>,
}

impl fmt::Debug for Pages {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pages").field("request", &self.request).finish_non_exhaustive()
    }
}

/// Large ranges.
impl Client {
    /// Reads all keys with a prefix, in order, linearizably and at one revision.
    ///
    /// # Errors
    ///
    /// Those of [`Pages::next`].
    pub async fn get_prefix(&self, prefix: impl Into<Bytes>) -> Result<Vec<KeyValue>, Error> {
        Ok(self.pages(KeyRange::prefix(prefix)).read_all().await?.kvs)
    }

    /// Reads a range in pages, in the order of the keys. All pages show the same revision: that of
    /// the request, or else the latest one at the time of the first page.
    ///
    /// The request's `limit` is the most keys in one page. Without a limit, the client aims at 8 MiB,
    /// judging by the page before. Set a limit if large values may follow many small ones.
    ///
    /// ```no_run
    /// # async fn run(client: balsa_client::Client) -> Result<(), balsa_client::Error> {
    /// let mut pages = client.pages(balsa_client::kv::KeyRange::prefix("jobs/"));
    /// while let Some(page) = pages.next().await {
    ///     println!("{} more keys", page?.kvs.len());
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn pages(&self, request: impl Into<RangeRequest>) -> Pages {
        let request = request.into();
        let (limit, max_keys) = match request.limit {
            ..=0 => (FIRST_PAGE_KEYS, i64::MAX),
            limit => (limit, limit),
        };
        let request = Some(RangeRequest { limit, ..request });
        Pages { client: self.clone(), request, max_keys, reading: None }
    }

    /// Reads all keys of a range, and watches them from the next revision on. The watch then yields
    /// exactly the changes that the list lacks.
    ///
    /// If the request has a start revision, the list shows the revision before it.
    ///
    /// # Errors
    ///
    /// Those of [`Pages::next`] and of [`Client::watch`].
    pub async fn list_and_watch(
        &self,
        request: impl Into<WatchRequest>,
    ) -> Result<(RangeResponse, Watch), Error> {
        let request = request.into();
        let mut list = RangeRequest::new(request.range.clone());
        if request.start_revision < 0 {
            // This is what a watch returns.
            return Err(KvError::Compacted.into());
        }
        if request.start_revision > 0 {
            // The store is empty at revision 1, and revision 0 would mean the latest.
            list.revision = Revision(1).max(request.start_revision - 1);
        }

        let list = self.pages(list).read_all().await?;
        let watch = self.watch(WatchRequest { start_revision: list.revision + 1, ..request })?;
        Ok((list, watch))
    }
}

impl Pages {
    /// The next page; `None` after the last page, or after an error. An empty range has one page
    /// without keys. The `revision` of each page is the one that it shows. This method is cancel
    /// safe.
    ///
    /// # Errors
    ///
    /// Those of [`Client::range`]: in particular [`KvError::Compacted`], if the revision is
    /// compacted between two pages. [`KvError::InvalidSortOption`] if the request asks for any order
    /// other than ascending keys.
    pub async fn next(&mut self) -> Option<Result<RangeResponse, Error>> {
        poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }

    async fn read_all(mut self) -> Result<RangeResponse, Error> {
        let mut all = RangeResponse::default();
        while let Some(page) = self.next().await {
            let mut page = page?;
            all.revision = page.revision;
            all.count += page.kvs.len() as i64;
            all.kvs.append(&mut page.kvs);
        }
        Ok(all)
    }

    /// The request for the page after `page`, which `request` has read.
    fn after(&self, request: RangeRequest, page: &RangeResponse) -> Option<RangeRequest> {
        let last = page.kvs.last().filter(|_| page.more)?;
        let key = [&last.key[..], b"\0"].concat().into();

        let bytes: u64 = page.kvs.iter().map(KeyValue::memory_bytes).sum();
        let keys = page.kvs.len() as i64;
        let fitting = (PAGE_BYTES * keys.unsigned_abs() / bytes).cast_signed();
        let limit = fitting.clamp(1, self.max_keys.min(MAX_GROWTH * keys));

        let range = KeyRange { key, ..request.range };
        Some(RangeRequest { range, limit, revision: page.revision, ..request })
    }
}

impl Stream for Pages {
    type Item = Result<RangeResponse, Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = &mut *self;
        let Some(request) = &this.request else { return Poll::Ready(None) };
        let reading = this.reading.get_or_insert_with(|| {
            Mutex::new(Box::pin(read_page(this.client.clone(), request.clone())))
        });

        let page = ready!(reading.get_mut().as_mut().poll(context));
        this.reading = None;
        if let (Some(request), Ok(page)) = (this.request.take(), &page) {
            this.request = this.after(request, page);
        }
        Poll::Ready(Some(page))
    }
}

/// Reads one page, with fewer keys than the limit if the member has too little memory for more.
async fn read_page(client: Client, mut request: RangeRequest) -> Result<RangeResponse, Error> {
    if request.sort_target != SortTarget::Key || request.sort_order == SortOrder::Descend {
        return Err(KvError::InvalidSortOption.into());
    }
    // etcd would read the whole range to sort it, although it is in order already.
    request.sort_order = SortOrder::None;

    loop {
        match client.range(request.clone(), Consistency::Linearizable).await {
            Err(Error::ReadTooLarge { .. }) if request.limit > 1 => request.limit /= 2,
            Ok(page) if request.revision > 0 => {
                return Ok(RangeResponse { revision: request.revision, ..page });
            }
            outcome => return outcome,
        }
    }
}
