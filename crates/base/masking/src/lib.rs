//! Finds the known values of secrets in text, and masks them: in an action's output, in build
//! events, on pages and in downloads.
//!
//! [`Secrets`] is the prepared search. It masks a whole text, or gives a [`Masker`] for a stream.
//! The crate does not decide what is a secret, and knows no patterns for unknown ones.

mod escapes;
mod spellings;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeSet,
    io::{self, Read, Write},
    ops::Range,
    sync::Arc,
};

use aho_corasick::{AhoCorasick, AhoCorasickKind};

use self::{
    escapes::{MAX_ESCAPE_BYTES, Unescaped},
    spellings::{parts, spellings},
};

/// Stands for the secret of an action or a call.
pub const MASK: &str = "***";

/// Programs indent or prefix the lines of a key, so each line is masked by itself too. A shorter
/// line, such as a brace of JSON, is common in other text.
const MIN_LINE_BYTES: usize = 8;

const COPIED_BYTES: u64 = 64 << 10;

/// What counts as an occurrence of a secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Extent {
    /// Also one of its lines, or a long part of it.
    Parts,
    /// Only the whole value. For a file that programs read, and in which a part may be a path.
    WholeValues,
}

/// The search for some values, in all their spellings. Clones share it.
#[derive(Clone, Default)]
pub struct Secrets(Option<Arc<Search>>);

struct Search {
    automaton: AhoCorasick,
    /// Sorted.
    patterns: Vec<String>,
}

impl Secrets {
    /// Prepares the search. The white space around a value does not count, because a shell drops
    /// it.
    #[expect(clippy::expect_used, clippy::missing_panics_doc, reason = "needs gigabytes of values")]
    pub fn new(values: impl IntoIterator<Item: AsRef<str>>, extent: Extent) -> Self {
        let mut patterns = BTreeSet::new();
        for value in values {
            let value = value.as_ref().trim();
            patterns.extend(spellings(value));
            if extent == Extent::Parts {
                let lines = value.lines().map(str::trim);
                patterns
                    .extend(lines.filter(|line| line.len() >= MIN_LINE_BYTES).flat_map(spellings));
            }
        }
        if extent == Extent::Parts {
            let parts = patterns.iter().flat_map(|pattern| parts(pattern));
            patterns.extend(Vec::from_iter(parts.map(str::to_owned)));
        }
        patterns.remove("");
        if patterns.is_empty() {
            return Self(None);
        }
        // The default for few patterns is a table, which takes far more memory for long ones.
        let kind = Some(AhoCorasickKind::ContiguousNFA);
        // The values come in requests and commands, whose sizes are limited to megabytes.
        let automaton = AhoCorasick::builder().kind(kind).build(&patterns).expect("few states");
        Self(Some(Arc::new(Search { automaton, patterns: Vec::from_iter(patterns) })))
    }

    /// Whether there is nothing to mask.
    pub const fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// `text` with `mask` for each secret, or `None` if it has none.
    pub fn mask(&self, text: &str, mask: &str) -> Option<String> {
        let occurrences = self.0.as_ref()?.find(text.as_bytes(), true);
        let mut output = String::new();
        let mut copied = 0;
        for occurrence in &occurrences {
            output.extend([&text[copied..occurrence.start], mask]);
            copied = occurrence.end;
        }
        (!occurrences.is_empty()).then(|| output + &text[copied..])
    }

    /// Copies a file, with [`MASK`] for each secret. All other bytes stay, so a secret that
    /// resembles a report's markup can make the report invalid.
    ///
    /// # Errors
    /// If reading or writing fails.
    pub fn copy(&self, mut file: impl Read, mut masked: impl Write) -> io::Result<()> {
        let mut masker = self.masker(MASK);
        let mut chunk = Vec::new();
        while file.by_ref().take(COPIED_BYTES).read_to_end(&mut chunk)? > 0 {
            masked.write_all(&masker.push(&chunk))?;
            chunk.clear();
        }
        masked.write_all(&masker.finish())
    }

    /// Masks a file that comes in pieces.
    pub fn masker(&self, mask: &'static str) -> Masker {
        Masker { secrets: self.clone(), mask, reads_escapes: true, pending: Vec::new(), hidden: 0 }
    }

    /// Masks the output of a running command. It holds back only bytes that may begin a secret, so
    /// that live logs stay current, and therefore it does not read the escapes of XML.
    pub fn live_masker(&self) -> Masker {
        Masker { reads_escapes: false, ..self.masker(MASK) }
    }
}

impl Search {
    /// The occurrences, in order. Overlapping ones are joined.
    fn find(&self, text: &[u8], reads_escapes: bool) -> Vec<Range<usize>> {
        let find = |text| self.automaton.find_overlapping_iter(text).map(|found| found.range());
        // A secret may itself look like an escape, so the text is always searched as it is too.
        let mut all = Vec::from_iter(find(text));
        let unescaped = reads_escapes.then(|| Unescaped::of(text, text.len()));
        if let Some(unescaped) = unescaped.as_ref().filter(|unescaped| unescaped.has_escapes()) {
            for found in find(&unescaped.text) {
                all.push(unescaped.original_start(found.start)..unescaped.original_end(found.end));
            }
        }
        all.sort_by_key(|occurrence| occurrence.start);
        all.dedup_by(|next, last| {
            let overlaps = next.start < last.end;
            if overlaps {
                last.end = last.end.max(next.end);
            }
            overlaps
        });
        all
    }

    /// Where the end of `text` begins that further bytes may turn into an occurrence.
    fn undecided(&self, text: &[u8]) -> usize {
        let earliest = text.len().saturating_sub(self.automaton.max_pattern_len());
        let begins_pattern = |&start: &usize| {
            let end = &text[start..];
            let next = self.patterns.partition_point(|pattern| pattern.as_bytes() <= end);
            self.patterns.get(next).is_some_and(|pattern| pattern.as_bytes().starts_with(end))
        };
        (earliest..text.len()).find(begins_pattern).unwrap_or(text.len())
    }
}

/// Masks one stream, even where a secret spans several of its pieces.
pub struct Masker {
    secrets: Secrets,
    mask: &'static str,
    reads_escapes: bool,
    /// The bytes in which a later occurrence may begin.
    pending: Vec<u8>,
    /// How many of them belong to an occurrence whose mask is shown already.
    hidden: usize,
}

impl Masker {
    /// Takes the next bytes of the stream, and returns those that can be shown now.
    pub fn push(&mut self, chunk: &[u8]) -> Vec<u8> {
        let Some(search) = &self.secrets.0 else { return chunk.to_vec() };
        self.pending.extend_from_slice(chunk);
        let mut until = search.undecided(&self.pending);
        if self.reads_escapes {
            // The last bytes may be the start of an escape.
            let complete = self.pending.len().saturating_sub(MAX_ESCAPE_BYTES);
            let unescaped = Unescaped::of(&self.pending, complete);
            until = until.min(unescaped.original_start(search.undecided(&unescaped.text)));
            until = unescaped.before_escape(until);
        }
        self.release(until)
    }

    /// Returns what is left at the end of the stream.
    pub fn finish(&mut self) -> Vec<u8> {
        self.release(self.pending.len())
    }

    /// Returns the masked bytes before `until`, where no later occurrence can begin.
    fn release(&mut self, until: usize) -> Vec<u8> {
        let Some(search) = &self.secrets.0 else { return Vec::new() };
        let mut output = Vec::with_capacity(until);
        let mut copied = self.hidden;
        for occurrence in search.find(&self.pending, self.reads_escapes) {
            if occurrence.start >= until {
                break;
            }
            // Otherwise it overlaps an occurrence whose mask is shown already.
            if occurrence.start >= copied {
                output.extend_from_slice(&self.pending[copied..occurrence.start]);
                output.extend_from_slice(self.mask.as_bytes());
            }
            copied = copied.max(occurrence.end);
        }
        output.extend_from_slice(&self.pending[copied.min(until)..until]);
        self.pending.drain(..until);
        self.hidden = copied.saturating_sub(until);
        output
    }
}
