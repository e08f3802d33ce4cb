//! The rule for a new field (ADR 14): **a field that only one of two releases has must hold its serde
//! default.** Then the older release loses nothing by ignoring the field, since the newer one fills in
//! the same value again.
//!
//! Only the release that has a field knows its default. It finds out by experiment: it removes the
//! field from the encoding of a value, decodes the rest, and looks whether it gets the same value.
//!
//! A writer stores a table of [`Fields`] beside the [`Fingerprint`] of a value. While the data has an
//! older version than the writer, the table also marks the fields that hold their defaults:
//!
//! ```text
//!   version 2 writes                                version 1 finds
//!   .jobs            1 value    hash a              1 value    hash a
//!   .jobs.id         3 values   hash b              3 values   hash b
//!   .jobs.priority   3 values   hash c   default    nothing, which the mark allows
//! ```
//!
//! A reader needs the table only if its own fingerprint differs. The fields that both have must then
//! have equal hashes. A field that only the writer has needs the mark, and for one that only the reader
//! has, the reader makes the experiment itself.

use std::any::type_name;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::sync::Once;

use rmp::decode::{read_array_len, read_map_len, read_str_from_slice};
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};

use super::difference::scalar_text;
use super::fingerprint::{Fingerprint, Hash, Part, Place, Probe, inspect};
use super::{BoxError, MessagePack, decode, fingerprint};

/// The segments of a path that stand for all keys and for all values of a map.
const KEYS: &str = "(key)";
const VALUES: &str = "*";

type PathFilter<'a> = &'a dyn Fn(&str) -> bool;

/// A command or a state, of any type.
pub(crate) trait Value {
    fn fingerprint(&self) -> Result<Fingerprint, BoxError>;

    /// The fingerprint that the value would have without the fields at these paths.
    fn fingerprint_without(&self, is_left_out: PathFilter<'_>) -> Result<Fingerprint, BoxError>;

    /// If `is_ordered`, the hash of a field includes the fields within it, and the order of its lists.
    fn tree(&self, is_ordered: bool) -> Result<Tree, BoxError>;

    /// Encodes the value in [`MessagePack`].
    fn encode(&self, out: &mut dyn Write) -> Result<(), BoxError>;

    /// The fingerprint and the ordered tree of another value of this type, which is encoded likewise.
    fn inspect_other(&self, encoding: &[u8]) -> Result<(Fingerprint, Tree), BoxError>;
}

impl<T: Serialize + DeserializeOwned> Value for T {
    fn fingerprint(&self) -> Result<Fingerprint, BoxError> {
        Ok(fingerprint(self)?)
    }

    fn fingerprint_without(&self, is_left_out: PathFilter<'_>) -> Result<Fingerprint, BoxError> {
        let tree = RefCell::new(Tree::new());
        Ok(inspect(self, false, Cursor { tree: &tree, node: 0, is_left_out })?.into())
    }

    fn tree(&self, is_ordered: bool) -> Result<Tree, BoxError> {
        let tree = RefCell::new(Tree::new());
        let root = Cursor { tree: &tree, node: 0, is_left_out: &|_| !is_ordered };
        root.take(inspect(self, is_ordered, root)?);
        Ok(tree.into_inner())
    }

    fn encode(&self, out: &mut dyn Write) -> Result<(), BoxError> {
        MessagePack.write(self, out)
    }

    fn inspect_other(&self, encoding: &[u8]) -> Result<(Fingerprint, Tree), BoxError> {
        let other = MessagePack.read::<T>(encoding)?;
        Ok((other.fingerprint()?, other.tree(true)?))
    }
}

/// The fields of a value, by their paths. The empty path stands for what is outside of all fields.
#[derive(Serialize, Deserialize)]
pub(super) struct Fields(BTreeMap<String, Field>);

#[derive(Serialize, Deserialize)]
struct Field {
    /// How many structs have it.
    places: u64,
    /// How many values it has: those that `skip_serializing_if` does not leave out.
    count: u64,
    /// The fingerprint of those values, without the fields within them.
    #[serde(with = "postcard::fixint::le")]
    hash: u64,
    content: Content,
}

/// What the experiment has shown for a field.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum Content {
    /// The field was not tested, or has no default.
    Unknown,
    /// It holds its default everywhere, or is within a field that does.
    Default,
    NotDefault,
}

impl Fields {
    /// Lists the fields of a value, and tests those that `may_be_new` for their defaults. Each test
    /// decodes the whole value.
    pub(super) fn of(
        value: &dyn Value,
        may_be_new: impl Fn(&str) -> bool,
    ) -> Result<Fields, BoxError> {
        let tree = value.tree(false)?;
        let mut fields = BTreeMap::new();
        let mut defaults = Vec::new();
        let mut encoded = None;
        for (index, node) in tree.0.iter().enumerate().filter(|(_, node)| node.places > 0) {
            let mut content = Content::Unknown;
            if defaults.iter().any(|outer| node.path.starts_with(outer)) {
                content = Content::Default;
            } else if index > 0 && node.count > 0 && may_be_new(&node.path) {
                if encoded.is_none() {
                    let mut encoding = Vec::new();
                    value.encode(&mut encoding)?;
                    encoded = Some((encoding, value.fingerprint()?, value.tree(true)?));
                }
                let (encoding, whole, ordered) = encoded.as_ref().expect("the value is encoded");

                let mut rest = Vec::new();
                let removed = tree.copy_without(index, Some(0), &mut &encoding[..], &mut rest)?;
                // A fingerprint would take a list for its default in another order.
                let is_equal = |(found, other): (Fingerprint, Tree)| {
                    found == *whole && other.hash(&node.path) == ordered.hash(&node.path)
                };
                match value.inspect_other(&rest).map(is_equal) {
                    Ok(false) => content = Content::NotDefault,
                    Ok(true) if removed == node.count => {
                        content = Content::Default;
                        defaults.push(format!("{}.", node.path));
                    }
                    _ => {}
                }
            }
            let hash = Fingerprint::from(node.sum).to_bits();
            fields.insert(
                node.path.clone(),
                Field { places: node.places, count: node.count, hash, content },
            );
        }
        Ok(Fields(fields))
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        postcard::to_stdvec(self).expect("fields are encodable")
    }

    pub(super) fn into_paths(self) -> BTreeSet<String> {
        self.0.into_keys().collect()
    }

    /// The paths of the tested fields that have left their defaults.
    pub(super) fn changed(&self) -> impl Iterator<Item = &str> {
        let changed = self.0.iter().filter(|(_, field)| field.content == Content::NotDefault);
        changed.map(|(path, _)| path.as_str())
    }

    /// The fields with values that the other side does not have.
    fn missing_in<'a>(&'a self, other: &Fields) -> impl Iterator<Item = (&'a str, Content)> {
        let missing = self.0.iter().filter(|(path, _)| !other.0.contains_key(*path));
        missing
            .filter(|(_, field)| field.count > 0)
            .map(|(path, field)| (&path[1..], field.content))
    }
}

/// Checks that a decoded value is the one that was written with this fingerprint and these encoded
/// [`Fields`], which are empty if the codec has no names. See [`Fingerprint::matches`] for `is_tolerant`.
/// If only that tolerance makes the value match, `report` logs a warning.
pub(super) fn check_decoded(
    value: &dyn Value,
    (stored, fields): (Fingerprint, &[u8]),
    is_tolerant: bool,
    report: &Once,
) -> Result<(), BoxError> {
    let is_tolerant = is_tolerant && !stored.is_exact();
    let is_same = |stored, found| is_same(stored, found, is_tolerant, report);
    if is_same(stored, value.fingerprint()?) {
        return Ok(());
    }

    let differs = |why: &str| format!("it decodes to another value than was written: {why}").into();
    let unlocated = "a variant is taken for another, or a value has changed";
    if fields.is_empty() {
        return Err(differs(unlocated));
    }
    let written: Fields = decode(fields)?;
    let found = Fields::of(value, |path| !written.0.contains_key(path))?;

    let is_lossy = |(_, content): &(&str, Content)| *content != Content::Default;
    if let Some((path, _)) = written.missing_in(&found).find(is_lossy) {
        return Err(differs(&format!("the field `{path}` is dropped")));
    }
    if let Some((path, _)) = found.missing_in(&written).find(is_lossy) {
        return Err(differs(&format!("the new field `{path}` does not hold a constant default")));
    }
    // The two names may have different defaults.
    if let Some((old, new)) = written.missing_in(&found).zip(found.missing_in(&written)).next() {
        return Err(differs(&format!("the field `{}` is replaced by `{}`", old.0, new.0)));
    }

    for (path, ours) in &found.0 {
        let Some(theirs) = written.0.get(path) else { continue };
        // Untagged variants share their paths, so a field may be missing in only some places.
        let has_places = theirs.count <= ours.places && ours.count <= theirs.places;
        let [theirs, ours] = [theirs.hash, ours.hash].map(Fingerprint::from_bits);
        if !has_places || !is_same(theirs, ours) {
            let changed =
                path.strip_prefix('.').map(|path| format!("the field `{path}` has changed"));
            return Err(differs(changed.as_deref().unwrap_or(unlocated)));
        }
    }

    // The hashes of single fields do not show that two items have swapped their values. So if the
    // reader has all that was written, the whole value must match once its new fields are left out.
    let count = |path: &str| found.0.get(path).map_or(0, |field| field.count);
    if written.0.iter().all(|(path, field)| field.count == count(path)) {
        let known = value.fingerprint_without(&|path| !written.0.contains_key(path))?;
        if !is_same(stored, known) {
            return Err(differs(unlocated));
        }
    }
    Ok(())
}

/// Compares fingerprints, and logs the first time that only the tolerance makes them match.
fn is_same(stored: Fingerprint, found: Fingerprint, is_tolerant: bool, report: &Once) -> bool {
    let is_same = stored.matches(found, is_tolerant);
    if is_same && stored.full != found.full {
        report.call_once(|| {
            tracing::warn!(
                "a value is formatted differently here than where it was written; it is accepted, \
                 but another `VERSION` would reject it: look for a type that depends on the host, or \
                 that has changed without a new `VERSION`"
            )
        });
    }
    is_same
}

/// The fields that the program of the data's version has, as far as one of its snapshots has shown
/// them. Newer programs pass them on in their own snapshots.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[expect(unnameable_types, reason = "only hidden methods of `StateMachine` mention it")]
pub struct KnownFields {
    pub(crate) version: u32,
    pub(super) paths: BTreeSet<String>,
}

impl KnownFields {
    /// For a version of which no snapshot has been seen.
    pub(crate) fn none(version: u32) -> KnownFields {
        KnownFields { version, paths: BTreeSet::new() }
    }

    /// What is known about this version.
    pub(super) fn of(&self, version: u32) -> KnownFields {
        if self.version == version { self.clone() } else { KnownFields::none(version) }
    }

    /// Whether the version is known to lack this one of the `fields`, which is not among the known
    /// ones. A snapshot shows all fields of a struct, unless it has no value of that struct. So another
    /// field of the same struct must be known. It has the same parent, and occurs equally often.
    pub(super) fn lacks(&self, path: &str, fields: &Fields) -> bool {
        let owner = |path: &str| {
            let (path, field) = fields.0.get_key_value(path)?;
            Some((path.rsplit_once('.')?.0, field.places))
        };
        self.paths.iter().any(|known| owner(known) == owner(path))
    }
}

/// The names of the fields and variants in a value. The root comes first, and a node precedes its
/// children. All items of a collection share their nodes.
pub(crate) struct Tree(Vec<Node>);

#[derive(Default)]
struct Node {
    path: String,
    children: BTreeMap<String, usize>,
    /// As in [`Field`]; 0 for a variant or a map.
    places: u64,
    count: u64,
    sum: Hash,
}

impl Tree {
    fn new() -> Tree {
        Tree(vec![Node { places: 1, ..Node::default() }])
    }

    fn hash(&self, path: &str) -> Option<Hash> {
        self.0.iter().find(|node| node.path == path).map(|node| node.sum)
    }

    fn child(&self, parent: Option<usize>, name: &str) -> Option<usize> {
        self.0[parent?].children.get(name).copied()
    }

    fn add_child(&mut self, parent: usize, name: &str) -> usize {
        if let Some(child) = self.child(Some(parent), name) {
            return child;
        }

        // A recursive type would have endless paths. So a path returns to where its last two segments
        // have occurred before.
        let above = &self.0[parent].path;
        let mut path = format!("{above}.{name}.");
        let last_two = &path[above.rfind('.').unwrap_or(0)..];
        let first_end = path.find(last_two).map_or(path.len(), |start| start + last_two.len());
        path.truncate(first_end - 1);

        let child = self.0.iter().position(|node| node.path == path).unwrap_or(self.0.len());
        if child == self.0.len() {
            self.0.push(Node { path, ..Node::default() });
        }
        self.0[parent].children.insert(name.to_owned(), child);
        child
    }

    /// Copies the next value in MessagePack, which belongs to `node`, without the values of `field`.
    /// Returns how many it has left out.
    fn copy_without(
        &self,
        field: usize,
        mut node: Option<usize>,
        input: &mut &[u8],
        out: &mut Vec<u8>,
    ) -> Result<u64, BoxError> {
        let start = *input;
        let mut removed = 0;
        if read_array_len(&mut &*start).is_ok() {
            let items = read_array_len(input)?;
            rmp::encode::write_array_len(out, items)?;
            for _ in 0..items {
                removed += self.copy_without(field, node, input, out)?;
            }
        } else if read_map_len(&mut &*start).is_ok() {
            // The header has room for any length, which is known only at the end.
            out.extend([rmp::Marker::Map32.to_u8(), 0, 0, 0, 0]);
            let entries_at = out.len();
            let mut kept = 0_u32;
            for _ in 0..read_map_len(input)? {
                let entry_at = out.len();
                let named_by = |next: &[u8]| self.child(node, read_str_from_slice(next).ok()?.0);
                let named = named_by(input);
                removed += self.copy_without(field, self.child(node, KEYS), input, out)?;
                let variant = named.and(named_by(input)).filter(|tag| self.0[*tag].places == 0);
                removed +=
                    self.copy_without(field, named.or(self.child(node, VALUES)), input, out)?;

                if named == Some(field) {
                    out.truncate(entry_at);
                    removed += 1;
                } else {
                    kept += 1;
                }
                node = variant.or(node);
            }
            out[entries_at - 4..entries_at].copy_from_slice(&kept.to_be_bytes());
        } else {
            MessagePack.read::<IgnoredAny>(&mut *input)?;
            out.extend(&start[..start.len() - input.len()]);
        }
        Ok(removed)
    }
}

/// Builds a [`Tree`] while a value is hashed.
#[derive(Clone, Copy)]
struct Cursor<'a> {
    tree: &'a RefCell<Tree>,
    node: usize,
    /// The fields whose values do not count in the hash of their parent.
    is_left_out: PathFilter<'a>,
}

impl Cursor<'_> {
    fn enter(self, name: &str) -> Self {
        Cursor { node: self.tree.borrow_mut().add_child(self.node, name), ..self }
    }
}

impl Probe for Cursor<'_> {
    fn within(self, Place { variant, part, .. }: Place) -> Self {
        let parent = variant.map_or(self, |name| self.enter(name));
        match part {
            Part::Field(name) => {
                let field = parent.enter(name);
                self.tree.borrow_mut().0[field.node].places += 1;
                field
            }
            Part::MapKey => parent.enter(KEYS),
            Part::MapValue => parent.enter(VALUES),
            Part::TupleField | Part::NewtypeField | Part::Present | Part::Item => parent,
        }
    }

    /// Serde shows a variant of a tagged enum as a struct that begins with the tag, whose type no other
    /// field can have. Two variants may have a field of the same name, of which only one is new.
    fn after_field<T: Serialize + ?Sized>(self, value: &T) -> Self {
        let is_tag = type_name::<T>() == "str" || type_name::<T>().ends_with("TaggedEnumVariant");
        is_tag.then(|| scalar_text(value)).flatten().map_or(self, |tag| self.enter(&tag))
    }

    fn take(self, hash: Hash) -> bool {
        let node = &mut self.tree.borrow_mut().0[self.node];
        node.count += 1;
        node.sum.add_item(hash);
        (self.is_left_out)(&node.path)
    }
}
