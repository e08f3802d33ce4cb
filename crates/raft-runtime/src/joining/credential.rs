//! The credential without which a cluster may refuse a new member (docs/adr/0020-users.md).
//!
//! The application decides whether one is needed, and what it is. The secret itself is never sent:
//!
//! ```text
//!   the new node                               the leader
//!     join request ───────────────────────────▶ MemberRecords::clearance: denied
//!     JoinCredential::prove ◀────────────────── MemberRecords::challenge
//!     join request, with the proof ───────────▶ MemberRecords::clearance: granted
//! ```
//!
//! A node needs no credential if the peer port has verified its certificate, or if the cluster
//! [expects it](crate::joining::is_stranger).

use std::sync::Arc;
use std::time::Duration;

use balsa_raft_core::NodeId;
use balsa_raft_net::{
    JoinRequest, JoinResponse, JoinStatus, PeerAddress, PeerClient, PeerError, Target,
};
use bytes::Bytes;

use crate::environment::Executor;
use crate::settings::Settings;

/// A secret with which a node proves that it may become a member.
pub trait JoinCredential: Send + Sync {
    /// Answers a [challenge](crate::MemberRecords::challenge). The proof must be valid only for the
    /// new member with this id, since others can read it. This may block.
    fn prove(&self, challenge: &[u8], member: NodeId) -> Bytes;
}

/// Whether a node may become a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Clearance {
    /// The node's proof is valid, or the cluster needs none.
    Granted,
    /// It is not known yet whether the cluster needs a proof, so the node must ask again.
    Undecided,
    /// The node's proof is missing or wrong.
    Denied,
}

/// Sends join requests, and answers the challenges to them.
#[derive(Clone)]
pub(crate) struct Applicant {
    pub peers: PeerClient,
    credential: Option<Arc<dyn JoinCredential>>,
}

impl Applicant {
    pub(crate) fn new(settings: &Settings) -> Applicant {
        Applicant { peers: settings.peer_client(), credential: settings.credential.clone() }
    }

    /// Sends a join request to the node at `address`. Each of at most two calls has this `timeout`.
    pub(crate) async fn join(
        &self,
        runtime: &Executor,
        address: &PeerAddress,
        request: JoinRequest,
        timeout: Duration,
    ) -> Result<JoinResponse, PeerError> {
        let response = self.peers.join(Target::Address(address), request.clone(), timeout).await?;
        if response.status != JoinStatus::NoCredential || self.credential.is_none() {
            return Ok(response);
        }

        let applicant = self.clone();
        let prove = move || applicant.prove(&response.challenge, request.member);
        let proof = Some(runtime.spawn_blocking(prove).await.unwrap_or_default());
        self.peers.join(Target::Address(address), JoinRequest { proof, ..request }, timeout).await
    }

    /// The proof for a new member with this id; empty without a credential. This blocks.
    pub(crate) fn prove(&self, challenge: &[u8], member: NodeId) -> Bytes {
        let credential = self.credential.as_ref();
        credential.map(|credential| credential.prove(challenge, member)).unwrap_or_default()
    }
}
