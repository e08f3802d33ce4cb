//! Reads large range responses (*lists*) in parts, at the pace of the client.
//!
//! While a list waits for its client to request the next part, it occupies no thread. It holds no
//! memory either, unless memory is plentiful enough to [read ahead](ListReader::can_read_ahead).
//!
//! A list does hold a view of the state, so that a compaction cannot make it fail. Because a view
//! pins old data on disk, it is released if the client stalls. If the client then resumes, the list
//! continues on the latest view, at its original revision.

use std::fmt;
use std::time::Duration;

use balsa_kv_statemachine::auth::{Access, RequiredPermission};
use balsa_kv_statemachine::{
    KeyValue, KvView, ListCursor, RangeRequest, RangeResponse, check_range,
};
use balsa_memory_budget::Meter;
use balsa_raft_runtime::environment::Executor;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::{Backend, Consistency, MeteredResponse};
use crate::error::Error;

/// The size of a part, in bytes. Each part costs a seek and two thread switches.
const PART_BYTES: u64 = 1 << 20;

/// A list reads one part ahead only while its client has enough free memory for this many parts.
const READ_AHEAD_ROOM_PARTS: u64 = 8;

/// A list releases its view if its client reads no part for this long.
const VIEW_TIMEOUT: Duration = Duration::from_secs(60);

impl Backend {
    /// Like [`Backend::serve_range`], but returns only the first part of a large
    /// [list](RangeRequest::is_list), together with a reader for the remaining keys.
    ///
    /// # Errors
    ///
    /// Those of [`Backend::serve_range`]. A list never fails with [`Error::ReadTooLarge`] just
    /// because it has many keys.
    pub async fn serve_list(
        &self,
        request: RangeRequest,
        consistency: Consistency,
    ) -> Result<(MeteredResponse<RangeResponse>, Option<ListReader>), Error> {
        check_range(&request)?;
        let view = self.view(consistency).await?;
        self.authorize_on(&view, &[RequiredPermission::Keys(Access::Read, request.range.clone())])?;

        let read = move |view: &KvView, meter: &mut Meter| {
            Ok(view.begin_list(&request, PART_BYTES, meter)?)
        };
        let metered = self.scan_view(Some(&view), 0, read).await?;
        Ok(self.with_rest(metered, view))
    }
}

impl Backend {
    fn with_rest<T>(
        &self,
        metered: MeteredResponse<(T, Option<ListCursor>)>,
        view: KvView,
    ) -> (MeteredResponse<T>, Option<ListReader>) {
        let MeteredResponse { response: (response, cursor), memory, took } = metered;
        let rest = cursor.map(|cursor| ListReader {
            backend: self.clone(),
            cursor,
            view: TtlCell::new(view, VIEW_TIMEOUT, &self.inner.runtime),
        });
        (MeteredResponse { response, memory, took }, rest)
    }
}

/// The keys of a list that have not been read yet; see [`Backend::serve_list`].
pub struct ListReader {
    backend: Backend,
    cursor: ListCursor,
    view: TtlCell<KvView>,
}

impl fmt::Debug for ListReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ListReader")
            .field("encoded_bytes", &self.encoded_bytes())
            .finish_non_exhaustive()
    }
}

impl ListReader {
    /// See [`ListCursor::encoded_bytes`].
    pub fn encoded_bytes(&self) -> u64 {
        self.cursor.encoded_bytes()
    }

    /// Whether memory is so plentiful that the next part may be read while the previous one is
    /// still being sent.
    pub fn can_read_ahead(&self) -> bool {
        let bytes = READ_AHEAD_ROOM_PARTS * PART_BYTES * self.backend.copies;
        self.backend.accounts.responses.try_acquire(bytes).is_some()
    }

    /// Reads the next part. Also returns a reader for the remaining keys, if there are any.
    ///
    /// This waits for memory, so drop the permit of the previous part first.
    ///
    /// # Errors
    ///
    /// [`KvError::Compacted`](balsa_kv_statemachine::KvError::Compacted) if the previous part was
    /// read over a minute ago and the list's revision is compacted. Also [`Error::Storage`] and
    /// [`Error::Stopped`].
    pub async fn read_part(
        self,
    ) -> Result<(MeteredResponse<Vec<KeyValue>>, Option<ListReader>), Error> {
        let ListReader { backend, cursor, view } = self;
        let view = view.take().await.unwrap_or_else(|| backend.inner.reader.view());

        let read = move |view: &KvView, meter: &mut Meter| {
            Ok(view.continue_list(&cursor, PART_BYTES, meter)?)
        };
        let metered = backend.scan_view(Some(&view), PART_BYTES, read).await?;
        Ok(backend.with_rest(metered, view))
    }
}

/// A value that is dropped unless it is taken within a time limit. A separate task holds the value
/// and runs the timer, because the owner's future is not polled while its client is stalled.
struct TtlCell<T> {
    wanted: oneshot::Sender<()>,
    holder: JoinHandle<Option<T>>,
}

impl<T: Send + 'static> TtlCell<T> {
    fn new(value: T, lifetime: Duration, runtime: &Executor) -> TtlCell<T> {
        let (wanted, is_wanted) = oneshot::channel();
        let holder = runtime.spawn(async move {
            timeout(lifetime, is_wanted).await.ok()?.ok()?;
            Some(value)
        });
        TtlCell { wanted, holder }
    }

    async fn take(self) -> Option<T> {
        self.wanted.send(()).ok()?;
        self.holder.await.ok()?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_value_is_kept_only_for_its_lifetime_and_its_owner() {
        let runtime = Executor::from(tokio::runtime::Handle::current());
        let hour = Duration::from_secs(3600);
        assert_eq!(TtlCell::new(7, hour, &runtime).take().await, Some(7));

        let (value, dropped) = oneshot::channel::<()>();
        let expiring = TtlCell::new(value, Duration::from_millis(1), &runtime);
        dropped.await.expect_err("the value expires");
        assert!(expiring.take().await.is_none());

        let (value, dropped) = oneshot::channel::<()>();
        drop(TtlCell::new(value, hour, &runtime));
        dropped.await.expect_err("the value is dropped with its owner");
    }
}
