//! Tracks the connected clients: who they are, and the memory that they hold.
//!
//! A call acts for an *identity*: its user, else the name in its connection's certificate, else its
//! address. A connection has one [`Client`] for each identity that uses it. That is usually one or
//! two, but a proxy sends the calls of many users over one connection.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};

use balsa_memory_budget::{Accounts, ClientIdentity, Pools};
use balsa_panics::lock;
use tokio_util::sync::CancellationToken;

use crate::call::CallObserver;
use crate::load::{LoadTable, Traffic};

/// A connection forgets the users without an open call once it has had this many.
const REMEMBERED_USERS: usize = 8;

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
    /// The [number](ClientConnection::number) of the latest connection.
    last_number: AtomicU64,
    open: Mutex<BTreeMap<u64, Weak<ClientConnection>>>,
    pub(crate) load: Mutex<LoadTable>,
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
    pools: Pools,
    /// The client that the address identifies. It pays for the connection's buffers.
    pub(crate) by_address: Arc<Client>,
    /// The clients that have a name, ordered by their latest call.
    users: Mutex<Vec<Arc<Client>>>,
    /// The registry that the connection belongs to.
    pub clients: Arc<ClientRegistry>,
    pub(crate) observer: Option<Arc<dyn CallObserver>>,
    /// The common name in the client's certificate, if any. The cell is filled after the TLS
    /// handshake, and stays empty on a plaintext connection.
    pub(crate) tls: OnceLock<Option<Arc<str>>>,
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
    /// The bytes received from the client, excluding the overhead of TLS.
    pub(crate) received: AtomicCount,
    pub(crate) sent: AtomicCount,
    /// An id that is unique among the connections of a node.
    pub(crate) number: u64,
}

/// One identity's use of one connection.
#[derive(Debug)]
pub struct Client {
    /// The client's accounts in the pools of the memory budget.
    pub accounts: Arc<Accounts>,
    /// The number of watches, or other subscriptions, that the service keeps for this client.
    pub watches: AtomicCount,
    pub(crate) identity: ClientIdentity,
    /// The counters that all connections of the identity share.
    pub(crate) traffic: Arc<Traffic>,
}

impl ClientRegistry {
    /// Adds a connection, which takes its memory from `pools`.
    pub fn open(
        self: &Arc<ClientRegistry>,
        address: Option<SocketAddr>,
        pools: &Pools,
        observer: Option<Arc<dyn CallObserver>>,
    ) -> Arc<ClientConnection> {
        let identity = match address {
            Some(address) => ClientIdentity::Address(address.ip().to_canonical()),
            None => ClientIdentity::UnixSocket,
        };
        let number = self.last_number.fetch_add(1, Ordering::Relaxed) + 1;

        let connection = Arc::new(ClientConnection {
            address,
            pools: pools.clone(),
            by_address: self.new_client(identity, address, pools),
            users: Mutex::default(),
            clients: Arc::clone(self),
            observer,
            tls: OnceLock::new(),
            has_had_user: AtomicBool::new(false),
            is_http1: AtomicBool::new(false),
            open_calls: AtomicCount::default(),
            last_used: Mutex::new(tokio::time::Instant::now()),
            evicted: CancellationToken::new(),
            received: AtomicCount::default(),
            sent: AtomicCount::default(),
            number,
        });

        lock(&self.open).insert(number, Arc::downgrade(&connection));
        connection
    }

    pub(crate) fn connections(&self) -> Vec<Arc<ClientConnection>> {
        lock(&self.open).values().filter_map(Weak::upgrade).collect()
    }

    fn new_client(
        &self,
        identity: ClientIdentity,
        address: Option<SocketAddr>,
        pools: &Pools,
    ) -> Arc<Client> {
        let accounts = Arc::new(pools.accounts_of(&identity));
        let traffic = lock(&self.load).traffic_of(&identity, address);
        Arc::new(Client { accounts, watches: AtomicCount::default(), identity, traffic })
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

    /// The client for the calls of a user. An empty name stands for calls without a user.
    pub(crate) fn client(&self, user: &str) -> Arc<Client> {
        let name = if user.is_empty() { self.common_name().map(AsRef::as_ref) } else { Some(user) };
        let Some(name) = name else { return Arc::clone(&self.by_address) };

        let mut users = lock(&self.users);
        let has_name = |client: &Arc<Client>| matches!(&client.identity, ClientIdentity::User(own) if **own == *name);
        let client = match users.iter().rposition(has_name) {
            Some(position) => users.remove(position),
            None => {
                if users.len() >= REMEMBERED_USERS {
                    users.retain(|client| Arc::strong_count(client) > 1);
                }
                let identity = ClientIdentity::User(name.into());
                self.clients.new_client(identity, self.address, &self.pools)
            }
        };
        users.push(Arc::clone(&client));
        client
    }

    /// The client that the next call most likely belongs to.
    pub(crate) fn latest_client(&self) -> Arc<Client> {
        Arc::clone(lock(&self.users).last().unwrap_or(&self.by_address))
    }

    /// All clients that use the connection, beginning with [`ClientConnection::by_address`].
    pub(crate) fn all_clients(&self) -> Vec<Arc<Client>> {
        let mut clients = vec![Arc::clone(&self.by_address)];
        clients.extend_from_slice(&lock(&self.users));
        clients
    }

    /// Whether the connection's unsent responses hold memory that a waiting request may need.
    pub(crate) fn blocks_a_response(&self) -> bool {
        self.all_clients().iter().any(|client| client.accounts.responses.blocks_a_request())
    }
}

impl Drop for ClientConnection {
    fn drop(&mut self) {
        lock(&self.clients.open).remove(&self.number);
    }
}

/// Formats a client's address. A Unix socket has no address, and is shown as `unix`.
pub fn describe(address: Option<impl ToString>) -> String {
    address.map_or_else(|| "unix".to_owned(), |address| address.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_acts_for_its_user_or_its_certificate_or_its_address() {
        let clients = Arc::new(ClientRegistry::default());
        let mapped = "[::ffff:10.0.0.1]:4000".parse().expect("an address");
        let connection = clients.open(Some(mapped), &crate::test_pools(), None);
        let identity = |user| connection.client(user).identity.clone();

        assert_eq!(identity(""), ClientIdentity::Address([10, 0, 0, 1].into()));
        connection.tls.get_or_init(|| Some("proxy".into()));
        assert_eq!(identity(""), ClientIdentity::User("proxy".into()));
        assert_eq!(identity("ann"), ClientIdentity::User("ann".into()));
    }

    #[test]
    fn a_connection_keeps_only_the_users_that_are_busy_or_recent() {
        let clients = Arc::new(ClientRegistry::default());
        let connection = clients.open(None, &crate::test_pools(), None);
        let busy = connection.client("busy");
        (0..1000).for_each(|number| drop(connection.client(&number.to_string())));

        assert!(connection.all_clients().len() <= REMEMBERED_USERS + 1);
        assert!(Arc::ptr_eq(&busy, &connection.client("busy")));
    }
}
