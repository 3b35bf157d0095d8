//! An Aho-Corasick search. Unlike a library's, it tells how long an unfinished match is.

use std::collections::HashMap;

/// The index of the empty prefix.
const EMPTY: usize = 0;

/// Finds many patterns in a stream of bytes.
pub(super) struct Search {
    prefixes: Vec<Prefix>,
    /// Which prefix a further byte makes of another.
    extensions: HashMap<(usize, u8), usize>,
    /// The longest prefix with which the stream ends, among those that have extensions.
    current: usize,
}

/// The start of some pattern.
#[derive(Default)]
struct Prefix {
    length: usize,
    /// Its longest proper suffix that is a prefix too.
    fallback: usize,
    /// The length of the longest pattern with which it ends.
    found: Option<usize>,
    has_extensions: bool,
}

impl Search {
    /// No pattern may be empty.
    pub(super) fn new<'a>(patterns: impl Iterator<Item = &'a str>) -> Self {
        let mut search =
            Self { prefixes: vec![Prefix::default()], extensions: HashMap::new(), current: EMPTY };
        let mut pending: Vec<_> = patterns.map(|text| (EMPTY, text.as_bytes())).collect();
        // All patterns grow in step, so that each fallback is complete before it is needed.
        while !pending.is_empty() {
            pending.retain_mut(|(prefix, rest)| {
                (*prefix, *rest) = (search.extend(*prefix, rest[0]), &rest[1..]);
                if rest.is_empty() {
                    search.prefixes[*prefix].found = Some(search.prefixes[*prefix].length);
                }
                !rest.is_empty()
            });
        }
        search
    }

    /// Returns the length of the longest pattern that `byte` completes.
    pub(super) fn advance(&mut self, byte: u8) -> Option<usize> {
        self.current = self.follow(self.current, byte);
        let found = self.prefixes[self.current].found;
        while self.current != EMPTY && !self.prefixes[self.current].has_extensions {
            self.current = self.prefixes[self.current].fallback;
        }
        found
    }

    /// How many of the latest bytes may yet become a pattern.
    pub(super) fn unfinished(&self) -> usize {
        self.prefixes[self.current].length
    }

    fn extend(&mut self, prefix: usize, byte: u8) -> usize {
        let Prefix { length, fallback, .. } = self.prefixes[prefix];
        let fallback = self.follow(fallback, byte);
        self.prefixes[prefix].has_extensions = true;
        *self.extensions.entry((prefix, byte)).or_insert_with(|| {
            let found = self.prefixes[fallback].found;
            self.prefixes.push(Prefix {
                length: length + 1,
                fallback,
                found,
                has_extensions: false,
            });
            self.prefixes.len() - 1
        })
    }

    fn follow(&self, mut prefix: usize, byte: u8) -> usize {
        loop {
            match self.extensions.get(&(prefix, byte)) {
                Some(&longer) => return longer,
                None if prefix == EMPTY => return EMPTY,
                None => prefix = self.prefixes[prefix].fallback,
            }
        }
    }
}
