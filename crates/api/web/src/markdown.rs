//! Writes CommonMark of a bounded size for a build's Markdown report, and prevents markup
//! injection.
//!
//! Users' text goes into code spans and blocks. There it forms no link, image, mention or HTML.

use std::fmt::Display;

use bbb_html::{Url, format};

/// Longer names and messages are cut.
const MAX_SPAN_CHARS: usize = 700;

/// Blocks that are separated by empty lines.
pub(crate) struct Document {
    text: String,
    limit_bytes: usize,
}

impl Document {
    pub(crate) fn new(limit_bytes: usize) -> Self {
        Self { text: String::new(), limit_bytes }
    }

    /// Appends a block if all of it fits, and says whether it did.
    pub(crate) fn push(&mut self, block: &str) -> bool {
        let block = block.trim_end();
        let fits = self.text.len() + block.len() + "\n\n".len() <= self.limit_bytes;
        if fits && !block.is_empty() {
            self.text.extend([block, "\n\n"]);
        }
        fits
    }

    pub(crate) fn finish(self) -> String {
        self.text
    }
}

/// Makes absolute links.
pub(crate) struct Links {
    /// The scheme, host and port.
    pub(crate) base: String,
}

impl Links {
    /// `label` is Markdown.
    pub(crate) fn to(&self, label: impl Display, url: &Url) -> String {
        let address = format!("{}{url}", self.base).replace('(', "%28").replace(')', "%29");
        format!("[{label}]({address})")
    }
}

/// Escapes fixed wording for use within a line.
pub(crate) fn words(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in on_one_line(text).chars() {
        if r"\`*_[]<>&~|#!$@".contains(character) {
            escaped.push('\\');
        }
        escaped.push(character);
    }
    escaped
}

/// Quotes user-supplied text as a code span.
pub(crate) fn code(text: &str) -> String {
    let text = format::clip(on_one_line(text).trim(), MAX_SPAN_CHARS);
    let ticks = fence(&text, 1);
    let space = if text.is_empty() || text.contains('`') { " " } else { "" };
    format!("{ticks}{space}{text}{space}{ticks}")
}

/// Quotes user-supplied lines as a fenced block, which must not be indented.
pub(crate) fn code_block(language: &str, text: &str) -> String {
    let text = text.replace(|c: char| c.is_control() && c != '\n' && c != '\t', "\u{fffd}");
    let ticks = fence(&text, 3);
    format!("{ticks}{language}\n{}\n{ticks}", text.trim_end())
}

fn on_one_line(text: &str) -> String {
    text.replace(char::is_control, " ")
}

/// More backticks than `text` has in a row.
fn fence(text: &str, at_least: usize) -> String {
    let longest = text.split(|character| character != '`').map(str::len).max().unwrap_or(0);
    "`".repeat(at_least.max(longest + 1))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const HOSTILE: &str = "(`{1,5}|\n|\r|~~~|<img>|@all|\\[a\\]\\(b\\)|\\\\| |é|\x1b){0,12}";

    /// The text between the opening run of backticks and the next run that could close it.
    fn enclosed(markdown: &str) -> (&str, &str) {
        let rest = markdown.trim_start_matches('`');
        rest.split_once(&markdown[..markdown.len() - rest.len()]).unwrap()
    }

    proptest! {
        #[test]
        fn no_text_ends_its_span_or_block(text in HOSTILE) {
            let span = code(&text);
            prop_assert_eq!(enclosed(&span).1, "");
            prop_assert!(!span.contains(char::is_control));
            let block = code_block("text", &text);
            prop_assert_eq!(enclosed(&block).1, "");
            prop_assert!(!block.contains(['\r', '\x1b']));
        }
    }

    #[test]
    fn leaves_out_a_block_that_does_not_fit() {
        let mut document = Document::new(12);
        assert_eq!(
            ["first", "second", "end"].map(|block| document.push(block)),
            [true, false, true]
        );
        assert_eq!(document.finish(), "first\n\nend\n\n");
    }

    #[test]
    fn escapes_words_and_addresses() {
        assert_eq!(words("<1% of\n[a]"), r"\<1% of \[a\]");
        let link =
            Links { base: "http://a)b".into() }.to("c", &Url::new("/t").with("label", "(d e)"));
        assert_eq!(link, "[c](http://a%29b/t?label=%28d%20e%29)");
    }
}
