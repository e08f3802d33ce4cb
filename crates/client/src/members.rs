//! The members of the cluster.

use std::fmt::Display;

use balsa_kv_types::{Consistency, Error};
use balsa_raft_core::{MemberStatus, NodeId};

use crate::Client;
use crate::store::Store;
use crate::telemetry::observed;

/// Lists and changes the members, and moves the leader. [`Client::cluster`] returns it.
///
/// A remote client does not list the read replicas, because etcd's API cannot describe them.
///
/// # Errors
///
/// A rejected change fails with [`Error::Members`] and the reason. If the
/// [outcome is unknown](Error::is_outcome_unknown), the change may still take effect.
#[derive(Clone, Copy, Debug)]
pub struct Cluster<'a>(&'a dyn Store);

impl Client {
    /// The calls for members and the leader.
    pub fn cluster(&self) -> Cluster<'_> {
        Cluster(&*self.store)
    }
}

impl Cluster<'_> {
    /// The members of the cluster.
    pub async fn members(self, consistency: Consistency) -> Result<Vec<MemberStatus>, Error> {
        observed!(self.0, "cluster", self.0.members(consistency))
    }

    /// Adds a voter with these peer URLs, such as `http://10.0.0.4:2380`. Start the new member
    /// after this. Returns the new member and all members.
    pub async fn member_add(
        self,
        peer_urls: impl IntoIterator<Item = impl Display>,
    ) -> Result<(MemberStatus, Vec<MemberStatus>), Error> {
        observed!(self.0, "cluster", self.0.member_add(to_strings(peer_urls), false))
    }

    /// Like [`Cluster::member_add`], but adds a learner, which has no vote until it is
    /// [promoted](Cluster::member_promote).
    pub async fn member_add_as_learner(
        self,
        peer_urls: impl IntoIterator<Item = impl Display>,
    ) -> Result<(MemberStatus, Vec<MemberStatus>), Error> {
        observed!(self.0, "cluster", self.0.member_add(to_strings(peer_urls), true))
    }

    /// Removes a member permanently; it then stops by itself. Returns the remaining members.
    pub async fn member_remove(self, id: NodeId) -> Result<Vec<MemberStatus>, Error> {
        observed!(self.0, "cluster", self.0.member_remove(id))
    }

    /// Promotes a learner to a voter. The learner must have caught up with the leader. Returns all
    /// members.
    pub async fn member_promote(self, id: NodeId) -> Result<Vec<MemberStatus>, Error> {
        observed!(self.0, "cluster", self.0.member_promote(id))
    }

    /// Changes the peer URLs of a member. Returns all members.
    pub async fn member_update(
        self,
        id: NodeId,
        peer_urls: impl IntoIterator<Item = impl Display>,
    ) -> Result<Vec<MemberStatus>, Error> {
        observed!(self.0, "cluster", self.0.member_update(id, to_strings(peer_urls)))
    }

    /// Makes another voter the leader.
    ///
    /// # Errors
    ///
    /// [`Error::BadTransferee`] if `to` is not a voter, or [`Error::TransferTimedOut`] if it did not
    /// take over in time. [`Error::NotLeader`] if the leader is not among the endpoints of a remote
    /// client.
    pub async fn transfer_leadership(self, to: NodeId) -> Result<(), Error> {
        observed!(self.0, "cluster", self.0.transfer_leadership(to))
    }
}

fn to_strings(urls: impl IntoIterator<Item = impl Display>) -> Vec<String> {
    urls.into_iter().map(|url| url.to_string()).collect()
}
