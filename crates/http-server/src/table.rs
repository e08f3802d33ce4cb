//! Tracks the open connections of a port. It admits new connections, and evicts existing
//! connections to make room.
//!
//! A connection needs a file descriptor and some memory from the `calls` pool. The memory is
//! charged before the TLS handshake. When descriptors or memory run out, a new connection evicts
//! existing connections, in this order:
//!
//! 1. Idle connections, which have no open call.
//! 2. Connections on which no user has ever authenticated. An open call does not protect them,
//!    because anybody can keep a call open, for example by not reading its response. This group
//!    exists only if authentication is enabled, and on the metrics port.
//! 3. HTTP/1 connections that hold a lot of memory and have not started a call recently. Their
//!    clients may have disconnected unnoticed: the server does not read while a request waits, so
//!    the client's FIN stays queued behind the rest of its request.
//!
//! Within each group, the IP address with the most connections loses its least recently used
//! connection. A flood from one address therefore evicts its own connections. A connection outside
//! these groups is closed only if the node needs its descriptor for the node's own files.
//!
//! A connection is protected from eviction during its first second. This throttles a flood, because
//! each new connection of the flood must wait until an earlier connection is a second old. A client
//! from an address with fewer connections does not wait: it may evict even the flood's protected
//! connections.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use balsa_memory_budget::Permit;
use balsa_panics::lock;
use balsa_sockets::listener::LogLimit;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::clients::ClientConnection;

/// The maximum size of an HTTP/1 connection's read buffer and of its write buffer, in bytes. This
/// also limits the size of a request's headers.
pub(crate) const HTTP1_BUFFER_BYTES: usize = 64 << 10;

/// The resident memory of a connection without traffic, in bytes, as measured with jemalloc.
///
/// The protocol libraries allocate another 16 KiB, which becomes resident only when there is
/// traffic. The `socket` module charges for that memory.
const CONNECTION_BYTES: u64 = 20 << 10;

/// The additional resident memory of a TLS connection without traffic, in bytes. A handshake needs
/// no further reservation unless it receives more than [`USUAL_HANDSHAKE_BYTES`].
const TLS_SESSION_BYTES: u64 = 12 << 10;
const USUAL_HANDSHAKE_BYTES: usize = 8 << 10;
/// A TLS handshake may keep three copies of the received data: the raw bytes, the parsed messages,
/// and the transcript for verifying the client's signature.
const HANDSHAKE_COPIES: u64 = 3;

/// A new connection is admitted only if one eighth of the memory that all connections hold is still
/// free in the pool.
///
/// Without this headroom, connections could fill the pool and leave nothing for their calls. For
/// example, if connections hold 80 MiB, another 10 MiB must be free.
const ADMISSION_HEADROOM_DIVISOR: u64 = 8;
/// Connections are evicted to make room for calls when the pool's free memory falls below one
/// sixteenth of the memory that all connections hold. For example, if connections hold 80 MiB,
/// eviction starts when less than 5 MiB is free.
const EVICTION_HEADROOM_DIVISOR: u64 = 16;

/// How long a new connection is safe from eviction. Without this, clients that compete for the last
/// slot would evict each other before their first request.
const GRACE_PERIOD: Duration = Duration::from_secs(1);

/// The memory use above which an HTTP/1 connection counts as bulky, and may be evicted. Its read
/// and write buffers alone take less, so such a connection must have received a large request.
const BULKY_BYTES: u64 = 3 * HTTP1_BUFFER_BYTES as u64;

/// How often the free memory is checked. The list of eviction candidates is also sorted at most
/// this often.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The open connections of one or more listening sockets that share a connection limit.
pub struct ConnectionTable {
    max_connections: AtomicUsize,
    /// Returns whether the port requires authentication. If it does, a connection on which no user
    /// has authenticated may be evicted even while it has an open call.
    requires_user: Box<dyn Fn() -> bool + Send + Sync>,
    state: Mutex<TableState>,
    /// Notified when a connection closes without having been evicted.
    vacancy: Notify,
    log: LogLimit,
}

impl std::fmt::Debug for ConnectionTable {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut table = f.debug_struct("ConnectionTable");
        table.field("max_connections", &self.max_connections).finish_non_exhaustive()
    }
}

struct TableState {
    /// The open connections, by their number.
    open: BTreeMap<u64, OpenConnection>,
    open_by_address: BTreeMap<Option<IpAddr>, usize>,
    /// One permit for the memory of all connections.
    ///
    /// A separate permit per connection would not work. If all those permits belonged to one
    /// account, the per-account limit would restrict them to half of the pool. If each permit had
    /// its own account, the connections would use up the pool's reserve, which is meant for calls.
    memory: Permit,
    candidates: Candidates,
    sorted_at: Option<Instant>,
}

#[derive(Clone)]
struct OpenConnection {
    connection: Arc<ClientConnection>,
    admitted_at: Instant,
    /// This connection's part of [`TableState::memory`].
    bytes: u64,
    closed: CancellationToken,
}

/// The ids of the connections to evict next. The lists are cached, because sorting them is
/// expensive. Each list is consumed from its end.
#[derive(Default)]
struct Candidates {
    due: Vec<(u64, EvictionClass)>,
    /// The evictable connections of one IP address: the address that has the most of them. This
    /// list includes connections that are still in their [`GRACE_PERIOD`].
    crowd: Vec<(u64, EvictionClass)>,
}

/// Why a connection may be evicted. Connections of an earlier variant are evicted first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum EvictionClass {
    Idle,
    Anonymous,
    Bulky,
}

/// A connection's place in the table. Drop it after the socket is closed.
pub(crate) struct Slot {
    pub connection: Arc<ClientConnection>,
    table: Arc<ConnectionTable>,
}

impl ConnectionTable {
    /// Creates an empty table. The table resizes the permit `memory` as connections open and close.
    ///
    /// While `requires_user` returns `true`, a connection on which no user has authenticated may be
    /// evicted even during a call.
    pub fn new(
        max_connections: usize,
        memory: Permit,
        requires_user: impl Fn() -> bool + Send + Sync + 'static,
    ) -> Arc<ConnectionTable> {
        let state = TableState {
            open: BTreeMap::new(),
            open_by_address: BTreeMap::new(),
            memory,
            candidates: Candidates::default(),
            sorted_at: None,
        };
        Arc::new(ConnectionTable {
            max_connections: max_connections.into(),
            requires_user: Box::new(requires_user),
            state: Mutex::new(state),
            vacancy: Notify::new(),
            log: LogLimit::default(),
        })
    }

    /// Sets the maximum number of connections. The limit is checked when a new connection arrives,
    /// so lowering it closes nothing by itself; see [`ConnectionTable::shrink_to`].
    pub fn set_max_connections(&self, max_connections: usize) {
        self.max_connections.store(max_connections, Ordering::Relaxed);
    }

    /// Evicts connections until at most `count` remain. The usual candidates, such as idle
    /// connections, are evicted first. If that is not enough, active connections are evicted too,
    /// newest first.
    pub fn shrink_to(&self, count: usize) {
        let requires_user = (self.requires_user)();
        let mut state = lock(&self.state);
        let stays = |open: &&OpenConnection| !open.connection.evicted.is_cancelled();
        if state.open.len() <= count {
            return;
        }
        for _ in count..state.open.values().filter(stays).count() {
            let victim = state.next_victim(requires_user, Some(0));
            victim.as_ref().or(state.open.values().rfind(stays)).inspect(|victim| victim.evict());
        }
    }

    /// Waits until there is room for a connection, and adds it to the table. The caller must close
    /// the connection as soon as it is [evicted](ClientConnection::evicted).
    pub(crate) async fn admit(
        self: &Arc<Self>,
        connection: Arc<ClientConnection>,
        may_use_tls: bool,
    ) -> Slot {
        let bytes = CONNECTION_BYTES + if may_use_tls { TLS_SESSION_BYTES } else { 0 };
        loop {
            if let Some(victims) = self.try_insert(&connection, bytes) {
                let slot = Slot { connection, table: Arc::clone(self) };
                evict(victims).await;
                return slot;
            }
            // Poll with a timeout, because there is no notification when a call ends or the pool
            // has room again.
            let _ = timeout(CHECK_INTERVAL, self.vacancy.notified()).await;
        }
    }

    /// Evicts connections whenever too little memory is left for calls. Never returns.
    pub async fn keep_headroom(self: Arc<Self>) {
        loop {
            let has_room = lock(&self.state).reserve(0, EVICTION_HEADROOM_DIVISOR);
            let requires_user = (self.requires_user)();
            let victim =
                if has_room { None } else { lock(&self.state).next_victim(requires_user, None) };
            match victim {
                Some(victim) => evict(vec![victim]).await,
                None => sleep(CHECK_INTERVAL).await,
            }
        }
    }

    /// Inserts a connection, and returns the connections that must be evicted for it. Returns
    /// `None` if there is no room and nothing can be evicted.
    ///
    /// The connection is inserted before the evicted connections have closed. Otherwise another new
    /// connection could take the freed slot first.
    fn try_insert(
        &self,
        connection: &Arc<ClientConnection>,
        bytes: u64,
    ) -> Option<Vec<OpenConnection>> {
        let address = connection.address.map(|address| address.ip());
        let requires_user = (self.requires_user)();
        let mut state = lock(&self.state);
        let open = state.open.len();
        let max_connections = self.max_connections.load(Ordering::Relaxed);

        let mut victims = Vec::new();
        if open >= max_connections || !state.reserve(bytes, ADMISSION_HEADROOM_DIVISOR) {
            if let Some(times) = self.log.count(std::time::Instant::now()) {
                let resource = if open < max_connections { "memory" } else { "connections" };
                tracing::warn!(open, resource, times, "the limit of client connections is reached");
            }

            let own = state.open_by_address.get(&address).copied().unwrap_or(0);
            let first = state.next_victim(requires_user, Some(own))?;
            // A plaintext connection frees less memory than a TLS connection needs, so a second
            // victim may be necessary.
            let second = (first.bytes < bytes).then(|| state.next_victim(requires_user, Some(own)));
            victims.push(first);
            victims.extend(second.flatten());

            let total = state.memory.amount() + bytes;
            state.memory.force_resize(total);
        }

        let entry = OpenConnection {
            connection: Arc::clone(connection),
            admitted_at: Instant::now(),
            bytes,
            closed: CancellationToken::new(),
        };
        state.open.insert(connection.number, entry);
        *state.open_by_address.entry(address).or_default() += 1;
        Some(victims)
    }
}

/// Evicts connections, and waits for them to close.
async fn evict(victims: Vec<OpenConnection>) {
    victims.iter().for_each(OpenConnection::evict);
    for victim in victims {
        let _ = timeout(CHECK_INTERVAL, victim.closed.cancelled()).await;
    }
}

impl OpenConnection {
    /// Tells the connection to close.
    fn evict(&self) {
        self.connection.clients.evicted.add(1);
        self.connection.evicted.cancel();
    }
}

impl TableState {
    /// Tries to reserve `bytes` more for connections, and returns whether it succeeded.
    ///
    /// The pool must keep some headroom afterwards: at least the memory of all connections divided
    /// by `headroom_divisor`.
    fn reserve(&mut self, bytes: u64, headroom_divisor: u64) -> bool {
        let total = self.memory.amount() + bytes;
        self.memory.try_resize(total + total / headroom_divisor) && self.memory.try_resize(total)
    }

    /// Picks the next connection to evict.
    ///
    /// If the eviction makes room for a new connection, `own` is the number of open connections
    /// from the new connection's IP address. If another address has clearly more evictable
    /// connections than that, they may be picked even during their [`GRACE_PERIOD`].
    fn next_victim(&mut self, requires_user: bool, own: Option<usize>) -> Option<OpenConnection> {
        // Sorting for every eviction would let a flood keep a thread busy.
        if self.sorted_at.is_none_or(|sorted_at| sorted_at.elapsed() >= CHECK_INTERVAL) {
            self.candidates = self.sort_candidates(requires_user);
            self.sorted_at = Some(Instant::now());
        }

        loop {
            let Candidates { due, crowd } = &mut self.candidates;
            let is_outnumbered = own.is_some_and(|own| own + 1 < crowd.len());
            let (number, group) = due.pop().or_else(|| crowd.pop_if(|_| is_outnumbered))?;

            // Check the candidate again, because it may have closed or started a call since the
            // sort.
            if let Some(open) = self.open.get(&number)
                && EvictionClass::classify(&open.connection, requires_user)
                    .is_some_and(|now| now <= group)
            {
                return Some(open.clone());
            }
        }
    }

    fn sort_candidates(&self, requires_user: bool) -> Candidates {
        let now = Instant::now();
        let mut by_address = BTreeMap::<_, Vec<_>>::new();

        for (number, OpenConnection { connection, admitted_at, .. }) in &self.open {
            if let Some(group) = EvictionClass::classify(connection, requires_user) {
                let address = connection.address.map(|address| address.ip());
                let is_new = now < *admitted_at + GRACE_PERIOD;
                let last_used = *lock(&connection.last_used);
                by_address.entry((group, address)).or_default().push((is_new, last_used, *number));
            }
        }

        let mut order = Vec::new();
        let mut crowds = BTreeMap::<_, Vec<_>>::new();
        for ((group, address), mut connections) in by_address {
            connections.sort_unstable();
            for (position, &(is_new, last_used, number)) in connections.iter().enumerate() {
                let left_at_address = connections.len() - position;
                order.push((group, Reverse(left_at_address), is_new, last_used, number));
                crowds.entry(address).or_default().push((number, group));
            }
        }

        order.sort_unstable();
        let mut crowd = crowds.into_values().max_by_key(Vec::len).unwrap_or_default();
        crowd.reverse();

        // Use only the front of the order, until the busiest address has lost half of its
        // connections. A flood replaces the connections that it loses, so the rest of the order
        // would soon be outdated. Also stop at the first connection in its grace period, because
        // skipping a flood's new connections would evict those of other addresses instead.
        for members in order.chunk_by(|one, other| one.0 == other.0) {
            let (group, Reverse(most), ..) = members[0];
            let due = members.iter().take_while(|&&(_, Reverse(left_at_address), is_new, ..)| {
                left_at_address > most / 2 && !is_new
            });
            let due = &members[..due.count()];

            // If this group has no candidate, try the next group. Otherwise a single new connection
            // would protect all connections of the later groups.
            if !due.is_empty() {
                let due = due.iter().rev().map(|&(.., number)| (number, group)).collect();
                return Candidates { due, crowd };
            }
        }
        Candidates { due: Vec::new(), crowd }
    }
}

impl EvictionClass {
    fn classify(connection: &ClientConnection, requires_user: bool) -> Option<EvictionClass> {
        if connection.evicted.is_cancelled() {
            None
        } else if connection.open_calls.get() == 0 {
            Some(EvictionClass::Idle)
        } else if requires_user && !connection.has_had_user.load(Ordering::Relaxed) {
            Some(EvictionClass::Anonymous)
        } else if connection.is_http1.load(Ordering::Relaxed)
            && connection
                .all_clients()
                .iter()
                .map(|client| client.accounts.calls.held())
                .sum::<u64>()
                > BULKY_BYTES
            && lock(&connection.last_used).elapsed() >= GRACE_PERIOD
        {
            Some(EvictionClass::Bulky)
        } else {
            None
        }
    }
}

impl Slot {
    /// Charges the connection for a TLS handshake that has received this many bytes. Returns
    /// whether there is enough memory.
    ///
    /// The charge remains after the handshake, because the session keeps the client's certificates.
    pub(crate) fn reserve_handshake(&self, received: usize) -> bool {
        let Some(unusual) = received.checked_sub(USUAL_HANDSHAKE_BYTES) else { return true };
        let needed = CONNECTION_BYTES + TLS_SESSION_BYTES + HANDSHAKE_COPIES * unusual as u64;

        let address = self.connection.address.map(|address| address.ip());
        let requires_user = (self.table.requires_user)();
        let mut state = lock(&self.table.state);
        let more = needed.saturating_sub(state.open[&self.connection.number].bytes);

        if more > 0 && !state.reserve(more, ADMISSION_HEADROOM_DIVISOR) {
            // Evict other connections, as for a new connection, so that a flood cannot lock out a
            // client with a long certificate chain.
            let own = state.open_by_address.get(&address).copied();
            let mut freed = 0;
            while freed < more {
                let Some(victim) = state.next_victim(requires_user, own) else { return false };
                victim.evict();
                freed += victim.bytes;
            }
            let total = state.memory.amount() + more;
            state.memory.force_resize(total);
        }

        state.open.entry(self.connection.number).and_modify(|open| open.bytes += more);
        true
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let address = self.connection.address.map(|address| address.ip());
        let mut state = lock(&self.table.state);
        let open = state.open.remove(&self.connection.number).expect("a slot is in its table");
        if let Some(count @ 2..) = state.open_by_address.remove(&address) {
            state.open_by_address.insert(address, count - 1);
        }
        drop(state.memory.split(open.bytes));
        drop(state);

        open.closed.cancel();
        if !self.connection.evicted.is_cancelled() {
            self.table.vacancy.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use balsa_memory_budget::{Limits, Pool};
    use futures_util::FutureExt as _;
    use http::HeaderMap;

    use super::*;
    use crate::call::Call;
    use crate::clients::ClientRegistry;

    const MINUTE: Duration = Duration::from_secs(60);

    struct Port {
        table: Arc<ConnectionTable>,
        clients: Arc<ClientRegistry>,
        /// The pool of the table, with room for 90 connections.
        pool: Pool,
    }

    impl Port {
        fn new(max_connections: usize, requires_user: bool) -> Port {
            let common = 90 * CONNECTION_BYTES;
            let pool = Pool::new(Limits { common, reserve: 0, share: u64::MAX, minimum: 0 });
            let memory = pool.account().empty_permit();
            let table = ConnectionTable::new(max_connections, memory, move || requires_user);
            Port { table, clients: Arc::new(ClientRegistry::default()), pool }
        }

        /// Opens a connection from 10.0.0.`host`, which stays until it is evicted.
        async fn connect(&self, host: u8) -> Arc<ClientConnection> {
            let address = Some(([10, 0, 0, host], 1).into());
            let pools = crate::test_pools();
            let connection = self.clients.open(address, &pools, None);
            let slot = self.table.admit(Arc::clone(&connection), false).await;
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
    async fn a_table_that_shrinks_loses_idle_connections_and_then_the_newest() {
        let port = Port::new(5, false);
        let idle = port.connect(1).await;
        let busy = [port.connect_busy(1).await, port.connect_busy(1).await];
        sleep(MINUTE).await;

        let all = [&idle, &busy[0].connection, &busy[1].connection];
        for (count, evicted) in [(2, [true, false, false]), (1, [true, false, true])] {
            port.table.shrink_to(count);
            assert_eq!(all.map(|connection| connection.evicted.is_cancelled()), evicted);
        }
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
    async fn another_address_does_not_wait_for_a_flood() {
        let port = Arc::new(Port::new(8, true));
        for _ in 0..100 {
            let port = Arc::clone(&port);
            tokio::spawn(async move {
                let call = port.connect_busy(2).await;
                call.connection.evicted.cancelled().await;
            });
        }

        for _ in 0..20 {
            sleep(GRACE_PERIOD / 3).await;
            let start = Instant::now();
            port.connect(1).await.evicted.cancel();
            assert!(start.elapsed() <= CHECK_INTERVAL, "{:?}", start.elapsed());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_large_handshake_is_charged_and_leaves_room_for_calls() {
        let port = Port::new(usize::MAX, false);
        let pools = crate::test_pools();
        let connection = port.clients.open(None, &pools, None);
        let slot = port.table.admit(connection, true).await;

        assert!(slot.reserve_handshake(USUAL_HANDSHAKE_BYTES));
        assert_eq!(port.pool.usage().used, CONNECTION_BYTES + TLS_SESSION_BYTES);
        assert!(slot.reserve_handshake(64 << 10));
        assert_eq!(port.pool.usage().used, 200 << 10);
        assert!(!slot.reserve_handshake((85 * CONNECTION_BYTES / HANDSHAKE_COPIES) as usize));

        drop(slot);
        assert_eq!(port.pool.usage().used, 0);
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
        let _buffers = [&bulky, &grpc]
            .map(|call| call.accounts().calls.try_acquire(BULKY_BYTES).expect("the pool has room"));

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
