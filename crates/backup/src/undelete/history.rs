//! Reads the past changes of some keys from a cluster, with watches.
//!
//! The client's own watch yields whole revisions. These watches ask for fragments instead, because
//! one revision may have deleted millions of keys.

use std::time::Duration;
use std::vec;

use balsa_client::kv::{KeyRange, Revision};
use balsa_proto::etcdserverpb::watch_request::RequestUnion;
use balsa_proto::etcdserverpb::{
    WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use balsa_proto::mvccpb::Event;
use futures_util::{StreamExt, stream};
use tokio::time::{sleep, timeout};
use tonic::Streaming;

use crate::cluster::{Connection, SCAN_TIMEOUT, call};
use crate::error::Error;

/// How often a watch asks whether it has caught up. etcd ignores the question until it has.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(50);

/// Why a history has ended early.
pub(super) enum Interruption {
    /// The history has been compacted up to this revision.
    Compacted(Revision),
    Failed(Error),
}

impl From<Error> for Interruption {
    fn from(error: Error) -> Interruption {
        Interruption::Failed(error)
    }
}

/// The events of one range, with the previous version of each key.
pub(super) struct RangeHistory {
    responses: Streaming<WatchResponse>,
    events: vec::IntoIter<Event>,
    last: Revision,
    has_ended: bool,
}

impl RangeHistory {
    /// Starts to read the revisions from `first` to `last`.
    ///
    /// Each history needs a dedicated connection. On a shared one, a history that is not being read
    /// could exhaust the flow-control window, and stall the others.
    pub(super) async fn open(
        connection: Connection,
        range: KeyRange,
        first: Revision,
        last: Revision,
    ) -> Result<RangeHistory, Error> {
        let create = RequestUnion::CreateRequest(WatchCreateRequest {
            key: range.key,
            range_end: range.range_end,
            start_revision: first.0,
            prev_kv: true,
            fragment: true,
            ..WatchCreateRequest::default()
        });
        let progress = stream::repeat(()).then(|()| async {
            sleep(PROGRESS_INTERVAL).await;
            RequestUnion::ProgressRequest(WatchProgressRequest {})
        });
        let requests = stream::iter([create]).chain(progress);
        let requests = requests.map(|request| WatchRequest { request_union: Some(request) });

        let responses = call(connection.0.watch().watch(requests)).await?;
        let events = vec::IntoIter::default();
        Ok(RangeHistory { responses, events, last, has_ended: first > last })
    }

    /// The revision of the next event; `None` at the end.
    async fn peek(&mut self) -> Result<Option<Revision>, Interruption> {
        loop {
            if let Some(event) = self.events.as_slice().first() {
                let revision = Revision(event.kv.as_ref().map_or(0, |kv| kv.mod_revision));
                return Ok((revision <= self.last).then_some(revision));
            }
            if self.has_ended {
                return Ok(None);
            }

            let silent = || Error::Unavailable("the member has stopped sending its history".into());
            let response = timeout(SCAN_TIMEOUT, self.responses.message()).await;
            let response = response.map_err(|_| silent())?.map_err(Error::from)?;
            let response = response.ok_or_else(silent)?;
            if response.compact_revision > 0 {
                return Err(Interruption::Compacted(Revision(response.compact_revision)));
            }
            if response.canceled {
                return Err(Error::Rejected(response.cancel_reason).into());
            }

            let is_progress = !response.created && response.events.is_empty();
            let reached = response.header.unwrap_or_default().revision;
            self.has_ended = is_progress && self.last <= reached;
            self.events = response.events.into_iter();
        }
    }
}

/// The event with the lowest revision in any of the histories; `None` at the end of all.
pub(super) async fn next(histories: &mut [RangeHistory]) -> Result<Option<Event>, Interruption> {
    let mut lowest: Option<(Revision, &mut RangeHistory)> = None;
    for history in histories {
        if let Some(revision) = history.peek().await?
            && lowest.as_ref().is_none_or(|(lowest, _)| revision < *lowest)
        {
            lowest = Some((revision, history));
        }
    }
    Ok(lowest.and_then(|(_, history)| history.events.next()))
}
