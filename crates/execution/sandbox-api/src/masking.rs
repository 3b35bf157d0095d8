//! Replaces secrets in an action's stdout and stderr with `***`, even if a secret spans several
//! writes. Used by `streams`, and by `report` for the files of a test.
//!
//! Only bytes that may begin a secret are held back, so live logs stay current.

mod report;
mod search;

use std::{
    collections::{BTreeSet, VecDeque},
    ops::Range,
};

pub use self::report::mask_report;
use self::search::Search;

const MASK: &[u8] = b"***";

/// Programs indent or prefix the lines of a key, so each line is masked by itself too. A shorter
/// line, such as a brace of JSON, is common in other text.
const MIN_LINE_BYTES: usize = 8;

/// A part of a secret is masked from this length on. pytest shortens a long value to that many
/// characters of each end.
const PART_CHARS: usize = 12;

/// What counts as an occurrence of a secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MaskExtent {
    /// Also one of its lines, or a long part of it.
    Parts,
    /// Only the whole value. For a file that programs read, and in which a part may be a path.
    WholeValues,
}

/// Masks one stream. Positions count from the start of that stream.
pub(crate) struct Masker {
    search: Search,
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
        Self::with_extent(secrets, MaskExtent::Parts)
    }

    fn with_extent(secrets: &[String], extent: MaskExtent) -> Option<Self> {
        let has_parts = extent == MaskExtent::Parts;
        // A shell drops the white space around a value.
        let values = secrets.iter().map(|secret| secret.trim()).filter(|value| !value.is_empty());
        let lines = values.clone().filter(|value| value.contains('\n')).flat_map(str::lines);
        let lines = lines.map(str::trim).filter(|line| has_parts && line.len() >= MIN_LINE_BYTES);
        let texts: BTreeSet<_> = values.chain(lines).flat_map(spellings).collect();
        let parts = texts.iter().filter(|_| has_parts).flat_map(|text| parts(text));
        (!texts.is_empty()).then(|| Self {
            search: Search::new(parts.chain(texts.iter().map(String::as_str))),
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
            if let Some(length) = self.search.advance(byte) {
                self.add_occurrence(self.undecided[length - 1]..self.end());
            }
        }
    }

    fn release_decided(&mut self) -> Vec<u8> {
        self.undecided.truncate(self.search.unfinished());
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

/// `text` as it is, and as in the string literals of a failed assertion or a shell.
fn spellings(text: &str) -> Vec<String> {
    let literal = |text: &str, quote: char| {
        let text = text.replace('\\', r"\\").replace(quote, &format!(r"\{quote}"));
        text.replace('\t', r"\t").replace('\r', r"\r").replace('\n', r"\n")
    };
    let unicode = |it: char| {
        Vec::from_iter(it.encode_utf16(&mut [0; 2]).iter().map(|unit| format!(r"\u{unit:04x}")))
            .concat()
    };
    let json = literal(text, '"');
    let ascii_json = escape(&json, |it| (!it.is_ascii()).then(|| unicode(it)));
    let python = literal(text, '\'');
    let python_bytes = escape(&python, |it| {
        (!it.is_ascii()).then(|| it.to_string().as_bytes().escape_ascii().to_string())
    });
    let json_in_python = literal(&ascii_json, '\'');
    let go_json = escape(&json, |it| "<>&".contains(it).then(|| unicode(it)));
    let php_json = ascii_json.replace('/', r"\/");
    let shell_export = escape(text, |it| "$`\"\\".contains(it).then(|| format!(r"\{it}")));
    let shell_trace = text.replace('\'', r"'\''");
    vec![
        text.into(),
        json,
        ascii_json,
        python,
        python_bytes,
        json_in_python,
        go_json,
        php_json,
        shell_export,
        shell_trace,
    ]
}

fn escape(text: &str, escaped: impl Fn(char) -> Option<String>) -> String {
    text.chars().map(|it| escaped(it).unwrap_or_else(|| it.into())).collect()
}

/// The parts of `text` that have [`PART_CHARS`] characters of one line.
fn parts(text: &str) -> impl Iterator<Item = &str> {
    text.lines().map(str::trim).flat_map(|line| {
        let bounds = || line.char_indices().map(|(at, _)| at).chain([line.len()]);
        bounds().zip(bounds().skip(PART_CHARS)).map(|(start, end)| &line[start..end])
    })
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
        for (secret, printed) in [
            ("aäb", r"a\u00e4b"),
            ("aäb", r"a\xc3\xa4b"),
            ("a$b", r"a\$b"),
            ("a'b", r"a'\''b"),
            ("a\"b", r#"a\\"b"#),
            ("a&/", r"a\u0026/"),
            ("a&/", r"a&\/"),
        ] {
            assert_eq!(
                Masker::new(&[secret.into()]).unwrap().push(printed.as_bytes()),
                MASK,
                "{printed}"
            );
        }
    }

    #[test]
    fn a_shortened_secret_is_masked() {
        let mut masker = Masker::new(&["abcdefghijklmnopqrstuvwxyz0123456789".into()]).unwrap();
        assert_eq!(masker.push(b"'abcdefghijkl...xyz0123456789' klmnop."), b"'***...***' klmnop.");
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
