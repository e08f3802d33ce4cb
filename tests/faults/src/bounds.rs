//! The limits that Balsa must keep in each fixed row. They do not depend on what etcd does.
//!
//! The numbers follow from the load. In the usual 24 s of a fault, the client that knows all
//! endpoints sends about 1,000 calls, and the pinned clients together send as many. So each of the
//! two sends 14 calls per second to each member, and loses about 340 calls to a member that does
//! not serve at all.

/// The limits of one row.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Bound {
    /// The failed calls of the client that knows all endpoints.
    pub balanced_failures: usize,
    /// The failed calls and late events of the pinned clients at the healthy members.
    pub pinned_failures: usize,
    /// The longest outage of any of these clients.
    pub outage_ms: i64,
}

/// The bound of the fixed row with this name.
///
/// # Panics
///
/// If the row has no bound.
pub(crate) fn of(row: &str) -> Bound {
    let (balanced_failures, pinned_failures, outage_seconds) = match row {
        // No call fails.
        "ca-renewed" | "ca-replaced" | "cert-renewed" | "dns-dead" => (0, 0, 1),
        "low-files" | "low-memory" | "low-space" => (0, 0, 1),
        "volume-follower" | "volume-leader" | "volume-all" => (0, 0, 1),
        "sync-100ms-follower" | "sync-100ms-leader" | "sync-100ms-all" => (0, 0, 1),
        "sync-800ms-follower" | "sync-800ms-leader" => (0, 0, 1),
        "sync-2s-follower" | "sync-2s-leader" => (0, 0, 1),
        "stalls-follower" | "stalls-leader" => (0, 0, 1),
        "delay-follower" | "cpu-follower" => (0, 0, 1),
        "delay-leader" | "delay-all" | "cpu-leader" | "sync-800ms-all" => (0, 0, 2),
        "hang-follower" | "hang-leader" => (0, 0, 2),
        "loss-5pct-leader" => (0, 0, 3),
        "stalls-all" | "cpu-all" => (0, 0, 4),
        "sync-2s-all" => (0, 0, 5),

        // A member stops or restarts, and the calls in flight at that member may fail.
        "kill" | "dns-slow" | "errors-follower" | "errors-leader" => (5, 0, 1),
        "move" | "dns-stale" | "cert-snapshot" => (5, 0, 2),
        "kill-sync-800ms" => (20, 0, 5),

        // One member cannot serve, or serves slowly, but its clients can still reach it.
        "cut-follower" | "mtu-follower" | "narrow-follower" => (400, 0, 1),
        "cut-leader" | "cut-to-leader" | "narrow-leader" => (400, 0, 2),
        "mtu-leader" | "mtu-to-leader" | "mtu-from-leader" => (400, 0, 4),
        "loss-follower" => (50, 0, 1),
        "loss-leader" => (50, 0, 5),

        // The cluster needs several seconds to find a way around the fault.
        "cut-one-link" | "firewall-from-follower" | "firewall-to-leader" => (120, 250, 9),
        "kill-sync-2s" => (400, 300, 14),

        // No majority is healthy. The cluster may refuse to serve until shortly after the fault.
        "hang-all" => (30, 30, 25),
        "loss-all" => (150, 150, 10),
        "narrow-all" => (600, 800, 20),
        "cert-expired" | "cert-wrong" => (250, 250, 12),
        "cut-all" | "errors-all" | "mtu-all" => (1000, 1000, 30),

        _ => panic!("the row {row} has no bound"),
    };
    Bound { balanced_failures, pinned_failures, outage_ms: outage_seconds * 1000 }
}
