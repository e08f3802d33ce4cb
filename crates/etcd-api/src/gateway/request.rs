//! Converts a request from JSON to protobuf, by the rules of Go's `protojson`, which etcd uses.
//!
//! `prost_reflect` has such a conversion, but it rejects spellings that etcd accepts. It also takes
//! the last value of a repeated name, so `{"compare":[…],"compare":[]}` would become an
//! unconditional transaction.

use std::borrow::Cow;
use std::fmt;

use balsa_http_server::quote::excerpt;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use base64::{Engine as _, alphabet};
use bytes::Bytes;
use memchr::memchr2;
use prost::encoding::{WireType, encode_key, encode_varint};
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};
use serde::de::{
    Deserialize, DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor,
};
use serde_json::value::RawValue;
use tonic::Status;

const LENIENT: GeneralPurposeConfig = GeneralPurposeConfig::new()
    .with_decode_allow_trailing_bits(true)
    .with_decode_padding_mode(DecodePaddingMode::Indifferent);
const BASE64: GeneralPurpose = GeneralPurpose::new(&alphabet::STANDARD, LENIENT);
const BASE64_URL: GeneralPurpose = GeneralPurpose::new(&alphabet::URL_SAFE, LENIENT);

/// Converts a JSON object to an encoded protobuf message. Unknown fields are ignored.
pub(super) fn to_message(kind: &MessageDescriptor, json: &[u8]) -> Result<Bytes, Status> {
    let mut encoded = Vec::new();
    let mut json = serde_json::Deserializer::from_slice(json);
    json.deserialize_map(Fields { kind: kind.clone(), out: &mut encoded }).map_err(invalid_json)?;
    Ok(encoded.into())
}

/// Converts a JSON parser error to a status. The message is truncated, because it may quote a whole
/// string from the input.
fn invalid_json(error: serde_json::Error) -> Status {
    let position = format!(" at line {} column {}", error.line(), error.column());
    let text = error.to_string();
    Status::invalid_argument(match text.strip_suffix(&position) {
        Some(problem) => excerpt(problem) + &position,
        None => excerpt(text),
    })
}

/// Appends the fields of a message to `out`.
struct Fields<'a> {
    kind: MessageDescriptor,
    out: &'a mut Vec<u8>,
}

impl<'de> Visitor<'de> for Fields<'_> {
    type Value = ();

    fn expecting(&self, text: &mut fmt::Formatter<'_>) -> fmt::Result {
        text.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<(), A::Error> {
        let mut found = Vec::new();
        let mut oneofs = Vec::new();
        while let Some(name) = fields.next_key::<String>()? {
            // A field has two names, such as `range_end` and `rangeEnd`.
            let field = self.kind.get_field_by_json_name(&name);
            let Some(field) = field.or_else(|| self.kind.get_field_by_name(&name)) else {
                fields.next_value::<IgnoredAny>()?;
                continue;
            };
            if found.contains(&field.number()) {
                return Err(Error::custom(format_args!("duplicate field {name:?}")));
            }
            found.push(field.number());

            let is_set = fields.next_value_seed(Field { field: &field, out: self.out })?;
            if let Some(oneof) = field.containing_oneof().filter(|_| is_set) {
                if oneofs.contains(&oneof) {
                    return Err(Error::custom(format_args!("{} is already set", oneof.name())));
                }
                oneofs.push(oneof);
            }
        }
        Ok(())
    }
}

/// Appends a field to `out`: one value, a list of values, or nothing for `null`. The result says
/// whether the field is set.
struct Field<'a> {
    field: &'a FieldDescriptor,
    out: &'a mut Vec<u8>,
}

impl<'de> DeserializeSeed<'de> for Field<'_> {
    type Value = bool;

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<bool, D::Error> {
        json.deserialize_option(self)
    }
}

impl<'de> Visitor<'de> for Field<'_> {
    type Value = bool;

    fn expecting(&self, text: &mut fmt::Formatter<'_>) -> fmt::Result {
        text.write_str("a list")
    }

    fn visit_none<E>(self) -> Result<bool, E> {
        Ok(false)
    }

    fn visit_some<D: Deserializer<'de>>(self, json: D) -> Result<bool, D::Error> {
        if self.field.is_list() {
            return json.deserialize_seq(self);
        }
        Element(self).deserialize(json).map(|()| true)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<bool, A::Error> {
        let Field { field, out } = self;
        while list.next_element_seed(Element(Field { field, out }))?.is_some() {}
        Ok(true)
    }
}

/// Appends one value of a field.
struct Element<'a>(Field<'a>);

impl<'de> DeserializeSeed<'de> for Element<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<(), D::Error> {
        let Field { field, out } = self.0;
        let invalid = || Error::custom(format_args!("invalid value for {}", field.name()));

        let start = out.len();
        match field.kind() {
            Kind::Message(kind) => json.deserialize_map(Fields { kind, out })?,
            Kind::String => out.extend(String::deserialize(json)?.as_bytes()),
            Kind::Bytes => {
                let text = string(Deserialize::deserialize(json)?);
                text.and_then(|text| decode_base64(&text, out)).ok_or_else(invalid)?;
            }
            kind => {
                let number = match kind {
                    Kind::Bool => Some(bool::deserialize(json)?.into()),
                    kind => number(&kind, Deserialize::deserialize(json)?).ok_or_else(invalid)?,
                };
                // A default value is left out, unless its presence has a meaning.
                let is_kept =
                    |number: &u64| *number != 0 || field.is_list() || field.supports_presence();
                if let Some(number) = number.filter(is_kept) {
                    encode_key(field.number(), WireType::Varint, out);
                    encode_varint(number, out);
                }
                return Ok(());
            }
        }

        let mut head = Vec::new();
        encode_key(field.number(), WireType::LengthDelimited, &mut head);
        encode_varint((out.len() - start) as u64, &mut head);
        out.splice(start..start, head);
        Ok(())
    }
}

/// The content of a string; `None` for any other value. It is copied only if it has escapes.
fn string(json: &RawValue) -> Option<Cow<'_, str>> {
    let plain = serde_json::from_str(json.get()).map(Cow::Borrowed);
    plain.or_else(|_| serde_json::from_str(json.get()).map(Cow::Owned)).ok()
}

/// Decodes base64 with either alphabet, with or without padding and line breaks.
fn decode_base64(text: &str, out: &mut Vec<u8>) -> Option<()> {
    let has = |one, other| memchr2(one, other, text.as_bytes()).is_some();
    let engine = if has(b'-', b'_') { &BASE64_URL } else { &BASE64 };
    let text: Cow<'_, str> =
        if has(b'\r', b'\n') { text.replace(['\r', '\n'], "").into() } else { text.into() };
    engine.decode_vec(text.as_bytes(), out).ok()
}

/// The varint of an integer or an enum. Returns `None` if the value is invalid, and `Some(None)`
/// for an unknown name of an enum, which is ignored like an unknown field.
fn number(kind: &Kind, json: &RawValue) -> Option<Option<u64>> {
    let string = string(json);
    if let (Kind::Enum(kind), Some(name)) = (kind, &string) {
        return Some(kind.get_value_by_name(name).map(|value| i64::from(value.number()) as u64));
    }

    let number = integer(string.as_deref().unwrap_or(json.get()))?;
    let fits = match kind {
        Kind::Int64 => i64::try_from(number).is_ok(),
        Kind::Uint64 => u64::try_from(number).is_ok(),
        Kind::Int32 | Kind::Enum(_) => i32::try_from(number).is_ok(),
        Kind::Uint32 => u32::try_from(number).is_ok(),
        _ => false,
    };
    fits.then_some(Some(number as u64))
}

/// The exact value of a JSON number that is whole, such as `60`, `60.0` or `6e1`.
fn integer(text: &str) -> Option<i128> {
    text.parse::<serde_json::Number>().ok()?;
    let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));

    let digits = [whole, fraction].concat();
    let significant = digits.trim_end_matches('0');
    if matches!(significant, "" | "-") {
        return Some(0);
    }
    let shift = whole.len() as i64 - significant.len() as i64;
    let exponent = exponent.parse::<i64>().ok()?.checked_add(shift)?;
    significant.parse::<i128>().ok()?.checked_mul(10_i128.checked_pow(exponent.try_into().ok()?)?)
}

#[cfg(test)]
mod tests {
    use balsa_proto::etcdserverpb as wire;
    use prost::Message as _;

    use super::*;
    use crate::gateway::json::tests::kind;

    #[track_caller]
    fn read(json: &str) -> wire::RangeRequest {
        let message =
            to_message(&kind("RangeRequest"), json.as_bytes()).expect("parse valid input");
        wire::RangeRequest::decode(message).expect("decode the request")
    }

    #[test]
    fn requests_may_have_all_forms_of_protobuf() {
        let expected = wire::RangeRequest {
            key: "\u{ff}?".into(),
            range_end: "b".into(),
            limit: 5,
            sort_order: 2,
            keys_only: true,
            ..Default::default()
        };
        for json in [
            r#"{"key":"w78/","range_end":"Yg==","limit":"5","sort_order":"DESCEND","keys_only":true}"#,
            r#"{"key":"w7\r\n8/\n","range_end":"Yh==","limit":"0.50E+1","sort_order":2.0,"keys_only":true}"#,
            r#"{"key":"w78_","rangeEnd":"Yg","limit":5,"sortOrder":2,"keysOnly":true}"#,
            r#"{"key":"w78/","range_end":"Yg==","limit":5e0,"sort_order":2,"keys_only":true,
                "revision":null,"unknown":{"a":[1,{}]}}"#,
        ] {
            assert_eq!(read(json), expected, "{json}");
        }
        assert_eq!(read(r#"{"limit":9007199254740993.0}"#).limit, 9_007_199_254_740_993);
        assert_eq!(read("{}"), wire::RangeRequest::default());
    }

    #[test]
    fn invalid_requests_are_rejected() {
        for json in [
            "{",
            r#"{"key":"!"}"#,
            r#"{"key":1}"#,
            r#"{"limit":"x"}"#,
            r#"{"limit":1.5}"#,
            r#"{"limit":"1e-1"}"#,
            r#"{"limit":1e300}"#,
            r#"{"limit":9223372036854775808}"#,
            r#"{"serializable":"true"}"#,
            r#"{"key":"YQ==",}"#,
        ] {
            let rejected = to_message(&kind("RangeRequest"), json.as_bytes()).expect_err(json);
            assert_eq!(rejected.code(), tonic::Code::InvalidArgument, "{json}");
        }
        let deep = "{\"success\":[{\"request_txn\":".repeat(1000);
        to_message(&kind("TxnRequest"), deep.as_bytes()).expect_err("it is too deep");
    }

    #[test]
    fn an_error_quotes_only_the_beginning_of_a_long_string() {
        let json = format!(r#"{{"serializable":"{}"}}"#, "!".repeat(4000));
        let rejected = to_message(&kind("RangeRequest"), json.as_bytes()).expect_err("no boolean");
        assert!(rejected.message().matches('!').count() <= 100, "{rejected}");
        assert!(rejected.message().ends_with("!… at line 1 column 4018"), "{rejected}");
    }

    #[test]
    fn fields_that_occur_twice_are_rejected() {
        for (json, name) in [
            (r#"{"compare":[{"key":"YQ=="}],"compare":[]}"#, "compare"),
            (r#"{"compare":null,"compare":[]}"#, "compare"),
            (r#"{"compare":[{},{"mod_revision":"5","modRevision":"5"}]}"#, "modRevision"),
            (r#"{"success":[{"request_put":{"key":"YQ==","key":"Yg=="}}]}"#, "key"),
        ] {
            let rejected = to_message(&kind("TxnRequest"), json.as_bytes()).expect_err(json);
            assert_eq!(rejected.code(), tonic::Code::InvalidArgument, "{json}");
            let expected = format!("duplicate field \"{name}\" at line 1 column ");
            assert!(rejected.message().starts_with(&expected), "{rejected}");
        }
        let unknown = r#"{"unknown":1,"unknown":2,"success":[{},{}]}"#;
        to_message(&kind("TxnRequest"), unknown.as_bytes()).expect("unknown fields are ignored");
    }
}
