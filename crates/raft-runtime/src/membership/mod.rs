//! Cluster and member ids, and the per-member data in the Raft membership.
//!
//! Ids are computed as in etcd: every node of a new cluster computes the same ids from the same
//! settings.

pub(crate) mod rules;

use std::collections::BTreeMap;

use balsa_raft_core::{Member, Membership, NodeId, SnapshotMeta};
use balsa_raft_net::{MemberStatus, Peer, PeerAddress};
use bytes::Bytes;
use sha1::{Digest, Sha1};

pub use rules::ChangePolicy;

/// The name and the peer URLs of a member.
///
/// The members passed to [`initial_members`](crate::config::ClusterConfig::initial_members) bootstrap a
/// new cluster together. For a node that joins a running cluster, they are that cluster's current
/// members. This type also describes members that were added later.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InitialMember {
    /// The member's name, which is unique in the cluster.
    pub name: String,
    /// The URLs at which its peers reach it.
    pub peer_urls: Vec<String>,
}

impl InitialMember {
    /// Creates a member with the given addresses, such as `10.0.0.1:2380` or
    /// `https://10.0.0.1:2380`.
    pub fn new(
        name: impl Into<String>,
        addresses: impl IntoIterator<Item = impl ToString>,
    ) -> InitialMember {
        InitialMember {
            name: name.into(),
            peer_urls: addresses.into_iter().map(peer_url).collect(),
        }
    }
}

/// Converts an address to a URL, by adding `http://` if it has no scheme.
pub fn peer_url(address: impl ToString) -> String {
    let address = address.to_string();
    if address.contains("://") { address } else { format!("http://{address}") }
}

/// The id of an initial member: the first 8 bytes, big-endian, of the SHA-1 hash of its sorted peer
/// URLs and the cluster token.
pub fn member_id(peer_urls: &[String], token: &str) -> NodeId {
    let mut urls = peer_urls.to_vec();
    urls.sort();
    NodeId(short_hash(urls.iter().map(String::as_bytes).chain([token.as_bytes()])))
}

/// The id of a member that is added to a running cluster: the first 8 bytes of the SHA-1 hash of
/// its sorted peer URLs and the time, in seconds since 1970.
///
/// As in etcd, the time is hashed instead of the cluster token, so that the id differs from those
/// of earlier members at the same URLs.
fn added_member_id(peer_urls: &[String], unix_seconds: u64) -> NodeId {
    member_id(peer_urls, &unix_seconds.to_string())
}

/// The id of a cluster: the first 8 bytes of the SHA-1 hash of its member ids, in ascending order.
pub fn cluster_id(members: impl IntoIterator<Item = NodeId>) -> u64 {
    let mut ids: Vec<u64> = members.into_iter().map(|id| id.0).collect();
    ids.sort_unstable();
    let ids: Vec<[u8; 8]> = ids.into_iter().map(u64::to_be_bytes).collect();
    short_hash(ids.iter().map(<[u8; 8]>::as_slice))
}

/// The id of a cluster that is bootstrapped from restored data. `empty_id` is the id that the
/// cluster would have without data.
///
/// Raft assumes that all members start from the same state, and never checks that. Mixing a hash of
/// the state into the cluster id makes members with different states reject each other.
pub fn restored_cluster_id(empty_id: u64, state_hash: u128) -> u64 {
    short_hash([&empty_id.to_be_bytes()[..], &state_hash.to_be_bytes()].into_iter())
}

/// The first 8 bytes of the SHA-1 hash of all parts.
pub(crate) fn short_hash<'a>(parts: impl Iterator<Item = &'a [u8]>) -> u64 {
    let mut hash = Sha1::new();
    parts.for_each(|part| hash.update(part));
    let hash: [u8; 20] = hash.finalize().into();
    let first = hash.first_chunk::<8>().expect("SHA-1 has 20 bytes");
    u64::from_be_bytes(*first)
}

/// The initial membership of a new cluster, identical on all initial members.
pub(crate) fn bootstrap(initial_members: &[InitialMember], token: &str) -> SnapshotMeta {
    bootstrap_with_ids(
        initial_members.iter().map(|member| (member_id(&member.peer_urls, token), member)),
    )
}

/// The initial membership of a new cluster whose members already have ids. Names and URLs must not
/// contain line breaks.
pub fn bootstrap_with_ids<'a>(
    members: impl IntoIterator<Item = (NodeId, &'a InitialMember)>,
) -> SnapshotMeta {
    let members = members
        .into_iter()
        .map(|(id, member)| (id, Member { storage_id: None, context: encode(member) }));
    SnapshotMeta::bootstrap(Membership::new(members))
}

/// Decodes the name and the peer URLs of every member in a membership.
pub fn members(membership: &Membership) -> BTreeMap<NodeId, InitialMember> {
    membership.members.iter().map(|(id, member)| (*id, decode(&member.context))).collect()
}

/// Returns the members with their parsed addresses. Addresses that cannot be parsed are skipped,
/// because a later release may have added new kinds of address.
pub fn peers(membership: &Membership) -> Vec<Peer> {
    let found = members(membership);
    let peer = |(id, initial_member): (NodeId, InitialMember)| {
        let addresses: Vec<PeerAddress> =
            initial_member.peer_urls.iter().filter_map(|url| url.parse().ok()).collect();
        let storage_id = membership.members.get(&id).and_then(|member| member.storage_id);
        Peer { id, name: initial_member.name, addresses, storage_id }
    };
    found.into_iter().map(peer).collect()
}

/// Converts a member list that another node has sent into [`Peer`]s for the transport.
pub(crate) fn peers_of(members: &[MemberStatus]) -> Vec<Peer> {
    let peer = |member: &MemberStatus| Peer {
        id: member.id,
        name: member.name.clone(),
        addresses: member.peer_urls.iter().filter_map(|url| url.parse().ok()).collect(),
        storage_id: None,
    };
    members.iter().map(peer).collect()
}

/// Encodes a member's name and URLs as a [`Member::context`], one per line. The name and the URLs
/// must not contain line breaks.
pub(crate) fn encode(initial_member: &InitialMember) -> Bytes {
    let mut urls = initial_member.peer_urls.clone();
    urls.sort();
    let mut lines = vec![initial_member.name.clone()];
    lines.append(&mut urls);
    lines.join("\n").into()
}

fn decode(context: &[u8]) -> InitialMember {
    let text = String::from_utf8_lossy(context);
    let mut lines = text.lines().map(str::to_owned);
    let name = lines.next().unwrap_or_default();
    InitialMember { name, peer_urls: lines.collect() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn urls(urls: &[&str]) -> Vec<String> {
        urls.iter().map(|url| (*url).to_owned()).collect()
    }

    #[test]
    fn ids_are_those_of_etcd() {
        // Printed by etcd 3.7.1, started without flags.
        let id = member_id(&urls(&["http://localhost:2380"]), "etcd-cluster");
        assert_eq!(id, NodeId(0x8e9e_05c5_2164_694d));
        assert_eq!(cluster_id([id]), 0xcdf8_1819_4e3a_8c32);
    }

    #[test]
    fn the_order_of_urls_and_members_does_not_matter() {
        let one = urls(&["http://a:1", "http://b:1"]);
        let two = urls(&["http://b:1", "http://a:1"]);
        assert_eq!(member_id(&one, "t"), member_id(&two, "t"));
        assert_ne!(member_id(&one, "t"), member_id(&one, "u"));
        assert_eq!(cluster_id([NodeId(1), NodeId(2)]), cluster_id([NodeId(2), NodeId(1)]));
    }

    #[test]
    fn members_are_decoded_as_they_were_encoded() {
        let initial_member =
            InitialMember { name: "n1".to_owned(), peer_urls: urls(&["http://a:1", "http://b:2"]) };
        let meta = bootstrap(std::slice::from_ref(&initial_member), "t");
        let id = member_id(&initial_member.peer_urls, "t");
        assert_eq!(members(&meta.membership), BTreeMap::from([(id, initial_member)]));
    }
}
