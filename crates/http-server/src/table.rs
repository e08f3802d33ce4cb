//! The open connections of a port: admitting new ones, and evicting others to make room.
//!
//! A connection needs a file descriptor, and memory from the pool for calls, which it is charged
//! before its TLS handshake. When either runs out, a new connection takes the place of others, in
//! this order:
//!
//! 1. Connections without an open call.
//! 2. If authentication is on, and on the metrics port, connections that have never had a user.
//!    Anybody can keep a call open, for example by not reading its response.
//! 3. HTTP/1 connections that hold much memory, and have not begun a call lately. Their clients may
//!    be gone: HTTP/1 is not read while a request waits, so the end of the connection stays queued
//!    behind the unread bytes, on the client's machine.
//!
//! In each group, the address with the most connections loses its least recently used one. So a
//! flood displaces its own connections. All other connections stay open, unless the node itself
//! needs their descriptors.
//!
//! A connection is spared during its first second, so a flood soon has to wait for itself. An
//! address with fewer connections does not wait for that.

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
use crate::server::HTTP1_BUFFER_BYTES;

/// The resident memory of a quiet connection with jemalloc, in bytes. The libraries allocate 16 KiB
/// more, which stay untouched until there is traffic. The socket is charged for that.
const CONNECTION_BYTES: u64 = 20 << 10;

/// The same for a quiet TLS session. Before that, both together cover a handshake that receives up
/// to [`USUAL_HANDSHAKE_BYTES`].
const TLS_SESSION_BYTES: u64 = 12 << 10;
const USUAL_HANDSHAKE_BYTES: usize = 8 << 10;
/// A handshake may keep its bytes as they were received, parsed, and for the client's signature.
const HANDSHAKE_COPIES: u64 = 3;

/// A connection is admitted only if the pool has room for this fraction of what all connections
/// hold. Otherwise they could leave nothing for their calls.
const ADMISSION_HEADROOM_DIVISOR: u64 = 8;
/// When calls leave less room than this fraction, connections are evicted for them.
const EVICTION_HEADROOM_DIVISOR: u64 = 16;

/// How long a new connection is safe from eviction. Without this, clients that compete for the last
/// slot would evict each other before their first request.
const GRACE_PERIOD: Duration = Duration::from_secs(1);

/// An HTTP/1 connection that holds more bytes of the pool has received a large request. Its two
/// buffers alone take less.
const BULKY_BYTES: u64 = 3 * HTTP1_BUFFER_BYTES as u64;

/// How often the connections are sorted for eviction, at most, and the headroom is checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The connections of the sockets that share a limit.
pub struct ConnectionTable {
    max_connections: AtomicUsize,
    /// Whether only the call of a user protects a connection.
    requires_user: Box<dyn Fn() -> bool + Send + Sync>,
    state: Mutex<TableState>,
    /// Notified when a connection has closed by itself.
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
    /// By number.
    open: BTreeMap<u64, OpenConnection>,
    open_by_address: BTreeMap<Option<IpAddr>, usize>,
    /// One permit for all connections. Separate permits of one account would get only half of the
    /// pool, and those of separate accounts would use up the reserve for calls.
    memory: Permit,
    candidates: Candidates,
    sorted_at: Option<Instant>,
}

#[derive(Clone)]
struct OpenConnection {
    connection: Arc<ClientConnection>,
    admitted_at: Instant,
    /// Its part of [`TableState::memory`].
    bytes: u64,
    closed: CancellationToken,
}

/// The numbers of the connections to evict before they are sorted again, the next one last.
#[derive(Default)]
struct Candidates {
    due: Vec<(u64, EvictionClass)>,
    /// Those of the address with the most, however new they are.
    crowd: Vec<(u64, EvictionClass)>,
}

/// Why a connection may be evicted. Earlier groups go first.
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
    /// An empty table, which resizes `memory` to cover its connections.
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

    /// Changes the limit for new connections.
    pub fn set_max_connections(&self, max_connections: usize) {
        self.max_connections.store(max_connections, Ordering::Relaxed);
    }

    /// Evicts all connections beyond this number. If the usual candidates are too few, the newest
    /// of those in use follow.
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

    /// Waits until there is room for a connection. From then on, the connection must close as soon
    /// as it is [evicted](ClientConnection::evicted).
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
            // Nothing signals that a call has ended, or that the pool has room again.
            let _ = timeout(CHECK_INTERVAL, self.vacancy.notified()).await;
        }
    }

    /// Evicts connections whenever calls need their memory. Never returns.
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

    /// Inserts a connection, and returns those that it replaces. It takes their place before they
    /// have closed, since another one would get there first otherwise.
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
            // One without TLS frees less than one with TLS needs.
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
    /// Takes `bytes` more from the pool, if it then still has room for a fraction of the total.
    fn reserve(&mut self, bytes: u64, headroom_divisor: u64) -> bool {
        let total = self.memory.amount() + bytes;
        self.memory.try_resize(total + total / headroom_divisor) && self.memory.try_resize(total)
    }

    /// The next connection to evict. If that is for a new connection, `own` is the number of those
    /// that its address has.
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

            // It may have closed or begun a call since.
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
            && connection.accounts.calls.held() > BULKY_BYTES
            && lock(&connection.last_used).elapsed() >= GRACE_PERIOD
        {
            Some(EvictionClass::Bulky)
        } else {
            None
        }
    }
}

impl Slot {
    /// Charges the connection for a TLS handshake that has received this many bytes. Returns whether
    /// there is room. The charge stays, since the session keeps the client's certificates.
    pub(crate) fn reserve_handshake(&self, received: usize) -> bool {
        let Some(unusual) = received.checked_sub(USUAL_HANDSHAKE_BYTES) else { return true };
        let needed = CONNECTION_BYTES + TLS_SESSION_BYTES + HANDSHAKE_COPIES * unusual as u64;

        let address = self.connection.address.map(|address| address.ip());
        let requires_user = (self.table.requires_user)();
        let mut state = lock(&self.table.state);
        let more = needed.saturating_sub(state.open[&self.connection.number].bytes);

        if more > 0 && !state.reserve(more, ADMISSION_HEADROOM_DIVISOR) {
            // As at admission, so that a flood keeps no client with a long chain out.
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
            let accounts = crate::test_pools().accounts();
            let connection = self.clients.open(address, accounts, None);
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
        let accounts = crate::test_pools().accounts();
        let connection = port.clients.open(None, accounts, None);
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
