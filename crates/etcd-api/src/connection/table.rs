//! The open connections of a port: admitting new ones, and evicting others to make room.
//!
//! A connection needs a file descriptor, and memory from the pool for calls. When either runs out,
//! a new connection waits while others are closed, in this order:
//!
//! 1. Connections without an open call.
//! 2. If authentication is on, connections that have never had a user. Anybody can keep a call
//!    open, for example by not reading its response.
//! 3. HTTP/1 connections that hold much memory, and have not begun a call lately. Their clients may
//!    be gone: HTTP/1 is not read while a request waits, so the end of the connection stays queued
//!    behind the unread bytes, on the client's machine.
//!
//! In each group, the address with the most connections loses its least recently used one. So a
//! flood displaces its own connections. All other connections stay open.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use balsa_budget::Permit;
use balsa_raft_net::listener::LogLimit;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use crate::clients::{ClientConnection, lock};

/// The resident memory of a quiet connection with jemalloc, in bytes. The libraries allocate 16 KiB
/// more, which stay untouched until there is traffic. The socket is charged for that.
const CONNECTION_BYTES: u64 = 20 << 10;

/// A connection is admitted only if the pool has room for this fraction of what all connections
/// hold. Otherwise they could leave nothing for their calls.
const ADMISSION_HEADROOM_DIVISOR: u64 = 8;
/// When calls leave less room than this fraction, connections are evicted for them.
const EVICTION_HEADROOM_DIVISOR: u64 = 16;

/// How long a new connection is safe from eviction. Without this, clients that compete for the last
/// slot would evict each other before their first request.
const GRACE_PERIOD: Duration = Duration::from_secs(1);

/// An HTTP/1 connection that holds more bytes of the pool has received a large request.
const BULKY_BYTES: u64 = 192 << 10;

/// How often the connections are sorted for eviction, at most, and the headroom is checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The connections of the sockets that share a limit.
pub struct ConnectionTable {
    max_connections: usize,
    is_auth_enabled: Box<dyn Fn() -> bool + Send + Sync>,
    state: Mutex<TableState>,
    /// Notified when a connection has closed.
    closed: Notify,
    log: LogLimit,
}

struct TableState {
    /// By number, with the time of admission.
    open: BTreeMap<u64, (Arc<ClientConnection>, Instant)>,
    /// One permit for all connections. Separate permits of one account would get only half of the
    /// pool, and those of separate accounts would use up the reserve for calls.
    memory: Permit,
    /// The connections to evict, the next one last, and when they were sorted.
    candidates: Vec<(u64, EvictionClass)>,
    sorted_at: Option<Instant>,
}

/// Why a connection may be evicted. Earlier groups go first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum EvictionClass {
    Idle,
    Anonymous,
    Bulky,
}

/// A connection's place in the table. Drop it after the socket is closed.
pub struct Slot {
    pub connection: Arc<ClientConnection>,
    table: Arc<ConnectionTable>,
}

impl ConnectionTable {
    /// An empty table, which resizes `memory` to cover its connections.
    pub fn new(
        max_connections: usize,
        memory: Permit,
        is_auth_enabled: impl Fn() -> bool + Send + Sync + 'static,
    ) -> Arc<ConnectionTable> {
        let state =
            TableState { open: BTreeMap::new(), memory, candidates: Vec::new(), sorted_at: None };
        Arc::new(ConnectionTable {
            max_connections,
            is_auth_enabled: Box::new(is_auth_enabled),
            state: Mutex::new(state),
            closed: Notify::new(),
            log: LogLimit::default(),
        })
    }

    /// Waits until there is room for a connection. From then on, the connection must close as soon
    /// as it is [evicted](ClientConnection::evicted).
    pub async fn admit(self: &Arc<Self>, connection: Arc<ClientConnection>) -> Slot {
        while !self.try_insert(&connection) {
            if !self.evict_one().await {
                // Nothing signals that a call has ended, or that the pool has room again.
                let _ = timeout(CHECK_INTERVAL, self.closed.notified()).await;
            }
        }
        Slot { connection, table: Arc::clone(self) }
    }

    /// Evicts connections whenever calls need their memory. Never returns.
    pub async fn keep_headroom(self: Arc<Self>) {
        loop {
            let has_room = lock(&self.state).reserve(0, EVICTION_HEADROOM_DIVISOR);
            if has_room || !self.evict_one().await {
                sleep(CHECK_INTERVAL).await;
            }
        }
    }

    fn try_insert(&self, connection: &Arc<ClientConnection>) -> bool {
        let mut state = lock(&self.state);
        let open = state.open.len();

        if open < self.max_connections
            && state.reserve(CONNECTION_BYTES, ADMISSION_HEADROOM_DIVISOR)
        {
            state.open.insert(connection.number, (Arc::clone(connection), Instant::now()));
            return true;
        }
        drop(state);

        if let Some(times) = self.log.count(std::time::Instant::now()) {
            let resource = if open < self.max_connections { "memory" } else { "connections" };
            tracing::warn!(open, resource, times, "the limit of client connections is reached");
        }
        false
    }

    /// Evicts a connection and waits for it to close. Returns `false` if none may be evicted.
    async fn evict_one(&self) -> bool {
        let closed = self.closed.notified();
        let is_auth_enabled = (self.is_auth_enabled)();
        let Some(victim) = lock(&self.state).next_victim(is_auth_enabled) else { return false };
        victim.clients.evicted.add(1);
        victim.evicted.cancel();
        drop(victim);

        let _ = timeout(CHECK_INTERVAL, closed).await;
        true
    }
}

impl TableState {
    /// Takes `bytes` more from the pool, if it then still has room for a fraction of the total.
    fn reserve(&mut self, bytes: u64, headroom_divisor: u64) -> bool {
        let total = self.memory.amount() + bytes;
        self.memory.try_resize(total + total / headroom_divisor) && self.memory.try_resize(total)
    }

    fn next_victim(&mut self, is_auth_enabled: bool) -> Option<Arc<ClientConnection>> {
        // Sorting for every eviction would let a flood keep a thread busy.
        if self.sorted_at.is_none_or(|sorted_at| sorted_at.elapsed() >= CHECK_INTERVAL) {
            self.candidates = self.eviction_order(is_auth_enabled);
            self.sorted_at = Some(Instant::now());
        }

        while let Some((number, group)) = self.candidates.pop() {
            // It may have closed or begun a call since.
            if let Some((connection, _)) = self.open.get(&number)
                && EvictionClass::classify(connection, is_auth_enabled)
                    .is_some_and(|now| now <= group)
            {
                return Some(Arc::clone(connection));
            }
        }
        None
    }

    /// The connections to evict before they are sorted again, the first one last.
    fn eviction_order(&self, is_auth_enabled: bool) -> Vec<(u64, EvictionClass)> {
        let now = Instant::now();
        let mut by_address = BTreeMap::<_, Vec<_>>::new();

        for (number, (connection, admitted_at)) in &self.open {
            if let Some(group) = EvictionClass::classify(connection, is_auth_enabled) {
                let address = connection.address.map(|address| address.ip());
                let is_new = now < *admitted_at + GRACE_PERIOD;
                let last_used = *lock(&connection.last_used);
                by_address.entry((group, address)).or_default().push((is_new, last_used, *number));
            }
        }

        let mut order = Vec::new();
        for ((group, _), mut connections) in by_address {
            connections.sort_unstable();
            for (position, &(is_new, last_used, number)) in connections.iter().enumerate() {
                let left_at_address = connections.len() - position;
                order.push((group, Reverse(left_at_address), is_new, last_used, number));
            }
        }

        order.sort_unstable();

        // A flood replaces what it loses, so the end of this order would soon be wrong. And skipping
        // its new connections would evict those of other addresses instead.
        for members in order.chunk_by(|one, other| one.0 == other.0) {
            let (group, Reverse(most), ..) = members[0];
            let due = members.iter().take_while(|&&(_, Reverse(left_at_address), is_new, ..)| {
                left_at_address > most / 2 && !is_new
            });
            let due = &members[..due.count()];

            // Otherwise one new connection would protect all those of the next group.
            if !due.is_empty() {
                return due.iter().rev().map(|&(.., number)| (number, group)).collect();
            }
        }
        Vec::new()
    }
}

impl EvictionClass {
    fn classify(connection: &ClientConnection, is_auth_enabled: bool) -> Option<EvictionClass> {
        if connection.evicted.is_cancelled() {
            None
        } else if connection.open_calls.get() == 0 {
            Some(EvictionClass::Idle)
        } else if is_auth_enabled && !connection.has_had_user.load(Ordering::Relaxed) {
            Some(EvictionClass::Anonymous)
        } else if connection.is_http1.load(Ordering::Relaxed)
            && connection.accounts.calls.held() > BULKY_BYTES
            && lock(&connection.last_used).elapsed() >= GRACE_PERIOD
        {
            Some(EvictionClass::Bulky)
        } else {
            None
        }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut state = lock(&self.table.state);
        state.open.remove(&self.connection.number);
        drop(state.memory.split(CONNECTION_BYTES));
        drop(state);
        self.table.closed.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use balsa_budget::{Limits, Pool};
    use balsa_kv_service::MemoryLimit;
    use balsa_kv_service::server::Pools;
    use futures_util::FutureExt as _;
    use http::HeaderMap;

    use super::*;
    use crate::call::Call;
    use crate::clients::ClientRegistry;
    use crate::slow::SlowThresholds;

    const MINUTE: Duration = Duration::from_secs(60);

    struct Port {
        table: Arc<ConnectionTable>,
        clients: Arc<ClientRegistry>,
        /// The pool of the table, with room for 90 connections.
        pool: Pool,
    }

    impl Port {
        fn new(max_connections: usize, is_auth_enabled: bool) -> Port {
            let common = 90 * CONNECTION_BYTES;
            let pool = Pool::new(Limits { common, reserve: 0, share: u64::MAX, minimum: 0 });
            let memory = pool.account().empty_permit();
            let table = ConnectionTable::new(max_connections, memory, move || is_auth_enabled);
            Port { table, clients: Arc::new(ClientRegistry::new(Arc::default())), pool }
        }

        /// Opens a connection from 10.0.0.`host`, which stays until it is evicted.
        async fn connect(&self, host: u8) -> Arc<ClientConnection> {
            let address = Some(([10, 0, 0, host], 1).into());
            let accounts = Pools::new(MemoryLimit::from_bytes(0)).accounts();
            let connection = self.clients.open(address, accounts, SlowThresholds::default());
            let slot = self.table.admit(Arc::clone(&connection)).await;
            tokio::spawn(async move {
                slot.connection.evicted.cancelled().await;
                drop(slot);
            });
            connection
        }

        async fn connect_busy(&self, host: u8) -> Arc<Call> {
            begin_call(&self.connect(host).await)
        }
    }

    fn begin_call(connection: &Arc<ClientConnection>) -> Arc<Call> {
        Call::begin(connection, &HeaderMap::new()).expect("there is room for a call")
    }

    #[tokio::test(start_paused = true)]
    async fn the_address_with_most_idle_connections_loses_its_least_recently_used() {
        let port = Port::new(5, false);
        let mut idle = Vec::new();
        for host in [1, 2, 2, 2] {
            idle.push(port.connect(host).await);
            sleep(MINUTE).await;
        }
        drop(begin_call(&idle[1]));
        let mut calls = vec![port.connect_busy(2).await];

        for victim in [2, 3, 0, 1] {
            assert!(!idle[victim].evicted.is_cancelled(), "{victim} was evicted too early");
            calls.push(port.connect_busy(3).await);
            assert!(idle[victim].evicted.is_cancelled(), "{victim} was not evicted");
        }
        assert!(timeout(MINUTE, port.connect(4)).await.is_err(), "all connections are busy");

        calls.pop();
        timeout(MINUTE, port.connect(4)).await.expect("a connection has become idle");
    }

    #[tokio::test(start_paused = true)]
    async fn a_flood_evicts_only_its_own_connections_and_none_at_once() {
        let port = Port::new(4, false);
        let other = port.connect(1).await;
        sleep(MINUTE).await;

        let start = Instant::now();
        for _ in 0..3 * 5 {
            port.connect(2).await;
        }
        assert!(!other.evicted.is_cancelled());
        assert!(start.elapsed() >= 4 * GRACE_PERIOD);
    }

    #[tokio::test(start_paused = true)]
    async fn only_an_http1_connection_is_evicted_for_the_memory_of_its_call() {
        let port = Port::new(3, false);
        let small = port.connect_busy(1).await;
        let bulky = port.connect_busy(1).await;
        let grpc = port.connect_busy(1).await;
        for call in [&small, &bulky] {
            call.connection.is_http1.store(true, Ordering::Relaxed);
        }
        let _buffers = [&bulky, &grpc].map(|call| {
            call.connection.accounts.calls.try_acquire(BULKY_BYTES).expect("the pool has room")
        });

        let _new = timeout(MINUTE, port.connect_busy(2)).await.expect("a connection is evicted");
        assert!(bulky.connection.evicted.is_cancelled());
        assert!(timeout(MINUTE, port.connect(2)).await.is_err(), "the others stay");
    }

    #[tokio::test(start_paused = true)]
    async fn with_authentication_only_the_call_of_a_user_keeps_a_connection() {
        let port = Port::new(3, true);
        let user = port.connect_busy(1).await;
        user.set_user("alice");
        let anonymous = port.connect_busy(1).await;
        let idle = port.connect(1).await;
        sleep(MINUTE).await;

        let mut calls = Vec::new();
        for victim in [&idle, &anonymous.connection] {
            assert!(!victim.evicted.is_cancelled());
            let call = port.connect_busy(2).await;
            call.set_user("bob");
            calls.push(call);
            assert!(victim.evicted.is_cancelled());
        }
        assert!(timeout(MINUTE, port.connect(3)).await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_idle_connection_does_not_protect_anonymous_calls() {
        let port = Port::new(2, true);
        let anonymous = port.connect_busy(1).await;
        sleep(MINUTE).await;
        let new = port.connect(1).await;

        port.connect(2).await;
        assert!(anonymous.connection.evicted.is_cancelled());
        assert!(!new.evicted.is_cancelled());
    }

    #[tokio::test(start_paused = true)]
    async fn idle_connections_leave_their_memory_to_calls() {
        let port = Port::new(usize::MAX, false);
        tokio::spawn(Arc::clone(&port.table).keep_headroom());
        while tokio::task::unconstrained(port.connect(1)).now_or_never().is_some() {}
        assert_eq!(port.pool.usage().used, 80 * CONNECTION_BYTES);
        sleep(MINUTE).await;
        assert_eq!(port.clients.evicted.get(), 0);

        let mut calls = Vec::new();
        for _ in 0..80 {
            calls.push(port.pool.account().try_acquire(CONNECTION_BYTES).expect("there is room"));
            sleep(2 * CHECK_INTERVAL).await;
        }
    }
}
