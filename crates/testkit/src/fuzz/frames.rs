//! Fuzz targets for the decoding of frames between nodes, and of memberships.

use proto::sealed::StreamChecksum;
use raft_core::Membership;
use raft_net::codec;

use super::memory;
use crate::frames::assert_sound;

/// The most memory for each byte of the input while it is decoded, in bytes. An entry of two bytes
/// becomes a value of about 90 bytes, in a list that doubles when it is full.
const MEMORY_PER_BYTE: usize = 250;

/// Decodes a frame, once as it is and once with the right checksum in front. A frame that can be
/// decoded must be valid, and must not change when it is encoded and decoded again.
pub fn frames(bytes: &[u8]) {
    if let Ok(frame) = codec::decode(bytes) {
        assert_sound(&frame);
    }
    let sealed = [&StreamChecksum::default().next(bytes).to_le_bytes(), bytes].concat();
    let decoded = memory::bounded(sealed.len(), MEMORY_PER_BYTE, || codec::decode(&sealed));
    let Ok(frame) = decoded else { return };
    assert_sound(&frame);
    let again = codec::encode(&frame);
    assert_eq!(again.len(), codec::encoded_len(&frame));
    assert_eq!(codec::decode(&again), Ok(frame));
}

/// Decodes a membership. If that succeeds, it must not change when it is encoded and decoded again.
pub fn memberships(bytes: &[u8]) {
    let decode = |bytes: &[u8]| Membership::decode(Membership::FORMAT, bytes);
    let decoded = memory::bounded(bytes.len(), MEMORY_PER_BYTE, || decode(bytes));
    let Ok(membership) = decoded else { return };
    let again = membership.encode();
    assert_eq!(again.len(), bytes.len(), "the same content has the same length");
    assert_eq!(decode(&again), Ok(membership));
}
