//! The keys that an operator has asked for.

use balsa_client::kv::KeyRange;
use bytes::Bytes;
use wildcard::{Wildcard, WildcardToken};

use crate::error::Error;

/// A set of keys, given by prefixes and patterns.
#[derive(Debug)]
pub struct Selection {
    prefixes: Vec<Bytes>,
    patterns: Vec<Wildcard<'static>>,
}

impl Selection {
    /// Selects the keys that have one of the prefixes or match one of the patterns.
    ///
    /// A pattern matches whole keys. `*` stands for any bytes, also `/`, and `?` for one byte. A
    /// backslash takes that meaning from the next character.
    ///
    /// # Errors
    ///
    /// [`Error::Rejected`] if a pattern is malformed, or there is neither a prefix nor a pattern.
    pub fn new(prefixes: Vec<Bytes>, patterns: &[Bytes]) -> Result<Selection, Error> {
        if prefixes.is_empty() && patterns.is_empty() {
            return Err(Error::Rejected("name a prefix or a pattern".to_owned()));
        }

        let parse = |pattern: &Bytes| {
            Wildcard::from_owned(pattern.to_vec()).map_err(|error| {
                let pattern = String::from_utf8_lossy(pattern);
                Error::Rejected(format!("the pattern {pattern:?} is not valid: {error}"))
            })
        };
        Ok(Selection { prefixes, patterns: patterns.iter().map(parse).collect::<Result<_, _>>()? })
    }

    pub(super) fn contains(&self, key: &[u8]) -> bool {
        self.prefixes.iter().any(|prefix| key.starts_with(prefix))
            || self.patterns.iter().any(|pattern| pattern.is_match(key))
    }

    /// Ranges that contain all selected keys, and do not overlap. There is at least one.
    pub(super) fn ranges(&self) -> Vec<KeyRange> {
        let literal = |token| match token {
            WildcardToken::Symbol(byte) => Some(byte),
            WildcardToken::MetasymbolAny | WildcardToken::MetasymbolOne => None,
        };
        let starts = self.patterns.iter().map(|pattern| pattern.parsed().map_while(literal));

        let mut prefixes = self.prefixes.clone();
        prefixes.extend(starts.map(Bytes::from_iter));
        prefixes.sort_unstable();
        prefixes.dedup_by(|longer, shorter| longer.starts_with(shorter));
        prefixes.into_iter().map(KeyRange::prefix).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_start_of_a_pattern_narrows_its_range() {
        let patterns = ["/a/*/shop/*".into(), r"/b\*?".into()];
        let selection = Selection::new(vec!["/a/x".into(), "/c".into()], &patterns).expect("valid");
        assert_eq!(selection.ranges(), ["/a/", "/b*", "/c"].map(KeyRange::prefix));

        for key in ["/a/x1", "/a/pods/shop/1", "/a/group/kind/shop/1", "/b*1", "/c"] {
            assert!(selection.contains(key.as_bytes()), "{key}");
        }
        for key in ["/a/pods/shops/1", "/b11", "/b*12", "/"] {
            assert!(!selection.contains(key.as_bytes()), "{key}");
        }
    }
}
