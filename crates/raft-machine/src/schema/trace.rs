//! Finds the [`Layout`] of a type by deserializing it from made-up data.
//!
//! An implementation of `Deserialize` tells its deserializer what it expects: a struct with these
//! fields, an enum with these variants. But one run sees only one variant, and ends at the first
//! error. So there is a run for each part of each type. It follows a *route* of part numbers from
//! the root, notes what is expected at the end, and supplies the smallest sample everywhere else:
//!
//! ```text
//!   route [1, 0]    enum Command ── 1 ──▶ Push { job, priority } ── 0 ──▶ String
//! ```
//!
//! A type may reject its sample, as a timestamp rejects `"a"`, or contain itself. The innermost
//! type that has another choice then takes that, and the run is repeated. A part that no run
//! reaches, such as the value under a key that rejects all samples, stays unknown.
//!
//! The crate `serde-reflection` does the same, but needs the user's help with every nested enum and
//! every type that validates its input.

use std::any::type_name;
use std::collections::{BTreeMap, VecDeque};

use serde::de::value::{BorrowedStrDeserializer, Error};
use serde::de::{
    DeserializeOwned, DeserializeSeed, Deserializer, EnumAccess, Error as _, MapAccess, SeqAccess,
    VariantAccess, Visitor,
};

use super::layout::{Kind, Layout, Part, Type};

/// The layout of `T`. `version_of` returns the version that has introduced a value, if values of
/// this type have one.
pub fn trace<T: DeserializeOwned>(version_of: impl Fn(&T) -> Option<u32>) -> Layout {
    let mut tracer = Tracer::default();
    let mut types: Vec<Type> = Vec::new();
    let mut numbers = BTreeMap::new();
    let mut pending = VecDeque::from([(Vec::new(), None::<(usize, usize)>)]);

    while let Some((route, parent)) = pending.pop_front() {
        let sample = tracer.run::<T>(&route);
        let Some((visitor, found)) = tracer.found.take() else { continue };

        let new_number = types.len();
        let number = match visitor {
            Some(visitor) => *numbers.entry((visitor, found.kind.clone())).or_insert(new_number),
            None => new_number,
        };
        if number == new_number {
            for part in 0..found.parts.len() {
                pending.push_back(([&route[..], &[part]].concat(), Some((number, part))));
            }
            types.push(found);
        }

        if let Some((parent, part)) = parent {
            let parent = &mut types[parent];
            parent.parts[part].number = Some(number);
            if parent.kind == Kind::Enum {
                parent.parts[part].version = sample.as_ref().and_then(&version_of);
            }
        }
    }
    Layout { types }
}

/// The rest of a route; `None` away from it.
type Route<'a> = Option<&'a [usize]>;

/// The route that remains within a part.
fn enter(route: Route<'_>, part: usize) -> Route<'_> {
    let (next, rest) = route?.split_first()?;
    (*next == part).then_some(rest)
}

/// The part that the route continues in.
fn next_part(route: Route<'_>) -> Option<usize> {
    route?.first().copied()
}

#[derive(Default)]
struct Tracer {
    /// The type at the end of the route, with the name of its visitor if that identifies it.
    found: Option<(Option<&'static str>, Type)>,
    /// Which sample each Rust type gets.
    choices: BTreeMap<&'static str, Choice>,
    /// The Rust types whose samples are being built, from the outside in.
    unfinished: Vec<&'static str>,
    /// Whether a choice has changed during this run.
    should_repeat: bool,
}

#[derive(Default)]
struct Choice {
    current: usize,
    count: usize,
}

impl Tracer {
    /// Follows a route. Returns a value that contains it, if one can be built.
    fn run<T: DeserializeOwned>(&mut self, route: &[usize]) -> Option<T> {
        // This ends, since choices only advance.
        loop {
            self.should_repeat = false;
            let result = self.descend(Some(route), type_name::<T>(), |probe| T::deserialize(probe));
            if result.is_ok() || !self.should_repeat {
                return result.ok();
            }
        }
    }

    /// Deserializes a value of the Rust type with this name.
    fn descend<T>(
        &mut self,
        route: Route<'_>,
        name: &'static str,
        deserialize: impl FnOnce(Probe<'_>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        if next_part(route).is_some() {
            return deserialize(Probe { tracer: self, route, name });
        }
        if self.unfinished.contains(&name) {
            return Err(Error::custom("the sample would contain itself"));
        }

        self.unfinished.push(name);
        let result = deserialize(Probe { tracer: self, route, name });
        self.unfinished.pop();

        if result.is_err()
            && !self.should_repeat
            && let Some(choice) = self.choices.get_mut(name)
            && choice.current + 1 < choice.count
        {
            choice.current += 1;
            self.should_repeat = true;
        }
        result
    }
}

/// The deserializer for one value.
struct Probe<'a> {
    tracer: &'a mut Tracer,
    route: Route<'a>,
    /// The name of the value's Rust type.
    name: &'static str,
}

impl<'a> Probe<'a> {
    /// Notes the type of this value, if the route ends here.
    fn report(&mut self, visitor: Option<&'static str>, kind: Kind, part_names: &[&str]) {
        if self.route.is_some_and(<[usize]>::is_empty) {
            let parts = part_names.iter().map(|name| Part::new(name)).collect();
            self.tracer.found = Some((visitor, Type { kind, parts, aliases: None }));
        }
    }

    /// Which of `count` samples this value gets.
    fn choose(&mut self, count: usize) -> usize {
        let choice = self.tracer.choices.entry(self.name).or_default();
        choice.count = count;
        choice.current.min(count.saturating_sub(1))
    }

    fn scalar<T: Copy>(&mut self, name: &str, samples: &[T]) -> T {
        self.report(Some(""), Kind::Scalar(name.to_owned()), &[]);
        samples[self.choose(samples.len())]
    }

    /// The parts of a collection, which is empty unless the route or its type needs an item.
    fn items(mut self, parts_per_item: usize) -> Parts<'a> {
        let items = if next_part(self.route).is_some() { 1 } else { self.choose(2) };
        self.parts(items * parts_per_item)
    }

    fn parts(self, count: usize) -> Parts<'a> {
        let remaining = (0..count).collect();
        Parts { tracer: self.tracer, route: self.route, remaining, field_names: &[] }
    }

    fn tuple<'de, V: Visitor<'de>>(
        mut self,
        identity: Option<&'static str>,
        length: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.report(identity, Kind::Tuple(length), &[""; TRACED_ITEMS][..length.min(TRACED_ITEMS)]);
        visitor.visit_seq(self.parts(length))
    }

    fn structure<'de, V: Visitor<'de>>(
        mut self,
        identity: Option<&'static str>,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.report(identity, Kind::Struct, fields);
        let Some(field) = next_part(self.route) else {
            let mut parts = self.parts(fields.len());
            let sample = visitor.visit_seq(&mut parts)?;
            // Serde lists aliases among the fields, but reads no value for them.
            if let (Some(_), Some((_, found))) = (parts.route, &mut parts.tracer.found) {
                found.aliases = Some(parts.remaining.len());
            }
            return Ok(sample);
        };

        // The field on the route comes first, so that it is reached even if another has no sample.
        let mut parts = Parts { field_names: fields, ..self.parts(fields.len()) };
        parts.remaining.rotate_left(field.min(fields.len()));
        visitor.visit_map(parts)
    }
}

macro_rules! scalars {
    ($($deserialize:ident => $visit:ident($name:literal, $samples:expr);)*) => {$(
        fn $deserialize<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value, Error> {
            visitor.$visit(self.scalar($name, &$samples))
        }
    )*};
}

impl<'de> Deserializer<'de> for Probe<'_> {
    type Error = Error;

    scalars! {
        deserialize_bool => visit_bool("bool", [false]);
        deserialize_i8 => visit_i8("i8", [1, 0]);
        deserialize_i16 => visit_i16("i16", [1, 0]);
        deserialize_i32 => visit_i32("i32", [1, 0]);
        deserialize_i64 => visit_i64("i64", [1, 0]);
        deserialize_i128 => visit_i128("i128", [1, 0]);
        deserialize_u8 => visit_u8("u8", [1, 0]);
        deserialize_u16 => visit_u16("u16", [1, 0]);
        deserialize_u32 => visit_u32("u32", [1, 0]);
        deserialize_u64 => visit_u64("u64", [1, 0]);
        deserialize_u128 => visit_u128("u128", [1, 0]);
        deserialize_f32 => visit_f32("f32", [1.0]);
        deserialize_f64 => visit_f64("f64", [1.0]);
        deserialize_char => visit_char("char", ['a']);
        deserialize_str => visit_borrowed_str("a string", STRINGS);
        deserialize_string => visit_borrowed_str("a string", STRINGS);
        deserialize_bytes => visit_borrowed_bytes("bytes", BYTES);
        deserialize_byte_buf => visit_borrowed_bytes("bytes", BYTES);
    }

    fn deserialize_any<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value, Error> {
        self.report(Some(""), Kind::Any, &[]);
        match self.choose(3) {
            0 => visitor.visit_borrowed_str("a"),
            1 => visitor.visit_u64(1),
            _ => visitor.visit_unit(),
        }
    }

    serde::forward_to_deserialize_any!(identifier ignored_any);

    fn deserialize_unit<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value, Error> {
        self.report(Some(""), Kind::Unit, &[]);
        visitor.visit_unit()
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(
        mut self,
        _name: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.report(Some(""), Kind::Tuple(0), &[]);
        visitor.visit_unit()
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        // Encodings leave no trace of a newtype.
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_option<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value, Error> {
        let name = type_name::<V>();
        self.report(Some(name), Kind::Option, &[""]);
        match enter(self.route, 0) {
            None => visitor.visit_none(),
            route => self.tracer.descend(route, name, |probe| visitor.visit_some(probe)),
        }
    }

    fn deserialize_seq<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value, Error> {
        self.report(Some(type_name::<V>()), Kind::Sequence, &[""]);
        visitor.visit_seq(self.items(1))
    }

    fn deserialize_map<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value, Error> {
        self.report(Some(type_name::<V>()), Kind::Map, &["key", "value"]);
        visitor.visit_map(self.items(2))
    }

    fn deserialize_tuple<V: Visitor<'de>>(
        self,
        length: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.tuple(Some(type_name::<V>()), length, visitor)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        length: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.deserialize_tuple(length, visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.structure(Some(type_name::<V>()), fields, visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        mut self,
        _name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.report(Some(type_name::<V>()), Kind::Enum, variants);
        let part = next_part(self.route).unwrap_or_else(|| self.choose(variants.len()));
        let name = variants.get(part).ok_or_else(|| Error::custom("the enum has no variants"))?;
        visitor.visit_enum(Variant(name, Probe { route: enter(self.route, part), ..self }))
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

/// The fields of a struct, or the items of a tuple, a sequence or a map.
struct Parts<'a> {
    tracer: &'a mut Tracer,
    route: Route<'a>,
    remaining: VecDeque<usize>,
    /// The keys, if a struct is presented as a map. The keys of a real map are parts.
    field_names: &'static [&'static str],
}

impl<'de> SeqAccess<'de> for Parts<'_> {
    type Error = Error;

    fn next_element_seed<T: DeserializeSeed<'de>>(
        &mut self,
        seed: T,
    ) -> Result<Option<T::Value>, Error> {
        let Some(part) = self.remaining.pop_front() else { return Ok(None) };
        let route = enter(self.route, part);
        self.tracer
            .descend(route, type_name::<T::Value>(), |probe| seed.deserialize(probe))
            .map(Some)
    }
}

impl<'de> MapAccess<'de> for Parts<'_> {
    type Error = Error;

    fn next_key_seed<T: DeserializeSeed<'de>>(
        &mut self,
        seed: T,
    ) -> Result<Option<T::Value>, Error> {
        match self.remaining.front().and_then(|part| self.field_names.get(*part)) {
            Some(name) => seed.deserialize(BorrowedStrDeserializer::new(name)).map(Some),
            None => self.next_element_seed(seed),
        }
    }

    fn next_value_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<T::Value, Error> {
        self.next_element_seed(seed)?.ok_or_else(|| Error::custom("a value without a key"))
    }
}

/// The name of a variant, and the deserializer for its contents.
struct Variant<'a>(&'static str, Probe<'a>);

impl<'de, 'a> EnumAccess<'de> for Variant<'a> {
    type Error = Error;
    type Variant = Probe<'a>;

    fn variant_seed<T: DeserializeSeed<'de>>(
        self,
        seed: T,
    ) -> Result<(T::Value, Probe<'a>), Error> {
        let Variant(name, contents) = self;
        Ok((seed.deserialize(BorrowedStrDeserializer::<Error>::new(name))?, contents))
    }
}

// The visitors of all variants of an enum have the same name, which therefore identifies nothing.
impl<'de> VariantAccess<'de> for Probe<'_> {
    type Error = Error;

    fn unit_variant(mut self) -> Result<(), Error> {
        self.report(Some(""), Kind::Unit, &[]);
        Ok(())
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<T::Value, Error> {
        self.tracer.descend(self.route, type_name::<T::Value>(), |probe| seed.deserialize(probe))
    }

    fn tuple_variant<V: Visitor<'de>>(self, length: usize, visitor: V) -> Result<V::Value, Error> {
        self.tuple(None, length, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.structure(None, fields, visitor)
    }
}

/// How many items of a tuple are traced. A longer one is an array, whose items are all alike.
const TRACED_ITEMS: usize = 32;

/// Samples for strings, and for the numbers, times and URLs that are serialized as strings.
const STRINGS: [&str; 7] =
    ["a", "1", "2000-01-01T00:00:00Z", "2000-01-01T00:00:00", "2000-01-01", "00:00:00", "http://a"];

/// Samples for bytes, and for UUIDs and hashes.
const BYTES: [&[u8]; 2] = [&[1; 16], &[1; 32]];
