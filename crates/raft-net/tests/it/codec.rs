//! Tests of the codec: any frame is the same after encoding and decoding, and no input causes a
//! panic.

use balsa_proto::checksummed::{CHECKSUM_BYTES, StreamChecksum};
use balsa_raft_core::{
    Body, Entry, EntryKind, Incarnation, Index, LogId, Membership, Message, NodeId, RequestId, Term,
};
use balsa_raft_net::codec::{self, DecodeError};
use balsa_raft_net::{Frame, FrameBody};
use balsa_testkit::frames::assert_sound;
use bytes::Bytes;
use proptest::prelude::*;

use crate::frames;

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn a_frame_is_the_same_after_encoding_and_decoding(frame in frames::any_frame()) {
        let bytes = codec::encode(&frame);
        prop_assert_eq!(bytes.len(), codec::encoded_len(&frame));
        prop_assert_eq!(codec::decode(&bytes), Ok(frame));
    }

    #[test]
    fn a_frame_with_a_flipped_bit_is_rejected_by_its_checksum(
        frame in frames::any_frame(),
        bit in any::<prop::sample::Index>(),
    ) {
        let mut bytes = codec::encode(&frame).to_vec();
        let bit = bit.index(8 * bytes.len());
        bytes[bit / 8] ^= 1 << (bit % 8);
        prop_assert!(matches!(codec::decode(&bytes), Err(DecodeError::Damaged(_))));
    }

    #[test]
    fn random_bytes_never_cause_a_panic(bytes in prop::collection::vec(any::<u8>(), 0..400)) {
        check_decoding(&bytes)?;
    }

    #[test]
    fn a_damaged_frame_never_causes_a_panic(
        frame in frames::any_frame(),
        damage in prop::collection::vec((any::<prop::sample::Index>(), 0..8u8), 1..4),
        cut in any::<prop::sample::Index>(),
        cuts in any::<bool>(),
    ) {
        let mut bytes = codec::encode(&frame)[CHECKSUM_BYTES..].to_vec();
        for (place, bit) in damage {
            let place = place.index(bytes.len());
            bytes[place] ^= 1 << bit;
        }
        if cuts {
            bytes.truncate(cut.index(bytes.len()));
        }
        check_decoding(&bytes)?;
    }
}

/// Decodes the bytes with a correct checksum. If they are accepted, the frame must be valid, and
/// the same after encoding and decoding.
fn check_decoding(bytes: &[u8]) -> Result<(), TestCaseError> {
    if let Ok(frame) = codec::decode(&checksummed(bytes)) {
        assert_sound(&frame);
        let again = codec::encode(&frame);
        prop_assert_eq!(codec::decode(&again), Ok(frame));
    }
    Ok(())
}

/// Adds the checksum before the bytes.
fn checksummed(bytes: &[u8]) -> Vec<u8> {
    [&StreamChecksum::default().next(bytes).to_le_bytes(), bytes].concat()
}

fn append(term: u64, prev: LogId, entries: Vec<Entry>) -> Frame {
    let body = Body::Append { prev, entries, commit: Index(1) };
    Frame::new(FrameBody::Raft(Message { from: NodeId(1), to: NodeId(2), term: Term(term), body }))
}

fn entry(term: u64, index: u64) -> Entry {
    let term = Term(term);
    let index = Index(index);
    let kind = EntryKind::COMMAND;
    let payload = Bytes::from_static(b"set a 1");
    Entry { term, index, kind, format: 1, payload, request: None }
}

/// The error when this invalid frame is decoded.
fn rejected(frame: &Frame) -> DecodeError {
    codec::decode(&codec::encode(frame)).expect_err("the frame is invalid")
}

#[test]
fn the_indexes_of_entries_must_be_consecutive() {
    let gap = append(3, LogId::new(2, 10), vec![entry(2, 12)]);
    let expected = DecodeError::NotConsecutive { expected: Index(11), found: Index(12) };
    assert_eq!(rejected(&gap), expected);

    let behind = append(3, LogId::new(2, 10), vec![entry(2, 10)]);
    let expected = DecodeError::NotConsecutive { expected: Index(11), found: Index(10) };
    assert_eq!(rejected(&behind), expected);

    let gap_inside = append(3, LogId::new(2, 10), vec![entry(2, 11), entry(2, 13)]);
    let expected = DecodeError::NotConsecutive { expected: Index(12), found: Index(13) };
    assert_eq!(rejected(&gap_inside), expected);
}

#[test]
fn terms_of_entries_never_decrease_or_exceed_the_term_of_the_message() {
    let falling = append(5, LogId::new(3, 10), vec![entry(2, 11)]);
    assert!(matches!(rejected(&falling), DecodeError::WrongTerm { .. }));
    let ahead = append(5, LogId::new(3, 10), vec![entry(6, 11)]);
    assert!(matches!(rejected(&ahead), DecodeError::WrongTerm { .. }));
}

#[test]
fn a_membership_that_cannot_be_decoded_is_rejected() {
    let broken = Entry {
        kind: EntryKind::MEMBERSHIP,
        format: Membership::FORMAT,
        payload: Bytes::from_static(b"no membership"),
        ..entry(3, 11)
    };
    let frame = append(3, LogId::new(3, 10), vec![broken]);
    assert!(matches!(rejected(&frame), DecodeError::BadMembership { .. }));
}

/// The node must be able to stop and ask for an upgrade.
#[test]
fn an_entry_of_an_unknown_kind_is_decoded() {
    let unknown = Entry { kind: EntryKind(200), ..entry(3, 11) };
    let frame = append(3, LogId::new(3, 10), vec![unknown]);
    assert_eq!(codec::decode(&codec::encode(&frame)), Ok(frame));
}

#[test]
fn terms_near_the_maximum_are_rejected() {
    let frame = append(codec::MAX_NUMBER + 1, LogId::ZERO, vec![]);
    let expected = DecodeError::OutOfRange { what: "a term", value: codec::MAX_NUMBER + 1 };
    assert_eq!(rejected(&frame), expected);
}

#[test]
fn node_id_zero_is_rejected() {
    let message = Message {
        from: NodeId(0),
        to: NodeId(2),
        term: Term(1),
        body: Body::TimeoutNow { recent: Default::default() },
    };
    let frame = Frame::new(FrameBody::Raft(message));
    assert_eq!(rejected(&frame), DecodeError::OutOfRange { what: "a node's id", value: 0 });
}

#[test]
fn appends_and_frames_above_the_limits_are_rejected() {
    let entries = (1..=codec::MAX_ENTRIES as u64 + 1).map(|index| entry(1, index)).collect();
    let frame = append(1, LogId::ZERO, entries);
    assert!(matches!(rejected(&frame), DecodeError::TooLarge { what: "an append's entries", .. }));

    let huge = vec![0; codec::MAX_FRAME_BYTES + 1];
    assert!(matches!(codec::decode(&huge), Err(DecodeError::TooLarge { .. })));
}

/// A frame has room for the commands, whatever else it contains.
#[test]
fn the_largest_append_fits_into_a_frame() {
    let node = NodeId(u64::MAX);
    let incarnation = Incarnation(u64::MAX);
    let request = Some(RequestId { node, incarnation, counter: codec::MAX_NUMBER });
    let term = codec::MAX_NUMBER;
    let last = codec::MAX_NUMBER;
    let kind = EntryKind(u8::MAX);
    let format = u8::MAX;
    let entry = Entry { kind, format, request, ..entry(term, last) };
    let bytes_around_command =
        codec::encoded_len(&append(term, LogId::new(term, last - 1), vec![entry]));
    assert!(
        codec::MAX_CONTENT_BYTES + codec::MAX_ENTRIES * bytes_around_command
            <= codec::MAX_FRAME_BYTES
    );
}

#[test]
fn a_frame_with_an_unknown_body_is_rejected() {
    assert_eq!(codec::decode(&checksummed(&[])), Err(DecodeError::Missing("the frame's body")));
    // Field 100, empty: a later version might send this.
    assert_eq!(
        codec::decode(&checksummed(&[0xa2, 0x06, 0])),
        Err(DecodeError::Missing("the frame's body"))
    );
}

#[test]
fn a_snapshot_chunk_must_have_its_checksum_and_a_valid_file_name() {
    let good = frames::chunk_frame("state/000012.sst".replace('/', "-").as_str());
    assert_eq!(codec::decode(&codec::encode(&good)), Ok(good.clone()));

    let mut damaged = good;
    let FrameBody::SnapshotChunk(chunk) = &mut damaged.body else { unreachable!("a chunk") };
    chunk.chunk.checksum ^= 1;
    assert!(matches!(rejected(&damaged), DecodeError::WrongChecksum { number: 3, .. }));

    for name in ["", ".", "..", "../../etc/passwd", "a/b", "a\\b", "a\0b", &"x".repeat(256)] {
        let frame = frames::chunk_frame(name);
        assert_eq!(rejected(&frame), DecodeError::BadFileName(name.to_owned()));
    }
}

/// The next version must be able to read today's messages.
#[test]
fn the_encoding_of_a_frame_does_not_change() {
    let frame = append(3, LogId::new(2, 10), vec![entry(3, 11)]);
    let expected = "31d68f0f1231090100000000000000110200000000000000\
                    1803221b0a040802100a12110803100b180120012a07736574206120311801";
    let hex: String = codec::encode(&frame).iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(hex, expected);
}

#[test]
fn a_padded_ping_and_its_response_fill_any_packet() {
    let ping = Body::Ping { number: 1, sent: Index(2), is_padded: true };
    for body in [ping, Body::Pong { number: 1, is_padded: true }] {
        let message = Message { from: NodeId(1), to: NodeId(2), term: Term(1), body };
        let frame = Frame::new(FrameBody::Raft(message));
        let bytes = codec::encode(&frame);
        assert!(bytes.len() > 9000);
        assert_eq!(codec::decode(&bytes), Ok(frame));
    }
}
