//! Runs the fuzz targets of this crate on the inputs that the fuzzer found, and on some random
//! ones.

#[path = "../../../fuzz/src/frames.rs"]
mod frames;
#[path = "../../../fuzz/src/memory.rs"]
mod memory;
#[path = "../../../fuzz/src/sound.rs"]
mod sound;
#[path = "../../../fuzz/src/without_fuzzer.rs"]
mod without_fuzzer;

use proto::sealed::StreamChecksum;
use raft_net::codec::{self, DecodeError, MAX_FRAME_BYTES};

#[test]
fn any_bytes_are_a_valid_frame_or_rejected() {
    without_fuzzer::run("frames", 5000, frames::frames);
}

#[test]
fn any_bytes_are_a_valid_membership_or_rejected() {
    without_fuzzer::run("memberships", 5000, frames::memberships);
}

/// An entry needs far more memory than the two bytes in which it can be sent.
#[test]
fn a_frame_full_of_empty_entries_uses_no_more_memory_than_its_length() {
    // The tags of the protobuf fields: a frame (0x12) with an append (0x22), which has an empty
    // position (0x0a) and empty entries (0x12).
    let field = |tag: u8, content: &[u8]| {
        let mut field = vec![tag];
        prost::encode_length_delimiter(content.len(), &mut field).expect("a vector has room");
        field.extend_from_slice(content);
        field
    };
    let (prev, entries) = (vec![0x0a, 0], [0x12, 0].repeat(MAX_FRAME_BYTES / 2 - 16));
    let frame = field(0x12, &field(0x22, &[prev, entries].concat()));
    let sealed = [&StreamChecksum::default().next(&frame).to_le_bytes()[..], &frame].concat();
    let decoded = memory::bounded(sealed.len(), 1, || codec::decode(&sealed));
    let what = "an append's entries";
    assert!(matches!(decoded, Err(DecodeError::TooLarge { what: found, .. }) if found == what));
}
