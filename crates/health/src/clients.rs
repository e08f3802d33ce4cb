//! Ranks the clients of a whole cluster.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use balsa_proto::balsa::monitor::v1::{ClientLoad, MembersResponse};

/// In the ranking, a request weighs as much as this many bytes of traffic. Both take about the same
/// processor time.
const REQUEST_BYTES: u64 = 4 << 10;

/// Sums the members' busiest clients by identity. The heaviest load of requests and traffic comes
/// first.
pub fn busiest_clients(cluster: &MembersResponse) -> Vec<ClientLoad> {
    let mut sums = BTreeMap::new();
    for load in crate::statuses(cluster).flat_map(|(_, status)| &status.clients) {
        let address = if load.user.is_empty() { load.address.as_str() } else { "" };
        let sum = sums.entry((&load.user, address)).or_insert_with(|| ClientLoad {
            address: load.address.clone(),
            user: load.user.clone(),
            ..ClientLoad::default()
        });
        sum.requests_per_second += load.requests_per_second;
        sum.received_bytes_per_second += load.received_bytes_per_second;
        sum.sent_bytes_per_second += load.sent_bytes_per_second;
        sum.watches += load.watches;
        sum.memory_bytes += load.memory_bytes;
        sum.connections += load.connections;
    }

    let mut clients: Vec<ClientLoad> = sums.into_values().collect();
    clients.sort_by_key(|load| {
        let traffic = load.received_bytes_per_second + load.sent_bytes_per_second;
        Reverse((load.requests_per_second * REQUEST_BYTES + traffic, load.watches))
    });
    clients
}

#[cfg(test)]
mod tests {
    use balsa_proto::balsa::monitor::v1::{Member, MemberStatus};

    use super::*;

    #[test]
    fn an_identity_is_summed_over_the_members_and_ranked_by_requests_and_bytes() {
        let load =
            |user: &str, address: &str, requests_per_second, sent_bytes_per_second| ClientLoad {
                user: user.to_owned(),
                address: address.to_owned(),
                requests_per_second,
                sent_bytes_per_second,
                connections: 1,
                ..ClientLoad::default()
            };
        let member = |clients| Member {
            status: Some(MemberStatus { clients, ..MemberStatus::default() }),
            ..Member::default()
        };
        let members = vec![
            member(vec![load("", "a", 500, 0), load("spread", "a", 300, 0)]),
            member(vec![
                load("spread", "b", 300, 0),
                load("", "b", 1, 0),
                load("lists", "c", 5, 50_000_000),
            ]),
        ];

        let spread = ClientLoad { connections: 2, ..load("spread", "a", 600, 0) };
        let expected =
            [load("lists", "c", 5, 50_000_000), spread, load("", "a", 500, 0), load("", "b", 1, 0)];
        assert_eq!(
            busiest_clients(&MembersResponse { members, ..MembersResponse::default() }),
            expected
        );
    }
}
