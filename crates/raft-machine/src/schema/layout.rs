//! The structure of one serializable type, and how two of them differ.

use std::collections::{BTreeSet, VecDeque};
use std::fmt;

use serde::{Deserialize, Serialize};

/// A type and all types within it. They refer to each other by number, since a type may contain
/// itself. Number 0 is the root, and a layout without types is unknown.
///
/// The names of Rust types are left out, since encodings do not depend on them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layout {
    pub types: Vec<Type>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Type {
    pub kind: Kind,
    pub parts: Vec<Part>,
    /// For a struct: how many of the parts are only second names of a field, if that is known.
    pub aliases: Option<usize>,
}

/// A type of serde's data model.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Kind {
    /// The type accepts whatever the encoding says that it holds.
    Any,
    Unit,
    Scalar(String),
    Option,
    Sequence,
    Map,
    Tuple(usize),
    Struct,
    Enum,
}

/// A field, a variant, or the items of a collection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part {
    /// Empty if it has none.
    pub name: String,
    /// The number of its type; `None` if that is unknown.
    pub number: Option<usize>,
    /// For a variant within a command: the version of a sample command that contains it.
    pub version: Option<u32>,
}

/// How an encoding tells fields and variants apart.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Matching {
    /// By their positions: only variants can be added, and only at the end.
    ByPosition,
    /// By their names: fields and variants can be added anywhere.
    ByName,
}

/// A field or variant that an earlier layout lacks.
pub struct Addition {
    pub path: String,
    /// See [`Part::version`].
    pub version: Option<u32>,
}

impl Layout {
    /// The path to the first type for which `is_wanted` holds. `root` is the name of the root.
    pub fn find(&self, root: &str, is_wanted: impl Fn(&Type) -> bool) -> Option<String> {
        let mut seen = BTreeSet::from([0]);
        let mut pending = VecDeque::from([(self.types.first()?, root.to_owned())]);
        while let Some((current, path)) = pending.pop_front() {
            if is_wanted(current) {
                return Some(path);
            }
            for (position, part) in current.parts.iter().enumerate() {
                if let Some(inner) = self.type_of(part)
                    && seen.insert(part.number?)
                {
                    pending.push_back((inner, current.path_to(&path, position)));
                }
            }
        }
        None
    }

    pub fn type_of(&self, part: &Part) -> Option<&Type> {
        self.types.get(part.number?)
    }

    /// What this layout adds to an earlier one. Unknown parts are skipped.
    ///
    /// # Errors
    ///
    /// A description of the first change after which the earlier encoding would be misread.
    pub fn additions_to(
        &self,
        earlier: &Layout,
        root: &str,
        matching: Matching,
    ) -> Result<Vec<Addition>, String> {
        let mut additions = Vec::new();
        let mut seen = BTreeSet::from([(0, 0)]);
        let mut pending = VecDeque::from([(0, 0, root.to_owned())]);
        while let Some((old, new, path)) = pending.pop_front() {
            let (Some(old), Some(new)) = (earlier.types.get(old), self.types.get(new)) else {
                continue;
            };
            if old.kind != new.kind {
                return Err(format!("`{path}` has changed from {} to {}", old.kind, new.kind));
            }
            // An alias looks like the old field, but this layout may write only the other name.
            if old.aliases.zip(new.aliases).is_some_and(|(old, new)| new > old) {
                return Err(format!("a field of `{path}` has a new alias"));
            }

            let mut added: BTreeSet<usize> = (0..new.parts.len()).collect();
            for (position, old_part) in old.parts.iter().enumerate() {
                let path = old.path_to(&path, position);
                let new_position = new.position_of(old_part, position, matching, &path)?;
                added.remove(&new_position);
                if let Some(pair) = old_part.number.zip(new.parts[new_position].number)
                    && seen.insert(pair)
                {
                    pending.push_back((pair.0, pair.1, path));
                }
            }

            for position in added {
                let path = new.path_to(&path, position);
                if matching == Matching::ByPosition && new.kind != Kind::Enum {
                    return Err(format!("`{path}` is a new field"));
                }
                additions.push(Addition { path, version: new.parts[position].version });
            }
        }
        Ok(additions)
    }
}

impl Type {
    /// Where this type has the part that an earlier one had at `position` and `path`.
    fn position_of(
        &self,
        old: &Part,
        position: usize,
        matching: Matching,
        path: &str,
    ) -> Result<usize, String> {
        if self.parts.get(position).is_some_and(|part| part.name == old.name) {
            return Ok(position);
        }
        match self.parts.iter().position(|part| part.name == old.name) {
            Some(moved) if matching == Matching::ByName => Ok(moved),
            Some(moved) => Err(format!("`{path}` has moved from position {position} to {moved}")),
            None => Err(format!("`{path}` was removed or renamed")),
        }
    }

    /// The path to one of the parts, given the path to this type.
    fn path_to(&self, path: &str, position: usize) -> String {
        let name = &self.parts[position].name;
        match self.kind {
            Kind::Enum => format!("{path}::{name}"),
            Kind::Struct => format!("{path}.{name}"),
            Kind::Tuple(_) => format!("{path}.{position}"),
            Kind::Option => format!("{path}?"),
            _ => format!("{path}[{name}]"),
        }
    }
}

impl Part {
    pub fn new(name: &str) -> Part {
        Part { name: name.to_owned(), number: None, version: None }
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Kind::Any => f.write_str("a self-describing value"),
            Kind::Unit => f.write_str("()"),
            Kind::Scalar(name) => f.write_str(name),
            Kind::Option => f.write_str("an option"),
            Kind::Sequence => f.write_str("a sequence"),
            Kind::Map => f.write_str("a map"),
            Kind::Tuple(length) => write!(f, "a tuple of {length}"),
            Kind::Struct => f.write_str("a struct"),
            Kind::Enum => f.write_str("an enum"),
        }
    }
}
