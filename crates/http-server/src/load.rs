//! Measures the load that each identity causes, so that an operator can find the busiest.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use balsa_memory_budget::ClientIdentity;
use balsa_panics::lock;
use tokio::time::Instant;

use crate::clients::{AtomicCount, ClientRegistry, describe};

/// How many identities [`ClientRegistry::busiest`] selects for each measure of load, such as
/// requests or memory.
const BUSIEST: usize = 5;

/// The load of one identity, over all its connections.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ClientLoad {
    /// The host that the identity has connected from most recently, or `unix` for a Unix socket.
    pub address: String,
    /// The identity's name; empty if only its address identifies it.
    pub user: String,
    /// The number of open connections that it uses.
    pub connections: u64,
    /// Three rates per second, rounded up: requests, and the bytes of request and response bodies.
    /// They are averaged over the time since the second last [sample](ClientRegistry::sample).
    pub rates: [u64; 3],
    /// The number of its watches, or other subscriptions.
    pub watches: u64,
    /// How many bytes of the memory budget it holds.
    pub memory_bytes: u64,
}

/// The running totals of an identity.
#[derive(Debug, Default)]
pub(crate) struct Traffic {
    pub requests: AtomicCount,
    pub received_bytes: AtomicCount,
    pub sent_bytes: AtomicCount,
}

/// The values of a [`Traffic`], in the order of its fields.
type Totals = [u64; 3];

/// The identities that have a connection, or have caused load recently.
#[derive(Debug)]
pub(crate) struct LoadTable {
    /// The times of the last two samples, oldest first.
    sampled_at: [Instant; 2],
    identities: BTreeMap<ClientIdentity, Entry>,
}

#[derive(Debug, Default)]
struct Entry {
    traffic: Arc<Traffic>,
    host: Option<IpAddr>,
    /// The totals at the times in [`LoadTable::sampled_at`].
    samples: [Totals; 2],
}

impl ClientRegistry {
    /// Samples the counters from which the rates are computed. Call it every few seconds.
    pub fn sample(&self) {
        let mut table = lock(&self.load);
        table.sampled_at = [table.sampled_at[1], Instant::now()];
        table.identities.retain(|_, entry| {
            let is_connected = Arc::strong_count(&entry.traffic) > 1;
            entry.samples = [entry.samples[1], entry.traffic.totals()];
            is_connected || entry.samples[0] != entry.samples[1]
        });
    }

    /// Returns the identities with the most requests, traffic, watches or memory, sorted by
    /// descending request rate.
    pub fn busiest(&self) -> Vec<ClientLoad> {
        let mut loads = lock(&self.load).loads();
        for connection in self.connections() {
            let clients = connection.all_clients();
            let has_users = clients.len() > 1;
            for client in clients {
                let Some(load) = loads.get_mut(&client.identity) else { continue };
                load.watches += client.watches.get();

                // The buffers of a user's connection do not make its address a client too.
                if !has_users || !Arc::ptr_eq(&client, &connection.by_address) {
                    let memory = client.accounts.memory();
                    load.memory_bytes += memory.iter().map(|(_, pool)| pool.held()).sum::<u64>();
                    load.connections += 1;
                }
            }
        }

        let measures: [fn(&ClientLoad) -> u64; 4] = [
            |load| load.rates[0],
            |load| load.rates[1] + load.rates[2],
            |load| load.watches,
            |load| load.memory_bytes,
        ];

        let mut all: Vec<ClientLoad> = loads.into_values().collect();
        let mut busiest = Vec::new();
        for measure in measures {
            all.sort_by_key(|load| Reverse(measure(load)));
            let count = all.iter().take(BUSIEST).take_while(|load| measure(load) > 0).count();
            busiest.extend(all.drain(..count));
        }
        busiest.sort_by_key(|load| Reverse(load.rates));
        busiest
    }
}

impl Default for LoadTable {
    fn default() -> LoadTable {
        LoadTable { sampled_at: [Instant::now(); 2], identities: BTreeMap::new() }
    }
}

impl LoadTable {
    /// The counters of an identity that has connected from `address`.
    pub(crate) fn traffic_of(
        &mut self,
        identity: &ClientIdentity,
        address: Option<SocketAddr>,
    ) -> Arc<Traffic> {
        let entry = self.identities.entry(identity.clone()).or_default();
        entry.host = address.map(|address| address.ip().to_canonical());
        Arc::clone(&entry.traffic)
    }

    /// The name and the rates of each identity.
    fn loads(&self) -> BTreeMap<ClientIdentity, ClientLoad> {
        let seconds = self.sampled_at[0].elapsed().as_secs_f64();
        let load = |(identity, entry): (&ClientIdentity, &Entry)| {
            let user = match identity {
                ClientIdentity::User(name) => name.to_string(),
                _ => String::new(),
            };
            let totals = entry.traffic.totals();
            let rate = |kind: usize| (totals[kind] - entry.samples[0][kind]) as f64 / seconds;
            let rates = std::array::from_fn(|kind| rate(kind).ceil() as u64);
            let address = describe(entry.host);
            (identity.clone(), ClientLoad { address, user, rates, ..ClientLoad::default() })
        };
        self.identities.iter().map(load).collect()
    }
}

impl Traffic {
    fn totals(&self) -> Totals {
        [self.requests.get(), self.received_bytes.get(), self.sent_bytes.get()]
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use http::HeaderMap;
    use tokio::time::advance;

    use super::*;
    use crate::call::Call;
    use crate::clients::ClientConnection;

    fn call(connection: &Arc<ClientConnection>, user: &str, times: usize) {
        for _ in 0..times {
            let call = Call::begin(connection, &HeaderMap::new()).expect("there is room");
            call.set_user(user);
            drop(call.chunk("12345".into()));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn identities_are_ranked_over_all_their_connections_even_if_they_have_left() {
        let clients = Arc::new(ClientRegistry::default());
        let pools = crate::test_pools();
        let open = |host| clients.open(Some(([10, 0, 0, host], 1).into()), &pools, None);

        let flood: Vec<_> = (0..40).map(|_| open(1)).collect();
        flood.iter().for_each(|connection| call(connection, "flooder", 2));
        // Two users behind one proxy, and a script that connects for each request.
        let proxy = open(2);
        call(&proxy, "ann", 20);
        call(&proxy, "bob", 10);
        (0..30).for_each(|_| call(&open(3), "", 1));
        proxy.client("bob").watches.add(1);

        let listed = || -> Vec<String> {
            let row = |load: ClientLoad| {
                format!("{} {} {} {:?}", load.user, load.address, load.connections, load.rates)
            };
            clients.busiest().into_iter().map(row).collect()
        };
        advance(Duration::from_secs(2)).await;
        clients.sample();
        let expected = [
            "flooder 10.0.0.1 40 [40, 0, 200]",
            " 10.0.0.3 0 [15, 0, 75]",
            "ann 10.0.0.2 1 [10, 0, 50]",
            "bob 10.0.0.2 1 [5, 0, 25]",
        ];
        assert_eq!(listed(), expected);

        advance(Duration::from_secs(2)).await;
        clients.sample();
        assert_eq!(listed(), ["bob 10.0.0.2 1 [0, 0, 0]"], "only the watch is left");
        assert!(
            lock(&clients.load)
                .identities
                .values()
                .all(|entry| entry.host != Some([10, 0, 0, 3].into()))
        );
    }
}
