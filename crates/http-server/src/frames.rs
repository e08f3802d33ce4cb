//! Scans the frames that an HTTP/2 client sends, before `h2` reads them (RFC 9113, section 4.1).
//!
//! This is the only place where frames are parsed outside of `h2`. The scanner does what `h2` has
//! no setting for:
//!
//! - It limits how many streams a connection opens before it yields to other connections.
//! - It detects header blocks that span several frames, so that their memory can be charged.
//! - It limits the rate of pings, and defers [BDP pings](crate::bdp).
//! - It repairs an [invalid authority](crate::authority).

use std::time::{Duration, Instant};

use crate::authority::replace_authority;
use crate::bdp::{BDP_PING, BdpSample};

/// An HTTP/2 client starts with these bytes, and a SETTINGS frame (RFC 9113, section 3.4).
pub(crate) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// The cost of opening a stream, in bytes of read credit. The read credit is the number of bytes
/// that a connection may read before it yields.
///
/// The length of the HEADERS frame would understate the work, because a few bytes can open a stream
/// and refer to large cached headers.
pub(crate) const STREAM_CREDIT: usize = 1 << 10;

/// The GOAWAY frame for a client that pings too often (RFC 9113, section 6.8). It has the code
/// `ENHANCE_YOUR_CALM` and the text `too_many_pings`, which gRPC clients look for.
pub(crate) const TOO_MANY_PINGS: &[u8] =
    b"\x00\x00\x16\x07\x00\x00\x00\x00\x00\x7f\xff\xff\xff\x00\x00\x00\x0btoo_many_pings";

const HEAD_BYTES: usize = 9;
/// The offset of the type field in a frame header.
const KIND_OFFSET: usize = 3;
/// The maximum size of a frame's payload. Longer frames are invalid, and are left for `h2` to
/// reject.
const MAX_FRAME_BYTES: usize = 16 << 10;

/// Types of frames, and their flags.
pub(crate) const HEADERS: u8 = 0x1;
pub(crate) const END_HEADERS: u8 = 0x4;
const SETTINGS: u8 = 0x4;
const PING: u8 = 0x6;
const ACK: u8 = 0x1;
const CONTINUATION: u8 = 0x9;
/// An unassigned frame type. `h2` discards frames of unknown types (RFC 9113, section 5.5).
const IGNORED: u8 = 0xff;

/// The length of the server's response to a ping.
const PING_ACK_BYTES: u64 = HEAD_BYTES as u64 + 8;
/// How many pings may arrive sooner than the minimum interval before the client is disconnected.
const EARLY_PINGS: u32 = 2;

struct FrameHead {
    length: usize,
    kind: u8,
    flags: u8,
}

impl FrameHead {
    /// Parses the frame header at the start of `bytes`. Returns `None` if the header is incomplete.
    fn parse(bytes: &[u8]) -> Option<FrameHead> {
        let &[high, middle, low, kind, flags, ..] = bytes.first_chunk::<HEAD_BYTES>()?;
        Some(FrameHead { length: u32::from_be_bytes([0, high, middle, low]) as usize, kind, flags })
    }
}

/// Whether a connection that begins with these bytes speaks HTTP/2; `None` until its preface and
/// its first frame have arrived.
pub(crate) fn is_http2(start: &[u8]) -> Option<bool> {
    if !start.iter().zip(PREFACE).all(|(found, expected)| found == expected) {
        return Some(false);
    }

    let frame = start.get(PREFACE.len()..)?;
    let FrameHead { length, .. } = FrameHead::parse(frame)?;
    (length > MAX_FRAME_BYTES || frame.len() >= HEAD_BYTES + length).then_some(true)
}

/// Finds the frame boundaries in the bytes that one client sends, and keeps the state needed to
/// check those frames.
#[derive(Debug)]
pub(crate) struct FrameScanner {
    /// How many more bytes must be skipped to reach the next frame header.
    skip: usize,
    authority: Authority,
    /// Whether any header block has spanned several frames. Clients split a header block only if it
    /// exceeds 16 KiB.
    pub has_split_headers: bool,
    /// Whether the next frame must be a CONTINUATION.
    is_in_header_block: bool,
    pub pings: PingLimit,
    sample: BdpSample,
}

/// Whether the client's `:authority` header is valid. A client sends the same value with every
/// call, so if its first call is valid, later calls are not checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Authority {
    Unknown,
    Valid,
    Invalid,
}

impl FrameScanner {
    /// Creates a scanner for a new connection. Its input must start with the HTTP/2 preface.
    pub(crate) fn new(min_ping_interval: Duration) -> FrameScanner {
        FrameScanner {
            skip: PREFACE.len(),
            authority: Authority::Unknown,
            has_split_headers: false,
            is_in_header_block: false,
            pings: PingLimit { min_interval: min_ping_interval, last: None, early: 0, acked: 0 },
            sample: BdpSample::new(),
        }
    }

    /// Scans received bytes, and returns how many of them may be passed to `h2`.
    ///
    /// The remaining bytes must be scanned again when there is new credit or more input. `sent` is
    /// the number of bytes written to the client so far.
    ///
    /// The scan stops early in two cases. Each HEADERS frame takes [`STREAM_CREDIT`] from `credit`,
    /// and the scan stops before such a frame if no credit is left. It also stops between two
    /// frames if a deferred ping must be inserted there; see [`FrameScanner::take_due_ping`].
    pub(crate) fn scan(&mut self, bytes: &mut [u8], credit: &mut usize, sent: u64) -> usize {
        let mut position = 0;
        loop {
            let skipped = self.skip.min(bytes.len() - position);
            self.skip -= skipped;
            position += skipped;
            if self.is_ping_due(sent) {
                return position;
            }

            let Some(head) = FrameHead::parse(&bytes[position..]) else { return position };
            if head.kind == HEADERS {
                if *credit == 0 || !self.check_authority(&head, &mut bytes[position + HEAD_BYTES..])
                {
                    return position;
                }
                *credit = credit.saturating_sub(STREAM_CREDIT);
                self.has_split_headers |= head.flags & END_HEADERS == 0;
            } else if matches!(head.kind, SETTINGS | PING) && head.length <= MAX_FRAME_BYTES {
                let end = position + HEAD_BYTES + head.length;
                let Some(frame) = bytes.get_mut(position..end) else { return position };
                self.read_control_frame(&head, frame, sent);
            }

            self.is_in_header_block =
                matches!(head.kind, HEADERS | CONTINUATION) && head.flags & END_HEADERS == 0;
            self.skip = HEAD_BYTES + head.length;
        }
    }

    /// Returns the frame of the deferred BDP ping if it is time to acknowledge that ping. The
    /// caller must pass the frame to `h2` right after the bytes scanned so far.
    pub(crate) fn take_due_ping(&mut self, sent: u64) -> Option<&'static [u8]> {
        if !self.is_ping_due(sent) {
            return None;
        }

        self.sample.restart(sent);
        self.pings.count(sent);
        Some(BDP_PING)
    }

    fn is_ping_due(&self, sent: u64) -> bool {
        self.skip == 0 && !self.is_in_header_block && self.sample.is_complete(sent)
    }

    /// Handles a complete SETTINGS or PING frame. `h2` acknowledges every ping that it reads, so a
    /// ping is deferred by changing its frame type to one that `h2` ignores.
    fn read_control_frame(&mut self, head: &FrameHead, frame: &mut [u8], sent: u64) {
        if head.kind == SETTINGS {
            self.sample.read_settings(&frame[HEAD_BYTES..]);
        } else if frame == BDP_PING && self.sample.defer_ping() {
            frame[KIND_OFFSET] = IGNORED;
        } else if head.flags & ACK == 0 {
            self.pings.count(sent);
        }
    }

    /// Repairs the `:authority` of a HEADERS frame if it is invalid. Returns `false` if more of the
    /// payload must arrive first.
    fn check_authority(&mut self, head: &FrameHead, payload: &mut [u8]) -> bool {
        if self.authority == Authority::Valid || head.length > MAX_FRAME_BYTES {
            return true;
        }

        let Some(payload) = payload.get_mut(..head.length) else { return false };
        if replace_authority(payload, head.flags).is_some() {
            self.authority = Authority::Invalid;
        } else if self.authority == Authority::Unknown {
            self.authority = Authority::Valid;
        }
        true
    }
}

/// Limits how often a client may ping while the server sends it nothing else.
///
/// A client that pings more often is disconnected, as by the Go gRPC server. A gRPC client reacts
/// by halving its ping rate. The limit does not apply while the client receives data, because
/// clients then ping to measure the bandwidth.
#[derive(Debug)]
pub(crate) struct PingLimit {
    min_interval: Duration,
    last: Option<Instant>,
    early: u32,
    /// How many bytes the client would have been sent in total if it had been sent only ping
    /// acknowledgements since the last reset of this limit. A higher actual total means that the
    /// server has sent real data, which resets the limit.
    acked: u64,
}

impl PingLimit {
    pub(crate) fn is_exceeded(&self) -> bool {
        self.early > EARLY_PINGS
    }

    fn count(&mut self, sent: u64) {
        if sent > self.acked {
            *self = PingLimit { last: None, early: 0, acked: sent, ..*self };
        }
        self.acked += PING_ACK_BYTES;

        let now = Instant::now();
        if self.last.replace(now).is_some_and(|last| now - last < self.min_interval) {
            self.early += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    /// Whether the limit is exceeded after each ping, if this many bytes were sent before it.
    fn exceeded_after_each<const N: usize>(min_interval: Duration, sent: [u64; N]) -> [bool; N] {
        let mut scanner = FrameScanner::new(min_interval);
        scanner.scan(&mut PREFACE.to_vec(), &mut 1, 0);
        sent.map(|sent| {
            let mut ping = [0, 0, 8, PING, 0, 0, 0, 0, 0, 1, 2, 3, 4, 5, 6, 7, 8];
            assert_eq!(scanner.scan(&mut ping, &mut 1, sent), ping.len());
            scanner.pings.is_exceeded()
        })
    }

    #[test]
    fn the_third_early_ping_exceeds_the_limit() {
        assert_eq!(exceeded_after_each(HOUR, [100, 117, 134, 151]), [false, false, false, true]);
        assert_eq!(exceeded_after_each(HOUR, [100; 4]), [false, false, false, true], "at once");
        assert_eq!(exceeded_after_each(Duration::ZERO, [100; 4]), [false; 4], "none is early");
    }

    #[test]
    fn a_client_may_ping_while_it_receives_data() {
        assert_eq!(exceeded_after_each(HOUR, [100, 117, 134, 160, 177, 194]), [false; 6]);
    }

    #[test]
    fn a_deferred_ping_is_inserted_after_the_current_header_block() {
        let mut scanner = FrameScanner::new(HOUR);
        let headers = [0, 0, 1, HEADERS, 0, 0, 0, 0, 1, 0x82];
        scanner.scan(&mut [PREFACE, BDP_PING, &headers].concat(), &mut 1, 0);
        let sent = 1 << 20;
        assert_eq!(scanner.take_due_ping(sent), None, "within a header block");

        scanner.scan(&mut [0, 0, 1, CONTINUATION, END_HEADERS, 0, 0, 0, 1], &mut 1, sent);
        assert_eq!(scanner.take_due_ping(sent), None, "within a frame");

        assert_eq!(scanner.scan(&mut [&[0x84], &headers[..]].concat(), &mut 1, sent), 1);
        assert_eq!(scanner.take_due_ping(sent), Some(BDP_PING));
        assert_eq!(scanner.take_due_ping(2 * sent), None, "only once");
    }

    #[test]
    fn a_flood_of_bdp_pings_exceeds_the_limit() {
        let mut scanner = FrameScanner::new(HOUR);
        scanner.scan(&mut [PREFACE, &BDP_PING.repeat(5)].concat(), &mut 1, 0);
        assert!(scanner.pings.is_exceeded());
    }

    #[test]
    fn the_goaway_frame_is_valid() {
        let head = FrameHead::parse(TOO_MANY_PINGS).expect("a whole head");
        assert_eq!((head.kind, HEAD_BYTES + head.length), (7, TOO_MANY_PINGS.len()));
        assert_eq!(TOO_MANY_PINGS[13..17], [0, 0, 0, 0xb], "ENHANCE_YOUR_CALM");
    }
}
