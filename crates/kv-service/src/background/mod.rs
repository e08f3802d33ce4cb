//! Background jobs: publishing the member's name, automatic compaction, corruption checks and the
//! `NOSPACE` alarm. Each job writes through the node's own [`Backend`].

pub(crate) mod corruption;

use std::time::Duration;

use balsa_client::store::Store as _;
use balsa_kv_statemachine::background::{AutoCompaction, Compactor};
use balsa_kv_statemachine::{CompactRequest, KvError, KvReader, MemberAttributes, Operation};
use balsa_raft_core::{RoleName, Time};
use tokio::time::Instant;

use crate::backend::Backend;
use crate::error::Error;

/// The backoff between attempts to publish this member's name and URLs.
const PUBLISH_BACKOFF: Duration = Duration::from_millis(200);

/// Writes this member's name and client URLs to the store, with retries until it succeeds.
pub(crate) async fn publish(backend: Backend, attributes: MemberAttributes) {
    let member = backend.header().member;
    loop {
        let attributes = attributes.clone();
        let operation = Operation::SetMemberAttributes { member, attributes };
        match backend.write(operation).await {
            Ok(_) => break,
            Err(Error::Stopped) => return,
            Err(error) => {
                tracing::debug!(%error, "name and client URLs are not published yet");
                tokio::time::sleep(PUBLISH_BACKOFF).await;
            }
        }
    }

    tracing::info!(name = attributes.name, "name and client URLs are published");
}

/// Runs the [`Compactor`] on a timer until the node has ended. Only the leader compacts.
pub(crate) async fn compact_automatically(
    backend: Backend,
    reader: KvReader,
    setting: AutoCompaction,
) {
    let replica = backend.cluster().replica();
    let start = Instant::now();
    let mut compactor = Compactor::new(setting);

    while !replica.has_ended() {
        let now = Time(0).after(start.elapsed());

        let is_leader = replica.leadership().borrow().role == RoleName::Leader;
        let request = compactor.run(now, &reader.view(), is_leader);
        if let Some(CompactRequest { revision }) = request {
            match backend.compact(revision, false).await {
                // A client may have compacted more in the meantime.
                Ok(_) | Err(Error::Request(KvError::Compacted)) => {
                    tracing::info!(revision = revision.0, "history compacted automatically");
                }
                Err(error) => {
                    tracing::warn!(revision = revision.0, %error, "automatic compaction failed, will retry");
                }
            }
        }

        tokio::time::sleep(compactor.run_interval()).await;
    }
}
