//! Tracks the connected clients: the memory that each connection holds, and the load that it
//! causes.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Instant;

use balsa_memory_budget::Accounts;
use balsa_panics::lock;
use tokio_util::sync::CancellationToken;

use crate::call::CallObserver;

/// How many clients [`ClientRegistry::busiest`] selects for each measure of load, such as requests
/// or memory.
const BUSIEST: usize = 5;

/// All clients of a node.
#[derive(Debug, Default)]
pub struct ClientRegistry {
    /// The number of calls in flight, excluding streams and calls that wait for a lock.
    pub open_requests: AtomicCount,
    /// The calls that were rejected for lack of memory.
    pub rejected: AtomicCount,
    /// The streams and connections that were reset because they made no progress.
    pub stalled: AtomicCount,
    /// The connections that were closed to make room for others.
    pub evicted: AtomicCount,
    /// The connections that ended with an error.
    pub broken: AtomicCount,
    /// The connections that have a large receive window.
    pub large_windows: AtomicCount,
    /// The bytes of responses that are not written to their sockets yet.
    pub unsent_bytes: AtomicCount,
    table: Mutex<LoadTable>,
}

/// A statistic that any thread may change.
#[derive(Debug, Default)]
pub struct AtomicCount(AtomicU64);

impl AtomicCount {
    /// The current value.
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    /// Raises the value.
    pub fn add(&self, amount: u64) {
        self.0.fetch_add(amount, Ordering::Relaxed);
    }

    /// Lowers the value.
    pub fn subtract(&self, amount: u64) {
        self.0.fetch_sub(amount, Ordering::Relaxed);
    }
}

/// The state of one client connection. It is kept until the connection's last response has been
/// dropped.
#[derive(Debug)]
pub struct ClientConnection {
    /// The client's address, or `None` for a Unix socket.
    pub address: Option<SocketAddr>,
    /// The connection's accounts in the pools of the memory budget.
    pub accounts: Arc<Accounts>,
    /// The registry that the connection belongs to.
    pub clients: Arc<ClientRegistry>,
    pub(crate) observer: Option<Arc<dyn CallObserver>>,
    /// The common name in the client's certificate, if any. The cell is filled after the TLS
    /// handshake, and stays empty on a plaintext connection.
    pub(crate) tls: OnceLock<Option<Arc<str>>>,
    /// The user of the connection's latest call.
    pub(crate) user: Mutex<String>,
    /// Whether any call on this connection came from an authenticated user.
    pub(crate) has_had_user: AtomicBool,
    /// Whether the connection speaks HTTP/1, or has been upgraded to a WebSocket.
    pub(crate) is_http1: AtomicBool,
    /// The calls that have begun and not ended.
    pub open_calls: AtomicCount,
    /// When the latest call began, or when the connection was accepted if it has had no call.
    pub(crate) last_used: Mutex<tokio::time::Instant>,
    /// Cancelled when the connection must close to make room for other connections.
    pub evicted: CancellationToken,
    pub(crate) requests: AtomicCount,
    /// The bytes received from the client, excluding the overhead of TLS.
    pub(crate) received: AtomicCount,
    pub(crate) sent: AtomicCount,
    /// The number of watches, or other subscriptions, that the service keeps for this connection.
    pub watches: AtomicCount,
    /// An id that is unique among the connections of a node.
    pub(crate) number: u64,
}

/// Three counts: requests, bytes received, and bytes sent.
type Totals = [u64; 3];

#[derive(Debug)]
struct LoadTable {
    last_number: u64,
    /// The times of the last two calls of [`ClientRegistry::sample`], oldest first. Rates are
    /// measured from the older time to the present.
    sampled_at: [Instant; 2],
    /// The open connections, by their id. Each entry includes the connection's totals at both times
    /// in `sampled_at`.
    open: BTreeMap<u64, (Weak<ClientConnection>, [Totals; 2])>,
    /// The load caused by closed connections, summed per IP address. Each entry has the name of the
    /// most recent user, and one sum for the load since each time in `sampled_at`.
    closed: BTreeMap<Option<IpAddr>, (String, [Totals; 2])>,
}

/// The load of one open connection, or the combined load of one host's recently closed connections.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ClientLoad {
    /// The client's address: `HOST:PORT` for an open connection, `HOST` for closed connections, or
    /// `unix` for a Unix socket.
    pub address: String,
    /// The user of the client's latest call.
    pub user: String,
    /// Three rates per second: requests, bytes received, and bytes sent. They are averaged over the
    /// last 5 to 10 seconds.
    pub rates: [u64; 3],
    /// The number of the client's watches, or other subscriptions.
    pub watches: u64,
    /// How many bytes of the memory budget the client holds.
    pub memory_bytes: u64,
}

impl Default for LoadTable {
    fn default() -> LoadTable {
        let sampled_at = [Instant::now(); 2];
        LoadTable { last_number: 0, sampled_at, open: BTreeMap::new(), closed: BTreeMap::new() }
    }
}

impl ClientRegistry {
    /// Adds a connection.
    pub fn open(
        self: &Arc<ClientRegistry>,
        address: Option<SocketAddr>,
        accounts: Accounts,
        observer: Option<Arc<dyn CallObserver>>,
    ) -> Arc<ClientConnection> {
        let mut table = lock(&self.table);
        table.last_number += 1;
        let number = table.last_number;

        let clients = Arc::clone(self);
        let accounts = Arc::new(accounts);
        let connection = Arc::new(ClientConnection {
            address,
            accounts,
            clients,
            observer,
            tls: OnceLock::new(),
            user: Mutex::default(),
            has_had_user: AtomicBool::new(false),
            is_http1: AtomicBool::new(false),
            open_calls: AtomicCount::default(),
            last_used: Mutex::new(tokio::time::Instant::now()),
            evicted: CancellationToken::new(),
            requests: AtomicCount::default(),
            received: AtomicCount::default(),
            sent: AtomicCount::default(),
            watches: AtomicCount::default(),
            number,
        });

        table.open.insert(number, (Arc::downgrade(&connection), Default::default()));
        connection
    }

    /// Samples the counters of all connections, from which their rates are computed. Call it every
    /// few seconds.
    pub fn sample(&self) {
        let connections = self.connections();
        let mut table = lock(&self.table);
        table.sampled_at = [table.sampled_at[1], Instant::now()];

        for (connection, _) in &connections {
            if let Some((_, samples)) = table.open.get_mut(&connection.number) {
                *samples = [samples[1], connection.totals()];
            }
        }

        table.closed.retain(|_, (_, since)| {
            *since = [since[1], Totals::default()];
            since[0] != Totals::default()
        });
    }

    /// Returns the clients with the most requests, traffic, watches or memory, sorted by descending
    /// request rate.
    pub fn busiest(&self) -> Vec<ClientLoad> {
        let connections = self.connections();

        let table = lock(&self.table);
        let seconds = table.sampled_at[0].elapsed().as_secs_f64();
        let rates = |totals: Totals| totals.map(|total| (total as f64 / seconds).ceil() as u64);

        let closed = table.closed.iter().map(|(host, (user, [since, _]))| ClientLoad {
            address: describe(*host),
            user: user.clone(),
            rates: rates(*since),
            ..ClientLoad::default()
        });
        let mut all: Vec<ClientLoad> = closed.collect();
        drop(table);

        all.extend(connections.iter().map(|(connection, earlier)| ClientLoad {
            address: describe(connection.address),
            user: lock(&connection.user).clone(),
            rates: rates(difference(connection.totals(), *earlier)),
            watches: connection.watches.get(),
            memory_bytes:
                connection.accounts.memory().iter().map(|(_, account)| account.held()).sum(),
        }));

        let measures: [fn(&ClientLoad) -> u64; 4] = [
            |load| load.rates[0],
            |load| load.rates[1] + load.rates[2],
            |load| load.watches,
            |load| load.memory_bytes,
        ];

        let mut busiest = Vec::new();
        for measure in measures {
            all.sort_by_key(|load| Reverse(measure(load)));
            let count = all.iter().take(BUSIEST).take_while(|load| measure(load) > 0).count();
            busiest.extend(all.drain(..count));
        }
        busiest.sort_by_key(|load| Reverse(load.rates));
        busiest
    }

    /// Returns the open connections. Each comes with its counters from the older of the last two
    /// samples, which are the baseline for computing its rates.
    ///
    /// Dropping the last reference to a connection locks the table. To avoid a deadlock, the caller
    /// must not drop the result while it holds that lock.
    fn connections(&self) -> Vec<(Arc<ClientConnection>, Totals)> {
        let table = lock(&self.table);
        let open = table.open.values();
        open.filter_map(|(connection, [earlier, _])| Some((connection.upgrade()?, *earlier)))
            .collect()
    }
}

impl ClientConnection {
    /// Whether the connection uses TLS.
    pub fn is_tls(&self) -> bool {
        self.tls.get().is_some()
    }

    /// The common name in the client's certificate, if the server is
    /// [configured](crate::ConnectionConfig) to read it.
    pub fn common_name(&self) -> Option<&Arc<str>> {
        self.tls.get()?.as_ref()
    }

    fn totals(&self) -> Totals {
        [self.requests.get(), self.received.get(), self.sent.get()]
    }
}

impl Drop for ClientConnection {
    fn drop(&mut self) {
        let mut table = lock(&self.clients.table);
        let Some((_, samples)) = table.open.remove(&self.number) else { return };
        let (user, since) =
            table.closed.entry(self.address.map(|address| address.ip())).or_default();
        *user = std::mem::take(&mut lock(&self.user));
        for (sums, sample) in since.iter_mut().zip(samples) {
            sums.iter_mut()
                .zip(difference(self.totals(), sample))
                .for_each(|(sum, more)| *sum += more);
        }
    }
}

fn difference(now: Totals, earlier: Totals) -> Totals {
    std::array::from_fn(|kind| now[kind] - earlier[kind])
}

/// Formats a client's address. A Unix socket has no address, and is shown as `unix`.
pub fn describe(address: Option<impl ToString>) -> String {
    address.map_or_else(|| "unix".to_owned(), |address| address.to_string())
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn the_busiest_clients_of_each_kind_are_listed_even_if_they_have_left() {
        let clients = Arc::new(ClientRegistry::default());
        let pools = crate::test_pools();
        let open = |port| {
            let address = SocketAddr::from(([10, 0, 0, 1], port));
            clients.open(Some(address), pools.accounts(), None)
        };
        let connections: Vec<_> = (1..=20).map(open).collect();
        connections
            .iter()
            .zip(1..)
            .for_each(|(connection, number)| connection.requests.add(1000 * number));
        connections[0].watches.add(1);
        (0..100).for_each(|_| open(99).requests.add(1000));
        let listed = || -> Vec<String> {
            clients.busiest().into_iter().map(|client| client.address).collect()
        };
        let ports = ["", ":20", ":19", ":18", ":17", ":1"];
        assert_eq!(listed(), ports.map(|port| format!("10.0.0.1{port}")));
        (0..2).for_each(|_| clients.sample());
        assert_eq!(listed(), ["10.0.0.1:1"], "only the watch is left");
    }
}
