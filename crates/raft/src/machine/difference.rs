//! Compares a value with its decoded copy, and names the field in which they differ.
//!
//! A state may be too large to convert into a tree for comparison. Instead, the search descends one
//! level at a time. At each level it hashes the children of both values, and descends into a child
//! that has no equal counterpart in the other value.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt::{self, Write as _};

use serde::Serialize;

use super::BoxError;
use super::fingerprint::{Fingerprint, Part, Place, Probe, inspect};

/// The maximum nesting depth at which the search looks for a difference.
const MAX_LEVELS: usize = 16;

/// Checks that `copy`, which was decoded from the encoding of `value`, equals `value`.
///
/// `written` and `decoded` are the fingerprints before encoding and after decoding. If a migration
/// downgraded the value, both are computed on the old type. Returns the fingerprint to store, which
/// is the one that readers will compute after decoding.
pub(super) fn check_round_trip<T: PartialEq + Serialize>(
    (value, written): (&T, Fingerprint),
    (copy, decoded): (&T, Fingerprint),
) -> Result<Fingerprint, BoxError> {
    if value == copy && written.matches(decoded, true) {
        return Ok(decoded);
    }
    if written.full == decoded.full && is_equal(value, copy) {
        return Ok(decoded.exact());
    }
    Err(explain(locate(value, copy), written.full == decoded.full))
}

#[cold]
fn explain(path: Option<String>, is_hidden_from_serde: bool) -> BoxError {
    let place = path.map(|path| format!(" at `{path}`")).unwrap_or_default();
    let advice = if is_hidden_from_serde {
        "look for one of these causes: a field with `#[serde(skip)]` that is not a `Transient` \
         and that `Replicated::restore` or a migration does not rebuild; a `Transient` that \
         `Replicated::inherit` does not copy; untagged variants that look alike; a migration that \
         loses data"
    } else {
        "a field is dropped, a variant is taken for another, or an `Option` holds a value that is \
         encoded like `None`, such as JSON's `null`"
    };
    format!("it decodes to another value{place}: {advice}").into()
}

/// Compares a value with its decoded copy.
///
/// A value that contains a NaN is not even equal to itself, so this returns true for it. Such a
/// value is checked only by comparing fingerprints.
#[expect(clippy::eq_op, reason = "this finds a NaN")]
pub(crate) fn is_equal<T: PartialEq>(value: &T, copy: &T) -> bool {
    value == copy || value != value
}

/// Returns the path of a field in which the two values differ, such as `jobs[150].result`. Only the
/// fields that serde serializes are compared.
pub(crate) fn locate<T: Serialize>(value: &T, copy: &T) -> Option<String> {
    descend(&|probe| inspect(value, false, probe).is_ok(), &|probe| {
        inspect(copy, false, probe).is_ok()
    })
}

type Inspect<'a> = &'a dyn Fn(Collector<'_>) -> bool;

fn descend(value: Inspect<'_>, copy: Inspect<'_>) -> Option<String> {
    let mut path = Vec::new();
    while path.len() < MAX_LEVELS {
        let parts = |inspect: Inspect<'_>| {
            let found = RefCell::<Found>::default();
            inspect(Collector { path: Some(&path), found: &found }).then(|| found.take().parts)
        };
        let (ours, theirs) = (parts(value)?, parts(copy)?);
        let only_ours = ours.iter().filter(|(hash, _)| !theirs.contains_key(hash));
        let only_theirs = theirs.iter().filter(|(hash, _)| !ours.contains_key(hash));
        let Some((_, label)) = only_ours.chain(only_theirs).next() else { break };
        path.push(label.clone());
    }

    let path = path.concat();
    (!path.is_empty()).then(|| path.trim_start_matches('.').to_owned())
}

/// While a value is being hashed, collects the hashes of the children at one path within it.
#[derive(Clone, Copy)]
struct Collector<'a> {
    /// The remaining segments of the path to the target. `None` if the part that is being hashed is
    /// not on that path.
    path: Option<&'a [String]>,
    found: &'a RefCell<Found>,
}

#[derive(Default)]
struct Found {
    /// Maps the hash of each child to its path segment.
    parts: BTreeMap<u64, String>,
    /// The path segment for the map key that was hashed last.
    key: String,
}

impl Collector<'_> {
    /// Formats the position of a child within its parent as a path segment, such as `.jobs` or
    /// `[150]`.
    fn label(self, Place { variant, part, position }: Place) -> String {
        let variant = variant.map(|name| format!(".{name}")).unwrap_or_default();
        match part {
            Part::Field(name) => format!("{variant}.{name}"),
            Part::TupleField => format!("{variant}.{position}"),
            Part::NewtypeField | Part::Present => variant,
            Part::Item => format!("[{position}]"),
            Part::MapKey => "(key)".to_owned(),
            Part::MapValue => format!("[{}]", self.found.borrow().key),
        }
    }
}

impl Probe for Collector<'_> {
    fn within(self, place: Place) -> Self {
        let path = match self.path {
            Some([next, rest @ ..]) if *next == self.label(place) => Some(rest),
            _ => None,
        };
        Collector { path, ..self }
    }

    fn set_key(self, key: &(impl Serialize + ?Sized), hash: u64) {
        if self.path.is_some() {
            self.found.borrow_mut().key = scalar_text(key).unwrap_or_else(|| format!("#{hash:x}"));
        }
    }

    fn record(self, place: Place, hash: u64) {
        if let Some([]) = self.path {
            let label = self.label(place);
            self.found.borrow_mut().parts.insert(hash, label);
        }
    }
}

/// A value as text, if it is a scalar.
pub(super) fn scalar_text(value: &(impl Serialize + ?Sized)) -> Option<String> {
    struct Text<K>(K);

    impl<K: Serialize> fmt::Display for Text<K> {
        fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            self.0.serialize(f)
        }
    }

    let mut text = String::new();
    write!(text, "{}", Text(value)).is_ok().then_some(text)
}
