//! Rejects writes on all members while the disk of one is nearly full.
//!
//! Every member stores every write, so a member cannot protect its disk by rejecting only its own
//! callers. While it is short of space, it keeps telling the others. Their rejections end by
//! themselves when it falls silent, whether it has space again or has died.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use balsa_raft_core::NodeId;
use balsa_raft_net::async_trait::async_trait;
use balsa_raft_net::{ApplicationCall, ApplicationService, PeerError};
use bytes::Bytes;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::ReplicationError;
use crate::environment::Environment;
use crate::replica::ReplicaHandle;
use crate::space::{SpaceLevel, SpaceReport};
use crate::workers::lock;

/// The method that announces a shortage. Its request is empty.
const METHOD: &str = "ShortOfSpace";

/// The interval between announcements.
const INTERVAL: Duration = Duration::from_millis(250);
/// For how long an announcement holds.
const LIFETIME: Duration = Duration::from_secs(2);

/// The shortages that other members have announced.
pub struct Shortages {
    environment: Environment,
    /// The sender of the last announcement, and when it expires.
    last: Mutex<Option<(NodeId, Instant)>>,
}

impl Shortages {
    pub fn new(environment: Environment) -> Shortages {
        Shortages { environment, last: Mutex::new(None) }
    }

    /// Checks that all members have space for a write.
    pub fn check<R: Send + 'static>(
        &self,
        node: &ReplicaHandle<R>,
    ) -> Result<(), ReplicationError> {
        if node.space().level != SpaceLevel::Enough {
            return Err(ReplicationError::DiskFull { member: node.member });
        }

        let mut last = lock(&self.last);
        last.take_if(|(_, expiry)| *expiry <= self.environment.now());
        last.map_or(Ok(()), |(member, _)| Err(ReplicationError::DiskFull { member }))
    }
}

#[async_trait]
impl ApplicationService for Shortages {
    async fn call(&self, sender: NodeId, method: &str, _: Bytes) -> Result<Bytes, PeerError> {
        if method != METHOD {
            return Err(PeerError::UnknownMethod);
        }

        *lock(&self.last) = Some((sender, self.environment.now() + LIFETIME));
        Ok(Bytes::new())
    }
}

/// Announces this node's shortages to the other members, until the node has ended.
pub async fn announce_shortages<R: Send + 'static>(node: Arc<ReplicaHandle<R>>) {
    let call = ApplicationCall {
        lineage: node.lineage,
        sender: node.member,
        method: METHOD,
        request: Bytes::new(),
        timeout: LIFETIME,
    };
    let is_at_risk = |report: &SpaceReport| {
        report.level != SpaceLevel::Enough && !report.lacks_space_for_snapshot
    };

    let mut reports = node.space_reports();
    let mut calls = JoinSet::new();
    while reports.wait_for(is_at_risk).await.is_ok() && !node.has_ended() {
        let members = node.status().membership.members.into_keys();
        for member in members.filter(|member| *member != node.member) {
            let peers = node.peers.clone();
            let call = call.clone();
            node.runtime.spawn_in(&mut calls, async move { peers.call(member, call).await });
        }

        sleep(INTERVAL).await;
        // The next announcement makes up for one that has failed.
        while calls.try_join_next().is_some() {}
    }
}
