//! A minimal protobuf decoder that strips the term from a response.

/// The field number of `header` in a response.
const HEADER: u64 = 1;

/// The field number of `raft_term` in a header.
const TERM: u64 = 4;

/// Returns the message without the term in its header; `None` if it is not a valid message.
pub(crate) fn without_term(message: &[u8]) -> Option<Vec<u8>> {
    let mut kept = Vec::new();
    for field in fields(message)? {
        if field.number != HEADER {
            kept.extend_from_slice(field.whole);
            continue;
        }
        let header = fields(field.content)?;
        let header = header.iter().filter(|inner| inner.number != TERM);
        // The length of the header included the term, so it is replaced by braces.
        kept.push(b'{');
        header.for_each(|inner| kept.extend_from_slice(inner.whole));
        kept.push(b'}');
    }
    Some(kept)
}

/// The content of the first field; `None` if it is not a valid message.
pub(crate) fn first_content(message: &[u8]) -> Option<Vec<u8>> {
    fields(message)?.first().map(|field| field.content.to_vec())
}

/// One field of a message.
struct Field<'a> {
    number: u64,
    /// The field with its tag and length.
    whole: &'a [u8],
    /// The field without its tag and length; empty for a number.
    content: &'a [u8],
}

fn fields(mut rest: &[u8]) -> Option<Vec<Field<'_>>> {
    let mut fields = Vec::new();
    while !rest.is_empty() {
        let (tag, after_tag) = varint(rest)?;
        let (content, after) = match tag & 7 {
            0 => (&after_tag[..0], varint(after_tag)?.1),
            2 => {
                let (length, after_length) = varint(after_tag)?;
                after_length.split_at_checked(usize::try_from(length).ok()?)?
            }
            _ => return None,
        };
        let whole = &rest[..rest.len() - after.len()];
        fields.push(Field { number: tag >> 3, whole, content });
        rest = after;
    }
    Some(fields)
}

/// Decodes a varint. Returns its value and the remaining bytes.
fn varint(bytes: &[u8]) -> Option<(u64, &[u8])> {
    let mut value = 0;
    for (place, byte) in bytes.iter().enumerate().take(10) {
        value |= u64::from(byte & 0x7f) << (7 * place);
        if byte & 0x80 == 0 {
            return Some((value, &bytes[place + 1..]));
        }
    }
    None
}

#[test]
fn only_the_term_in_the_header_is_removed() {
    // header {3: 7, 4: 2}, 2: "ab", 4: 300
    let response = b"\x0a\x04\x18\x07\x20\x02\x12\x02ab\x20\xac\x02";
    assert_eq!(
        without_term(response).as_deref(),
        Some(b"{\x18\x07}\x12\x02ab\x20\xac\x02".as_slice())
    );
    assert_eq!(first_content(response).as_deref(), Some(b"\x18\x07\x20\x02".as_slice()));
    assert_eq!(without_term(b"").as_deref(), Some(b"".as_slice()));
    assert_eq!(without_term(b"Error: no message"), None);
    assert_eq!(without_term(b"\x0a\x09\x18"), None, "cut off");
}
