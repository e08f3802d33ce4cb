//! The members of the cluster: listing and changing them, and moving the leader.
//!
//! [`ReplicaHandle::change`](balsa_raft_runtime::ReplicaHandle::change) does the work. This module
//! adds authorization, etcd's errors, and the names and client URLs that members publish in the
//! store.

use std::collections::BTreeMap;
use std::fmt::Display;

use balsa_kv_statemachine::auth::{Caller, ROOT, RequiredPermission};
use balsa_kv_statemachine::{KvReader, KvView, Reply, storage_error};
use balsa_raft_core::{Membership, NodeId, Rejection, RoleName};
use balsa_raft_driver::request::{IndeterminateReason, RejectReason, RequestError};
use balsa_raft_net::{
    ChangeFailure, ChangeRejection, CommittedChange, MemberChange, MemberStatus, PeerCounts,
};
use balsa_raft_runtime::membership::{self, InitialMember};
use balsa_raft_runtime::{CallError, Clearance, MemberRecords, ReplicaHandle};
use balsa_raft_storage::StorageError;
use bytes::Bytes;

use super::root::is_new_cluster;
use super::root_password::{challenge, is_proof};
use super::{Cluster, Consistency};
use crate::error::Error;

impl<'a> Cluster<'a> {
    /// The members of the cluster.
    ///
    /// # Errors
    ///
    /// If the read is linearizable: [`Error::TimedOut`] without a quorum, or [`Error::Stopped`].
    pub async fn members(self, consistency: Consistency) -> Result<Vec<MemberStatus>, Error> {
        self.backend.view(consistency).await?;
        self.known_members()
    }

    /// The members that this node knows of, without asking the leader.
    ///
    /// # Errors
    ///
    /// If the disk cannot be read.
    pub fn known_members(self) -> Result<Vec<MemberStatus>, Error> {
        let inner = &self.backend.inner;
        members(&inner.reader.view(), &inner.replica.status().membership).map_err(storage_error)
    }

    /// Adds a voter with these peer URLs, such as `http://10.0.0.4:2380`. Start the new member
    /// after this. Returns the new member and all members.
    ///
    /// # Errors
    ///
    /// [`Error::Members`] with the reason if the change is rejected, or [`Error::TimedOut`] without
    /// a leader. After [`Error::ChangeUnknown`], the change may still take effect.
    pub async fn member_add(
        self,
        peer_urls: impl IntoIterator<Item = impl Display>,
    ) -> Result<(MemberStatus, Vec<MemberStatus>), Error> {
        self.add(MemberChange::Add { peer_urls: to_strings(peer_urls), is_learner: false }).await
    }

    /// Like [`Cluster::member_add`], but adds a learner, which has no vote until it is
    /// [promoted](Cluster::member_promote). A learner does not count towards the quorum, so writes
    /// never wait for it while it catches up.
    ///
    /// # Errors
    ///
    /// Those of [`Cluster::member_add`].
    pub async fn member_add_as_learner(
        self,
        peer_urls: impl IntoIterator<Item = impl Display>,
    ) -> Result<(MemberStatus, Vec<MemberStatus>), Error> {
        self.add(MemberChange::Add { peer_urls: to_strings(peer_urls), is_learner: true }).await
    }

    async fn add(self, change: MemberChange) -> Result<(MemberStatus, Vec<MemberStatus>), Error> {
        let CommittedChange { member, members } = self.change(change).await?;
        let added = members.iter().find(|other| other.id == member).cloned();
        Ok((added.ok_or(Error::Members(ChangeRejection::MemberNotFound))?, members))
    }

    /// Removes a member permanently; it then stops by itself. Returns the remaining members.
    ///
    /// # Errors
    ///
    /// As [`Cluster::member_add`].
    pub async fn member_remove(self, id: NodeId) -> Result<Vec<MemberStatus>, Error> {
        Ok(self.change(MemberChange::Remove(id)).await?.members)
    }

    /// Promotes a learner to a voter. The learner must have caught up with the leader. Returns all
    /// members.
    ///
    /// # Errors
    ///
    /// As [`Cluster::member_add`].
    pub async fn member_promote(self, id: NodeId) -> Result<Vec<MemberStatus>, Error> {
        Ok(self.change(MemberChange::Promote(id)).await?.members)
    }

    /// Changes the peer URLs of a member. Returns all members.
    ///
    /// # Errors
    ///
    /// As [`Cluster::member_add`].
    pub async fn member_update(
        self,
        id: NodeId,
        peer_urls: impl IntoIterator<Item = impl Display>,
    ) -> Result<Vec<MemberStatus>, Error> {
        let peer_urls = to_strings(peer_urls);
        Ok(self.change(MemberChange::Update { id, peer_urls }).await?.members)
    }

    /// Transfers leadership to another voter. Only the leader accepts this.
    ///
    /// # Errors
    ///
    /// [`Error::NotLeader`] on any other member, [`Error::BadTransferee`] if `to` is not a voter,
    /// or [`Error::TransferTimedOut`] if it did not take over in time.
    pub async fn move_leader(self, to: NodeId) -> Result<(), Error> {
        self.backend.authorize_root(&format!("make {to:x} the leader")).await?;

        let status = self.backend.inner.replica.status();
        if status.role != RoleName::Leader {
            return Err(Error::NotLeader);
        }
        if !status.membership.voters.contains(&to) {
            return Err(Error::BadTransferee);
        }
        if to == self.backend.inner.replica.member {
            return Ok(());
        }

        let limit = self.backend.inner.limits.timeout;
        match self.backend.inner.replica.workers.transfer_leadership(Some(to), limit).await {
            Ok(_) => Ok(()),
            Err(CallError::TooMany(_)) => Err(Error::TooManyRequests),
            Err(CallError::Request(error)) => Err(match error {
                RequestError::Rejected(RejectReason::Core(Rejection::BadTransferTarget)) => {
                    Error::BadTransferee
                }
                RequestError::Rejected(
                    RejectReason::Core(Rejection::NotLeader) | RejectReason::NoLeader,
                ) => Error::NotLeader,
                RequestError::Rejected(RejectReason::Core(Rejection::LeadershipLost)) => {
                    Error::LeaderChanged
                }
                RequestError::Rejected(RejectReason::Stopping)
                | RequestError::Unknown(IndeterminateReason::Stopping) => Error::Stopped,
                RequestError::Rejected(_) | RequestError::Unknown(_) => Error::TransferTimedOut,
            }),
        }
    }

    /// Like [`Cluster::move_leader`], but any member accepts it and forwards it to the leader.
    ///
    /// # Errors
    ///
    /// Those of [`Cluster::move_leader`].
    pub async fn transfer_leadership(self, to: NodeId) -> Result<(), Error> {
        // Catch up before authorizing, because the leader does not check the caller's permissions
        // again.
        self.backend.read_barrier().await?;

        let status = self.backend.inner.replica.status();
        let leader = status.leader.filter(|leader| *leader != self.backend.inner.replica.member);
        let Some(leader) = leader else {
            return self.move_leader(to).await;
        };

        self.backend
            .authorize(&[RequiredPermission::Root], &format!("make {to:x} the leader"))
            .await?;
        if !status.membership.voters.contains(&to) {
            return Err(Error::BadTransferee);
        }

        let peers = self.backend.inner.peers();
        let forwarded = peers.forward_transfer(leader, to, self.backend.inner.limits.timeout);
        forwarded.await.map_err(|error| {
            tracing::warn!(%error, "the leader did not transfer its leadership");
            Error::TransferTimedOut
        })
    }

    /// The traffic with each peer.
    pub fn peer_counts(self) -> BTreeMap<NodeId, PeerCounts> {
        self.backend.inner.replica.peers.transport().stats().peers
    }

    /// The Raft replica of this node.
    pub fn replica(self) -> &'a ReplicaHandle<Reply> {
        &self.backend.inner.replica
    }

    /// This node's state, without any check of permissions.
    // This exists for the simulator, and is not part of the API.
    #[doc(hidden)]
    pub fn state(self) -> &'a KvReader {
        &self.backend.inner.reader
    }

    async fn change(self, change: MemberChange) -> Result<CommittedChange, Error> {
        let detail = match &change {
            MemberChange::Add { peer_urls, .. } => format!("member at {}", peer_urls.join(",")),
            MemberChange::Update { id, peer_urls } => {
                format!("member {id:x} at {}", peer_urls.join(","))
            }
            MemberChange::Remove(id) | MemberChange::Promote(id) => format!("member {id:x}"),
        };
        // The leader does not check the caller's permissions again, so this node must first apply
        // all changes to users. Otherwise a node that has just started could wrongly see
        // authentication as disabled.
        if self.backend.identity.caller != Caller::Node {
            self.backend.read_barrier().await?;
        }

        self.backend.authorize(&[RequiredPermission::Root], &detail).await?;

        let changed = self.backend.inner.replica.change(change).await;
        changed.map_err(|failure| match failure {
            ChangeFailure::Rejected(rejection) => Error::Members(rejection),
            ChangeFailure::Unknown => Error::ChangeUnknown,
            ChangeFailure::NotMade if self.backend.inner.replica.has_ended() => Error::Stopped,
            ChangeFailure::NotMade => Error::TimedOut,
        })
    }
}

fn to_strings(urls: impl IntoIterator<Item = impl Display>) -> Vec<String> {
    urls.into_iter().map(|url| url.to_string()).collect()
}

/// Reads the names and client URLs that the members have published in the store.
pub(crate) struct PublishedMembers {
    pub reader: KvReader,
    /// Whether this node enables authentication if its cluster is new.
    pub has_root_password: bool,
}

impl MemberRecords for PublishedMembers {
    fn members(&self, membership: &Membership) -> Result<Vec<MemberStatus>, StorageError> {
        members(&self.reader.view(), membership)
    }

    fn names(&self) -> Result<BTreeMap<NodeId, String>, StorageError> {
        let published = self.reader.view().member_attributes()?;
        Ok(published.into_iter().map(|(id, member)| (id, member.name)).collect())
    }

    fn state_version(&self) -> Option<i64> {
        Some(self.reader.view().revision())
    }

    fn is_removed(&self, id: NodeId) -> bool {
        self.reader.view().membership().is_ok_and(|membership| membership.removed.contains(&id))
    }

    fn clearance(&self, member: NodeId, proof: &[u8]) -> Clearance {
        let view = self.reader.view();
        if view.auth().status().is_enabled {
            let is_proved = view.auth().user(ROOT).is_ok_and(|root| is_proof(root, member, proof));
            if is_proved { Clearance::Granted } else { Clearance::Denied }
        } else if self.has_root_password && is_new_cluster(&view) {
            Clearance::Undecided
        } else {
            Clearance::Granted
        }
    }

    fn challenge(&self) -> Bytes {
        self.reader.view().auth().user(ROOT).map(challenge).unwrap_or_default()
    }
}

/// Lists the members in `membership`, each with the name and client URLs that it has published.
fn members(view: &KvView, membership: &Membership) -> Result<Vec<MemberStatus>, StorageError> {
    let published = view.member_attributes()?;
    let status = |(id, initial_member): (NodeId, InitialMember)| {
        let attributes = published.iter().find(|(member, _)| *member == id);
        let (name, client_urls) = match attributes {
            Some((_, attributes)) => (attributes.name.clone(), attributes.client_urls.clone()),
            None => (initial_member.name, Vec::new()),
        };
        MemberStatus {
            id,
            name,
            peer_urls: initial_member.peer_urls,
            client_urls,
            is_learner: !membership.is_voter(id),
            is_read_replica: membership.is_read_replica(id),
        }
    };

    Ok(membership::members(membership).into_iter().map(status).collect())
}
