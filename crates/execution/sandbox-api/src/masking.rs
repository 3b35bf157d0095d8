//! Replaces secrets in an action's stdout and stderr with `***`, even if a secret spans several
//! writes. Used by `streams`, and by `report` for the files of a test.
//!
//! Only bytes that may begin a secret are held back, so live logs stay current.

mod report;

use std::{
    collections::{BTreeSet, VecDeque},
    ops::Range,
};

pub use self::report::mask_report;

const MASK: &[u8] = b"***";

/// Programs indent or prefix the lines of a key, so each line is masked by itself too. A shorter
/// line, such as a brace of JSON, is common in other text.
const MIN_LINE_BYTES: usize = 8;

/// Masks one stream. Positions count from the start of that stream.
pub(crate) struct Masker {
    patterns: Vec<Pattern>,
    /// The bytes from the position `released` on.
    buffered: VecDeque<u8>,
    released: usize,
    /// The occurrences that are not masked yet, in order. Overlapping ones are joined.
    occurrences: VecDeque<Range<usize>>,
    /// The position of each byte that may be part of an unfinished occurrence, the latest first.
    /// Escapes make them differ by more than one.
    undecided: VecDeque<usize>,
}

impl Masker {
    /// `None` if there is nothing to mask.
    pub(crate) fn new(secrets: &[String]) -> Option<Self> {
        // A shell drops the white space around a value.
        let values = secrets.iter().map(|secret| secret.trim()).filter(|value| !value.is_empty());
        let lines = values.clone().filter(|value| value.contains('\n')).flat_map(str::lines);
        let lines = lines.map(str::trim).filter(|line| line.len() >= MIN_LINE_BYTES);
        let texts: BTreeSet<_> = values.chain(lines).flat_map(spellings).collect();
        let patterns: Vec<_> = texts.iter().map(|text| Pattern::new(text)).collect();
        (!patterns.is_empty()).then(|| Self {
            patterns,
            buffered: VecDeque::new(),
            released: 0,
            occurrences: VecDeque::new(),
            undecided: VecDeque::new(),
        })
    }

    /// Takes the next bytes of the stream, and returns those that can be shown now.
    pub(crate) fn push(&mut self, chunk: &[u8]) -> Vec<u8> {
        chunk.chunks(1).for_each(|byte| self.add(byte, byte));
        self.release_decided()
    }

    /// Takes the bytes `spelling` of the stream, which stand for `meaning`.
    fn add(&mut self, spelling: &[u8], meaning: &[u8]) {
        let start = self.end();
        self.buffered.extend(spelling);
        for &byte in meaning {
            self.undecided.push_front(start);
            if let Some(length) = self.patterns.iter_mut().filter_map(|it| it.advance(byte)).max() {
                self.add_occurrence(self.undecided[length - 1]..self.end());
            }
        }
    }

    fn release_decided(&mut self) -> Vec<u8> {
        self.undecided.truncate(self.patterns.iter().map(|it| it.matched).max().unwrap_or(0));
        self.release(self.undecided.back().copied().unwrap_or(self.end()))
    }

    /// Returns what is left at the end of the stream.
    pub(crate) fn finish(mut self) -> Vec<u8> {
        self.release(self.end())
    }

    fn end(&self) -> usize {
        self.released + self.buffered.len()
    }

    fn add_occurrence(&mut self, mut new: Range<usize>) {
        while let Some(overlapped) = self.occurrences.back().filter(|last| last.end > new.start) {
            new.start = new.start.min(overlapped.start);
            self.occurrences.pop_back();
        }
        self.occurrences.push_back(new);
    }

    /// Returns the masked bytes before `until`, where no later occurrence can begin.
    fn release(&mut self, until: usize) -> Vec<u8> {
        let mut output = Vec::new();
        while let Some(secret) =
            self.occurrences.front().filter(|first| first.start < until).cloned()
        {
            self.occurrences.pop_front();
            // Otherwise it overlaps an occurrence whose mask is shown already.
            if secret.start >= self.released {
                output.extend(self.take_before(secret.start));
                output.extend(MASK);
            }
            drop(self.take_before(secret.end));
        }
        output.extend(self.take_before(until));
        output
    }

    fn take_before(&mut self, position: usize) -> impl Iterator<Item = u8> {
        let count = position.saturating_sub(self.released);
        self.released += count;
        self.buffered.drain(..count)
    }
}

/// `text` as it is, and as in the string literals with which a failed assertion shows it.
fn spellings(text: &str) -> [String; 3] {
    let escaped =
        text.replace('\\', r"\\").replace('\t', r"\t").replace('\r', r"\r").replace('\n', r"\n");
    [text.to_owned(), escaped.replace('"', r#"\""#), escaped.replace('\'', r"\'")]
}

/// A Knuth-Morris-Pratt search. Unlike a library's, it tells how long an unfinished match is.
struct Pattern {
    bytes: Vec<u8>,
    /// For each length of a match, the length of its longest proper suffix that matches too.
    fallback: Vec<usize>,
    /// How many of the latest bytes match the start of `bytes`; never all of it.
    matched: usize,
}

impl Pattern {
    fn new(text: &str) -> Self {
        let mut pattern = Self { bytes: text.into(), fallback: vec![0, 0], matched: 0 };
        for byte in text.bytes().skip(1) {
            pattern.advance(byte);
            pattern.fallback.push(pattern.matched);
        }
        Self { matched: 0, ..pattern }
    }

    /// Returns the pattern's length if `byte` completes it.
    fn advance(&mut self, byte: u8) -> Option<usize> {
        while self.matched > 0 && self.bytes[self.matched] != byte {
            self.matched = self.fallback[self.matched];
        }
        self.matched += usize::from(self.bytes[self.matched] == byte);
        if self.matched < self.bytes.len() {
            return None;
        }
        self.matched = self.fallback[self.matched];
        Some(self.bytes.len())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn only_a_possible_secret_is_held_back() {
        let mut masker = Masker::new(&["token\n".into()]).unwrap();
        assert_eq!(masker.push(b"a tok"), b"a ");
        assert_eq!(masker.push(b"en"), b"***");
        assert_eq!(masker.push(b", top, to"), b", top, ");
        assert_eq!(masker.finish(), b"to");
    }

    #[test]
    fn long_lines_of_a_secret_are_masked_alone() {
        let mut masker = Masker::new(&["{\r\n  first line\r\n}".into()]).unwrap();
        assert_eq!(masker.push(b"> {\n> first line\n> }\n"), b"> {\n> ***\n> }\n");
    }

    #[test]
    fn a_secret_is_masked_in_string_literals() {
        let mut masker = Masker::new(&[r#"a\b"c'd"#.into()]).unwrap();
        assert_eq!(masker.push(br#"'a\\b"c\'d' "a\\b\"c'd""#), br#"'***' "***""#);
    }

    proptest! {
        #[test]
        fn chunks_are_masked_like_the_whole_text(
            secrets in prop::collection::vec("[ab]{1,6}", 1..4),
            chunks in prop::collection::vec("[abab.]{0,7}", 0..12),
        ) {
            let text = chunks.concat();
            let (mut expected, mut hidden_until) = (String::new(), 0);
            for at in 0..text.len() {
                let here = secrets.iter().filter(|secret| text[at..].starts_with(*secret));
                let length = here.map(String::len).max().unwrap_or(0);
                if at >= hidden_until {
                    expected += if length > 0 { "***" } else { &text[at..=at] };
                }
                hidden_until = hidden_until.max(at + length);
            }
            let mut masker = Masker::new(&secrets).unwrap();
            let mut output: Vec<_> = chunks.iter().flat_map(|it| masker.push(it.as_bytes())).collect();
            output.extend(masker.finish());
            prop_assert_eq!(String::from_utf8(output).unwrap(), expected);
        }
    }
}
