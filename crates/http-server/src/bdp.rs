//! Delays the acknowledgement of the pings with which the Go gRPC client estimates the
//! bandwidth-delay product (BDP).
//!
//! The Go client uses these pings to size its receive window. It sends a ping whenever it receives
//! data and has no BDP ping outstanding. The bytes that arrive before the acknowledgement form a
//! *sample*. If a sample nearly fills the window and shows the highest bandwidth so far, the client
//! grows the window to twice the sample. It stops pinging when the window reaches 16 MiB.
//!
//! A sample that is much smaller than the window cannot grow the window, and does harm in two ways:
//!
//! - At ordinary request rates, every response and every watch event causes a ping, which wakes
//!   both the client and the server a second time.
//! - A short burst shows a higher bandwidth than a busy connection ever reaches. Later samples
//!   never beat that record, so the window stays small when round trips get longer under load, and
//!   the client's watches fall behind.
//!
//! To avoid small samples, the server acknowledges a BDP ping only after it has sent a whole window
//! of data since the previous acknowledgement. The delay is harmless: no call waits for the ping,
//! and the ping has no timeout. A transfer that is limited by the window sends that much data
//! within one round trip anyway. Other pings, such as keepalives, are acknowledged immediately.

use crate::window::DEFAULT_WINDOW;

/// The complete frame of a BDP ping. Its payload is `bdpPing` in grpc-go's
/// `internal/transport/bdp_estimator.go`.
pub(crate) const BDP_PING: &[u8] = &[0, 0, 8, 6, 0, 0, 0, 0, 0, 2, 4, 16, 16, 9, 14, 7, 7];

const SETTINGS_INITIAL_WINDOW_SIZE: u16 = 0x4;

/// Decides when to acknowledge a connection's BDP ping. In the methods, `sent` is the total number
/// of bytes written to the client so far.
#[derive(Debug)]
pub(crate) struct BdpSample {
    /// The client's receive window, in bytes.
    window: u64,
    /// The total number of bytes that had been written to the client when the previous sample
    /// ended.
    start: u64,
    has_ping: bool,
}

impl BdpSample {
    pub(crate) fn new() -> BdpSample {
        BdpSample { window: DEFAULT_WINDOW, start: 0, has_ping: false }
    }

    /// Learns the client's window from the payload of a SETTINGS frame.
    pub(crate) fn read_settings(&mut self, payload: &[u8]) {
        let (settings, _) = payload.as_chunks::<6>();
        for &[high, low, value @ ..] in settings {
            if u16::from_be_bytes([high, low]) == SETTINGS_INITIAL_WINDOW_SIZE {
                self.window = u32::from_be_bytes(value).into();
            }
        }
    }

    /// Defers the acknowledgement of a BDP ping. Returns `false` if another ping is already
    /// deferred.
    pub(crate) fn defer_ping(&mut self) -> bool {
        !std::mem::replace(&mut self.has_ping, true)
    }

    /// Whether a ping is deferred, and enough data has been sent to acknowledge it.
    pub(crate) fn is_complete(&self, sent: u64) -> bool {
        self.has_ping && sent >= self.start + self.window
    }

    /// Begins the next sample.
    pub(crate) fn restart(&mut self, sent: u64) {
        self.start = sent;
        self.has_ping = false;
    }
}
