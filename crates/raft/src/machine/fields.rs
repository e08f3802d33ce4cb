//! Lets two releases exchange data when only one of them has a certain field (ADR 14).
//!
//! The rule is that **a field that only one of two releases has must hold its serde default.** Then
//! the older release loses nothing by ignoring the field, because the newer release fills in the
//! same value when it reads the data back.
//!
//! Only the release that has a field can tell whether the field holds its default. It runs a
//! *default test*: it removes the field from the encoded value, decodes the rest, and checks
//! whether the result equals the original.
//!
//! A writer stores a table of [`Fields`] beside the [`Fingerprint`] of a value. Until an upgrade is
//! complete, an older release may read the value, so the table also marks the fields that hold
//! their defaults:
//!
//! ```text
//!   version 2 writes                                version 1 finds
//!   .jobs            1 value    hash a              1 value    hash a
//!   .jobs.id         3 values   hash b              3 values   hash b
//!   .jobs.priority   3 values   hash c   default    nothing, which the mark allows
//! ```
//!
//! A reader consults the table only if the fingerprint that it computes differs from the stored
//! one. It then checks each field:
//!
//! - A field that both releases have must have the same hash in both.
//! - A field that only the writer has must be marked as holding its default.
//! - A field that only the reader has must pass the reader's own default test.

use std::any::type_name;
use std::borrow::Cow;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::sync::Once;

use rmp::decode::{read_array_len, read_map_len, read_str_from_slice};
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};

use super::difference::scalar_text;
use super::fingerprint::{Fingerprint, Hash, Part, Place, Probe, inspect};
use super::{BoxError, MessagePack, decode, fingerprint};

/// The wildcard path segments that stand for any key and for any value of a map.
const KEYS: &str = "(key)";
const VALUES: &str = "*";

type PathFilter<'a> = &'a dyn Fn(&str) -> bool;

/// A type-erased command or state.
pub(crate) trait Value {
    fn fingerprint(&self) -> Result<Fingerprint, BoxError>;

    /// The fingerprint that the value would have without the fields at these paths.
    fn fingerprint_without(&self, is_left_out: PathFilter<'_>) -> Result<Fingerprint, BoxError>;

    /// Builds the tree of the value's fields. If `is_ordered`, the hash of a field also covers its
    /// nested fields and the order of items in lists.
    fn tree(&self, is_ordered: bool) -> Result<Tree, BoxError>;

    /// Encodes the value in [`MessagePack`].
    fn encode(&self, out: &mut dyn Write) -> Result<(), BoxError>;

    /// Decodes `encoding` from [`MessagePack`] as a value of the same type as `self`. Returns the
    /// fingerprint of that value, and its tree as built by `tree(true)`.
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

    fn inspect_other(&self, mut encoding: &[u8]) -> Result<(Fingerprint, Tree), BoxError> {
        // Snapshots are read from the same type of stream, so `T`'s decoder is compiled only once.
        let other = MessagePack.read::<T>(&mut encoding as &mut dyn Read)?;
        Ok((other.fingerprint()?, other.tree(true)?))
    }
}

/// The fields of a value, keyed by path, such as `.jobs.id`. The empty path stands for the data
/// that is not inside any field.
#[derive(Serialize, Deserialize)]
pub(super) struct Fields(BTreeMap<String, Field>);

#[derive(Serialize, Deserialize)]
struct Field {
    /// How many struct instances within the value have this field.
    places: u64,
    /// How many times the field was serialized: `places`, minus the times that
    /// `skip_serializing_if` left it out.
    count: u64,
    /// The fingerprint of the field's serialized values, excluding their nested fields.
    #[serde(with = "postcard::fixint::le")]
    hash: u64,
    content: Content,
}

/// Whether a field holds its serde default. This is tested by removing the field from the encoded
/// value, and checking whether the rest decodes to an equal value.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum Content {
    /// The field was not tested, or has no default.
    Unknown,
    /// Every occurrence of the field holds its default. This also applies to the fields that are
    /// nested inside a field that holds its default.
    Default,
    NotDefault,
}

impl Fields {
    /// Lists the fields of a value. Each field for which `may_be_new` returns true is tested for
    /// whether it holds its default. Each such test decodes the whole value.
    pub(super) fn of(value: &dyn Value, may_be_new: PathFilter<'_>) -> Result<Fields, BoxError> {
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
                // Fingerprints ignore the order of lists. Compare the ordered hashes too, so that a
                // reordered list is not mistaken for the default.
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
        let mut out = Vec::new();
        self.append_to(&mut out);
        out
    }

    /// Appends the encoding to `out`.
    pub(super) fn append_to(&self, out: &mut Vec<u8>) {
        postcard::to_io(self, out).expect("fields are encodable");
    }

    pub(super) fn into_paths(self) -> BTreeSet<String> {
        self.0.into_keys().collect()
    }

    /// The paths of the tested fields that do not hold their defaults.
    pub(super) fn changed(&self) -> impl Iterator<Item = &str> {
        let changed = self.0.iter().filter(|(_, field)| field.content == Content::NotDefault);
        changed.map(|(path, _)| path.as_str())
    }

    /// The fields that have at least one value in `self`, but do not exist in `other`.
    fn missing_in<'a>(&'a self, other: &Fields) -> impl Iterator<Item = (&'a str, Content)> {
        let missing = self.0.iter().filter(|(path, _)| !other.0.contains_key(*path));
        missing
            .filter(|(_, field)| field.count > 0)
            .map(|(path, field)| (&path[1..], field.content))
    }
}

/// Checks that a decoded value is the same as the value that was written.
///
/// `stored` and `fields` are the writer's fingerprint and its encoded [`Fields`]. `fields` is empty
/// if the codec has no field names.
///
/// If `is_tolerant` is set, differences in formatting are accepted; see [`Fingerprint::matches`].
/// Such a difference is logged as a warning, and `report` ensures that this happens only once.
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
    let found = Fields::of(value, &|path| !written.0.contains_key(path))?;

    let is_lossy = |(_, content): &(&str, Content)| *content != Content::Default;
    if let Some((path, _)) = written.missing_in(&found).find(is_lossy) {
        return Err(differs(&format!("the field `{path}` is dropped")));
    }
    if let Some((path, _)) = found.missing_in(&written).find(is_lossy) {
        return Err(differs(&format!("the new field `{path}` does not hold a constant default")));
    }
    // One field is gone and another is new, which looks like a rename. Reject it, because the two
    // fields may have different defaults.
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

    // The per-field hashes would not reveal that two items have swapped their values. So if the
    // reader has every field that was written, also compare the whole value, leaving out the
    // reader's new fields.
    let count = |path: &str| found.0.get(path).map_or(0, |field| field.count);
    if written.0.iter().all(|(path, field)| field.count == count(path)) {
        let known = value.fingerprint_without(&|path| !written.0.contains_key(path))?;
        if !is_same(stored, known) {
            return Err(differs(unlocated));
        }
    }
    Ok(())
}

/// Compares two fingerprints. If they match only because a difference in formatting is tolerated,
/// this logs a warning, but only the first time.
fn is_same(stored: Fingerprint, found: Fingerprint, is_tolerant: bool, report: &Once) -> bool {
    let is_same = stored.matches(found, is_tolerant);
    if is_same && stored.full != found.full {
        report.call_once(|| {
            tracing::warn!(
                "a value is formatted differently here than where it was written. It is accepted \
                 only because both programs have the same `VERSION`. Look for a type that depends \
                 on the host, or that has changed without a new `VERSION`"
            )
        });
    }
    is_same
}

/// The fields that the state is known to have in one version of the program. They are taken from a
/// snapshot that this version wrote.
///
/// Newer programs copy this list into their own snapshots.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[expect(unnameable_types, reason = "only hidden methods of `StateMachine` mention it")]
pub struct KnownFields {
    pub(crate) version: u32,
    pub(super) paths: BTreeSet<String>,
}

impl KnownFields {
    /// An empty list. It is used until a snapshot written by `version` has been read.
    pub(crate) fn none(version: u32) -> KnownFields {
        KnownFields { version, paths: BTreeSet::new() }
    }

    /// Returns this list if it describes `version`, and an empty list otherwise.
    pub(super) fn of(&self, version: u32) -> KnownFields {
        if self.version == version { self.clone() } else { KnownFields::none(version) }
    }

    /// Whether the field at `path` certainly did not exist in this list's version. `path` must not
    /// be in the list.
    ///
    /// A field may be absent from the list only because the old snapshot had no instance of its
    /// struct, for example in an empty `Vec`. But if the snapshot had an instance, the list has all
    /// fields of that struct. So the field is certainly new if the list has another field of the
    /// same struct.
    ///
    /// Two fields are assumed to belong to the same struct if, according to `fields`, they have the
    /// same parent and occur equally often.
    pub(super) fn lacks(&self, path: &str, fields: &Fields) -> bool {
        let owner = |path: &str| {
            let (path, field) = fields.0.get_key_value(path)?;
            Some((path.rsplit_once('.')?.0, field.places))
        };
        self.paths.iter().any(|known| owner(known) == owner(path))
    }
}

/// The names of the fields and variants in a value, as a tree. The root comes first, and a node
/// precedes its children. The items of a collection are merged, so a field that occurs in every
/// item has only one node.
pub(crate) struct Tree(Vec<Node>);

#[derive(Default)]
struct Node {
    path: String,
    /// The name and the index of each child. Every write builds a tree, and most names are static,
    /// so they are not copied.
    children: Vec<(Cow<'static, str>, usize)>,
    /// How many structs have this field; 0 if the node is a variant, or the keys or values of a
    /// map.
    places: u64,
    count: u64,
    sum: Hash,
}

impl Tree {
    fn new() -> Tree {
        let mut nodes = Vec::with_capacity(8);
        nodes.push(Node { places: 1, ..Node::default() });
        Tree(nodes)
    }

    fn hash(&self, path: &str) -> Option<Hash> {
        self.0.iter().find(|node| node.path == path).map(|node| node.sum)
    }

    fn child(&self, parent: Option<usize>, name: &str) -> Option<usize> {
        self.0[parent?].children.iter().find(|(known, _)| known == name).map(|(_, child)| *child)
    }

    fn add_child(&mut self, parent: usize, name: Cow<'static, str>) -> usize {
        if let Some(child) = self.child(Some(parent), &name) {
            return child;
        }

        // A recursive type would produce paths of unbounded length. So if the last two segments
        // already occur earlier in the path, reuse the node of that earlier occurrence.
        let above = &self.0[parent].path;
        let mut path = [above, ".", &name, "."].concat();
        let last_two = &path[above.rfind('.').unwrap_or(0)..];
        // This is `str::find`, without the setup that takes longer than searching so short a text.
        let mut windows = path.as_bytes().windows(last_two.len());
        let first = windows.position(|window| window == last_two.as_bytes());
        let first_end = first.map_or(path.len(), |start| start + last_two.len());
        path.truncate(first_end - 1);

        let child = self.0.iter().position(|node| node.path == path).unwrap_or(self.0.len());
        if child == self.0.len() {
            self.0.push(Node { path, ..Node::default() });
        }
        self.0[parent].children.push((name, child));
        child
    }

    /// Copies the next MessagePack value from `input` to `out`, leaving out every occurrence of
    /// `field`. Returns how many occurrences were left out.
    ///
    /// `node` is the tree node that corresponds to the value.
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
            // The number of entries is known only at the end, so reserve a 32-bit header for it.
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
    fn enter(self, name: impl Into<Cow<'static, str>>) -> Self {
        Cursor { node: self.tree.borrow_mut().add_child(self.node, name.into()), ..self }
    }
}

impl Probe for Cursor<'_> {
    #[inline]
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

    /// Descends into the variant's own node if `value` is the tag of an internally or adjacently
    /// tagged enum.
    ///
    /// Serde presents such a variant as a struct whose first field is the tag. The tag is
    /// recognized by its type, which no ordinary field can have. Variants need separate nodes
    /// because two variants may have a field of the same name that is new in only one of them.
    fn after_field<T: Serialize + ?Sized>(self, value: &T) -> Self {
        let is_tag = type_name::<T>() == "str" || type_name::<T>().ends_with("TaggedEnumVariant");
        is_tag.then(|| scalar_text(value)).flatten().map_or(self, |tag| self.enter(tag))
    }

    fn take(self, hash: Hash) -> bool {
        let node = &mut self.tree.borrow_mut().0[self.node];
        node.count += 1;
        node.sum.add_item(hash);
        (self.is_left_out)(&node.path)
    }
}
