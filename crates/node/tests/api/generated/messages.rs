//! Generates deep, wide, long and malformed messages of any type, as protobuf or as JSON.
//!
//! Uniformly random messages would nearly all be small, and fail the first validation. So each case
//! draws a [`Shape`] first, which pushes one dimension far and often leaves the rest well-formed.

use balsa_testkit::Random;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use prost::encoding::{WireType, encode_key, encode_varint};

use super::schema::{Field, Kind, Schema};
use super::{PERMITTED_PREFIX, USER};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
    Protobuf,
    Json,
}

/// What all messages of a case have in common.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Shape {
    /// About how many leaves a message has.
    pub leaves: u64,
    /// How many lists of one element are nested before the message branches out.
    depth: u64,
    /// The length of the recursive lists below those.
    width: u64,
    /// How many bytes are added to strings, in total.
    pub long_bytes: u64,
    filler: u8,
    /// The chance of each field that is not needed for the above, in percent.
    optional_percent: u64,
    /// If set, every `oneof` has the variant with this index, modulo the number of its variants.
    variant: Option<usize>,
    /// Whether fields may be unknown, mistyped or repeated although they are not lists.
    is_irregular: bool,
    /// Whether the user may access the keys.
    is_permitted: bool,
}

impl Shape {
    /// A message has up to `2^scale` leaves, and strings of up to `2^(scale + 4)` bytes.
    pub(crate) fn random(rng: &mut Random, scale: u64) -> Shape {
        Shape {
            leaves: if rng.percent(70) { up_to_power(rng, scale) } else { 1 },
            depth: choose(rng, &[0, 0, 0, 2, 12, 20, 24, 27, 28, 29, 32, 49, 200]),
            width: choose(rng, &[2, 5, 8, 20, 20, 128, u64::MAX]),
            long_bytes: if rng.percent(35) { up_to_power(rng, scale + 4) } else { 0 },
            filler: filler(rng),
            optional_percent: choose(rng, &[0, 0, 0, 10, 50]),
            variant: rng.percent(60).then(|| rng.below(60) as usize),
            is_irregular: rng.percent(25),
            is_permitted: rng.percent(50),
        }
    }
}

pub(crate) struct Generator<'a> {
    schema: &'a Schema,
    rng: Random,
    format: Format,
    shape: Shape,
    unused_long_bytes: u64,
    /// How many values were generated: numbers, strings and messages.
    pub values: u64,
}

impl<'a> Generator<'a> {
    pub(crate) fn new(
        schema: &'a Schema,
        rng: Random,
        format: Format,
        shape: Shape,
    ) -> Generator<'a> {
        Generator { schema, rng, format, shape, unused_long_bytes: shape.long_bytes, values: 0 }
    }

    /// An encoded message of the type with this index.
    pub(crate) fn generate(&mut self, of_type: usize) -> Vec<u8> {
        self.values += 1;
        self.message(of_type, self.shape.leaves, self.shape.depth)
    }

    fn message(&mut self, of_type: usize, leaves: u64, depth: u64) -> Vec<u8> {
        let fields = &self.schema.types[of_type];
        let mut entries = Vec::new();

        let bulk = self.choose_bulk(fields, leaves, depth);
        if let Some(field) = bulk {
            entries.push(self.bulk_entry(field, leaves, depth));
        } else if leaves > 1 && self.shape.is_irregular {
            entries.push(self.unknown_entry(leaves));
        }

        // Requests are rejected early without their first string, which is usually a key.
        let first_string =
            fields.iter().find(|field| matches!(field.kind, Kind::Bytes | Kind::String));
        let variant = if bulk.is_some_and(|field| field.is_in_oneof) {
            None
        } else {
            self.choose_variant(fields)
        };
        for field in fields {
            let is =
                |other: Option<&Field>| other.is_some_and(|other| other.number == field.number);
            let is_set = if field.is_in_oneof {
                is(variant)
            } else {
                is(first_string) || self.rng.percent(self.shape.optional_percent)
            };
            if is_set && !is(bulk) {
                let value = self.value(field.kind, 1, 0);
                entries.push(self.entry(field, &[value]));
            }
        }

        match self.format {
            Format::Protobuf => entries.concat(),
            Format::Json => enclose(b"{", &entries, b"}"),
        }
    }

    /// The field that gets a message's leaves and depth.
    fn choose_bulk(&mut self, fields: &'a [Field], leaves: u64, depth: u64) -> Option<&'a Field> {
        if leaves <= 1 && depth == 0 {
            return None;
        }
        if self.shape.is_irregular && self.rng.one_in(4) {
            return self.choose_field(fields, |_| true);
        }

        let recursive = self.choose_field(fields, |field| field.is_recursive);
        let can_grow = |field: &Field| field.is_list || matches!(field.kind, Kind::Message(_));
        recursive.or_else(|| self.choose_field(fields, can_grow))
    }

    fn choose_variant(&mut self, fields: &'a [Field]) -> Option<&'a Field> {
        let variants: Vec<_> =
            fields.iter().filter(|field| field.is_in_oneof && !field.is_recursive).collect();
        let index = self.shape.variant.unwrap_or_else(|| self.rng.bits() as usize);
        Some(variants[index.checked_rem(variants.len())?])
    }

    fn choose_field(
        &mut self,
        fields: &'a [Field],
        is_candidate: impl Fn(&Field) -> bool,
    ) -> Option<&'a Field> {
        let candidates: Vec<_> = fields.iter().filter(|field| is_candidate(field)).collect();
        self.rng.pick(&candidates).copied()
    }

    fn bulk_entry(&mut self, field: &Field, leaves: u64, depth: u64) -> Vec<u8> {
        let is_repeated = field.is_list || (self.shape.is_irregular && self.rng.one_in(4));
        let (count, depth) = if !is_repeated {
            (1, depth)
        } else if !field.is_recursive {
            (leaves, 0)
        } else if depth > 0 {
            (1, depth - 1)
        } else {
            (leaves.min(self.shape.width), 0)
        };

        let value = |_| self.value(field.kind, leaves / count, depth);
        let values: Vec<_> = (0..count).map(value).collect();
        self.entry(field, &values)
    }

    fn unknown_entry(&mut self, leaves: u64) -> Vec<u8> {
        let field = Field {
            number: 99,
            name: "unknown".to_owned(),
            kind: choose(&mut self.rng, &[Kind::Number, Kind::Bytes]),
            is_list: self.rng.one_in(2),
            is_in_oneof: false,
            is_recursive: false,
        };
        let values: Vec<_> = (0..leaves).map(|_| self.value(field.kind, 1, 0)).collect();
        self.entry(&field, &values)
    }

    /// A field with its encoded values.
    fn entry(&mut self, field: &Field, values: &[Vec<u8>]) -> Vec<u8> {
        if self.format == Format::Json {
            let name = format!("\"{}\":", field.name).into_bytes();
            if field.is_list {
                return [name, enclose(b"[", values, b"]")].concat();
            }
            let entries: Vec<_> = values.iter().map(|value| [&name[..], value].concat()).collect();
            return entries.join(&b',');
        }

        let mut entry = Vec::new();
        let mut append = |wire_type, value: &[u8]| {
            encode_key(field.number, wire_type, &mut entry);
            if wire_type == WireType::LengthDelimited {
                encode_varint(value.len() as u64, &mut entry);
            }
            entry.extend_from_slice(value);
        };
        if !matches!(field.kind, Kind::Number | Kind::Bool) {
            values.iter().for_each(|value| append(WireType::LengthDelimited, value));
        } else if field.is_list && self.rng.one_in(2) {
            append(WireType::LengthDelimited, &values.concat());
        } else {
            values.iter().for_each(|value| append(WireType::Varint, value));
        }
        entry
    }

    fn value(&mut self, kind: Kind, leaves: u64, depth: u64) -> Vec<u8> {
        self.values += 1;
        let is_mistyped = self.shape.is_irregular && leaves == 1 && self.rng.one_in(8);
        let kind = if is_mistyped { Kind::String } else { kind };

        match (kind, self.format) {
            (Kind::Message(of_type), _) => self.message(of_type, leaves, depth),
            (Kind::Bool, Format::Protobuf) => vec![1],
            (Kind::Bool, Format::Json) => b"true".to_vec(),
            (Kind::Number, Format::Protobuf) => {
                let mut varint = Vec::new();
                encode_varint(self.number() as u64, &mut varint);
                varint
            }
            (Kind::Number, Format::Json) => self.number().to_string().into_bytes(),
            (Kind::Bytes, Format::Protobuf) => self.key(),
            (Kind::Bytes, Format::Json) => {
                format!("\"{}\"", BASE64_STANDARD.encode(self.key())).into_bytes()
            }
            (Kind::String, Format::Protobuf) => self.name(),
            (Kind::String, Format::Json) => enclose(b"\"", &[self.name()], b"\""),
        }
    }

    fn number(&mut self) -> i64 {
        choose(&mut self.rng, &[0, 1, 1, 1, 2, 2, 3, 600, -1, i64::MAX, i64::MIN])
    }

    /// A key that no other one of this case equals.
    fn key(&mut self) -> Vec<u8> {
        let prefix = if self.shape.is_permitted { PERMITTED_PREFIX } else { "z" };
        let key = [prefix.as_bytes(), &self.values.to_be_bytes()[5..]].concat();
        self.lengthen(key)
    }

    /// A name that some service knows, unless it is lengthened.
    fn name(&mut self) -> Vec<u8> {
        let name = choose(&mut self.rng, &["", USER, "etcdserverpb.KV", "health.proto"]);
        self.lengthen(name.into())
    }

    fn lengthen(&mut self, mut text: Vec<u8>) -> Vec<u8> {
        if self.unused_long_bytes > 0 && self.rng.one_in(2) {
            let added = self.unused_long_bytes.div_ceil(choose(&mut self.rng, &[1, 1, 2, 50]));
            self.unused_long_bytes -= added;
            text.extend(vec![self.shape.filler; added as usize]);
        }
        text
    }
}

/// Cuts a message off, or overwrites or inserts some bytes.
pub(crate) fn corrupt(rng: &mut Random, message: &mut Vec<u8>) {
    let position = rng.below(message.len() as u64 + 1) as usize;
    match rng.below(3) {
        0 => message.truncate(position),
        1 => message.iter_mut().skip(position).take(3).for_each(|byte| *byte = rng.bits() as u8),
        _ => {
            // 0x7b opens an object in JSON, and a group in protobuf.
            let run = vec![choose(rng, b"\x7b[ \0\xff"); up_to_power(rng, 12) as usize];
            message.splice(position..position, run);
        }
    }
}

/// A byte to fill a long string with. Most of them grow when they are escaped.
pub(crate) fn filler(rng: &mut Random) -> u8 {
    choose(rng, b"aa1%\\!\x7f\xff")
}

/// A number from 1 to `2^exponent`. Each order of magnitude is as likely as any other.
pub(crate) fn up_to_power(rng: &mut Random, exponent: u64) -> u64 {
    let high = 1 << rng.between(0, exponent);
    rng.between(high / 2 + 1, high)
}

pub(crate) fn choose<T: Copy>(rng: &mut Random, items: &[T]) -> T {
    *rng.pick(items).expect("there is something to choose from")
}

fn enclose(open: &[u8], items: &[Vec<u8>], close: &[u8]) -> Vec<u8> {
    [open, &items.join(&b','), close].concat()
}
