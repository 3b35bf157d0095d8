//! Selects the lines of a command's output that a page shows: its end, its first error, or both
//! ends of a stack trace.
//!
//! The input is a [`Screen`], the lines that a terminal would show. Blobs are stored unredacted, so
//! callers make the screen with `Secrets::screen`, which masks secrets.

use std::collections::BTreeSet;
use std::ops::Range;

use bbb_build_events::FirstError;
use bbb_digest::Digest;
use bbb_html::ansi::Screen;
use bbb_html::{Url, format};
use bbb_store::{Cas, ReadOptions};
use futures::TryStreamExt;
use maud::{Html, Output, ToHtml, html};
use serde::Serialize;

/// How much of the start and of the end of a blob is searched for an error.
const HEAD_BYTES: u64 = 256 << 10;
const TAIL_BYTES: u64 = 64 << 10;
/// Longer lines are cut. A compiler's line about templates can fill a screen.
const MAX_LINE_CHARS: usize = 400;
/// Stands for lines that are left out.
const GAP: &str = "…";

/// The lines shown from where an error starts, before and after its message, and from the end.
const START_LINES: usize = 4;
const LINES_BEFORE: usize = 4;
const LINES_AFTER: usize = 7;
const LAST_LINES: usize = 4;
/// The lines shown of the root cause of a Java exception.
const CAUSE_LINES: usize = 3;

/// Some lines of a command's output.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Excerpt {
    pub(crate) name: String,
    pub(crate) text: String,
    /// The page with all of the output.
    pub(crate) url: Option<Url>,
    /// Why the output cannot be shown.
    pub(crate) error: Option<String>,
    /// The line of `text` that explains the failure, if one was recognized.
    pub(crate) first_error: Option<String>,
    /// The index of that line, or else of the first one shown.
    #[serde(skip)]
    pub(crate) line: usize,
    /// Whether lines are left out.
    #[serde(skip)]
    pub(crate) is_partial: bool,
    #[serde(skip)]
    styled: Vec<Html>,
}

impl Excerpt {
    /// The last `lines` lines.
    pub(crate) fn of_end(screen: &Screen, within: Range<usize>, lines: usize) -> Self {
        let start = within.end.saturating_sub(lines).max(within.start);
        Self { is_partial: start > within.start, ..Self::of_lines(screen, start..within.end, None) }
    }

    /// The first error and the last lines, or without a known error the last `lines` lines.
    pub(crate) fn of_failure(screen: &Screen, within: Range<usize>, lines: usize) -> Self {
        let texts = within.clone().filter_map(|index| Some(screen.line(index)?.text()));
        let Some(error) = FirstError::find(&texts.collect::<Vec<_>>().join("\n")) else {
            return Self::of_end(screen, within, lines);
        };
        let start = within.start + error.start;
        let line = within.start + error.line;
        let parts = [
            start..start + START_LINES,
            line.saturating_sub(LINES_BEFORE)..line + 1 + LINES_AFTER,
            root_cause(screen, line..within.end),
            within.end.saturating_sub(LAST_LINES)..within.end,
        ];
        // A line or two before the error are not worth a gap.
        let first = if start <= within.start + 2 { within.start } else { start };
        let shown =
            merge_ranges(parts.into_iter().chain(std::iter::once(first..start)), first..within.end);
        let is_partial = shown.len() < within.len();
        Self { line, is_partial, ..Self::of_lines(screen, shown, Some(line)) }
    }

    /// The first and the last `lines` lines of a stack trace, and its root cause.
    pub(crate) fn of_trace(screen: &Screen, lines: usize) -> Self {
        let end = screen.len();
        let parts = [0..lines, root_cause(screen, 0..end), end.saturating_sub(lines)..end];
        Self::of_lines(screen, merge_ranges(parts, 0..end), None)
    }

    /// The lines with these ascending indexes. `error` is the index of the line to highlight.
    pub(crate) fn of_lines(
        screen: &Screen,
        indexes: impl IntoIterator<Item = usize>,
        error: Option<usize>,
    ) -> Self {
        let mut excerpt = Self::default();
        let mut next = None;
        for (index, line) in indexes.into_iter().filter_map(|at| Some((at, screen.line(at)?))) {
            match next.replace(index + 1) {
                None => excerpt.line = index,
                Some(next) if next < index => excerpt.push(GAP, html! { span.muted { (GAP) } }),
                Some(_) => {}
            }
            let text = format::clip(line.text(), MAX_LINE_CHARS);
            let styled = if text == line.text() { line.to_html() } else { text.to_html() };
            if error == Some(index) {
                excerpt.push(&text, html! { strong.first-error { (styled) } });
                excerpt.first_error = Some(text);
            } else {
                excerpt.push(&text, styled);
            }
        }
        excerpt
    }

    /// Stands for output that cannot be read.
    pub(crate) fn unreadable(name: &str, why: String) -> Self {
        Self { name: name.to_owned(), error: Some(why), ..Self::default() }
    }

    /// Names the output, and the page that has all of it.
    pub(crate) fn with_source(self, name: &str, url: Option<Url>) -> Self {
        Self { name: name.to_owned(), url, ..self }
    }

    fn push(&mut self, text: &str, styled: Html) {
        self.text.extend([text, "\n"]);
        self.styled.push(styled);
    }
}

impl ToHtml for Excerpt {
    fn append_html_to(&self, output: &mut Output) {
        output.push(html! {
            @if let Some(error) = &self.error {
                p.muted { (error) }
            } @else if !self.text.is_empty() {
                pre.term { @for line in &self.styled { (line) "\n" } }
            }
        });
    }
}

/// Whether [`read_ends`] returns all of a blob.
pub(crate) fn is_read_whole(size_bytes: u64) -> bool {
    size_bytes <= HEAD_BYTES + TAIL_BYTES
}

/// A blob, without its middle if it is long.
pub(crate) async fn read_ends(cas: &dyn Cas, digest: Digest) -> bbb_store::Result<Vec<u8>> {
    let read = async |options| -> bbb_store::Result<Vec<u8>> {
        cas.get(digest, options).await?.into_stream().map_ok(Vec::from).try_concat().await
    };
    if is_read_whole(digest.size_bytes()) {
        return read(ReadOptions::ALL).await;
    }
    let (head, tail) = tokio::try_join!(
        read(ReadOptions::part(0, Some(HEAD_BYTES))),
        read(ReadOptions::part(digest.size_bytes() - TAIL_BYTES, None)),
    )?;
    let head_end = head.iter().rposition(u8::is_ascii_whitespace).unwrap_or(head.len());
    Ok([&head[..head_end], b"\n", GAP.as_bytes(), b"\n", without_cut_line(&tail)].concat())
}

/// The `end` of a text of `size_bytes`, without its first line unless it is the whole text.
pub(crate) fn whole_lines(end: &[u8], size_bytes: u64) -> &[u8] {
    if (end.len() as u64) < size_bytes { without_cut_line(end) } else { end }
}

/// Drops the start of text that was cut, because redaction would not recognize the rest of a
/// secret.
pub(crate) fn without_cut_line(tail: &[u8]) -> &[u8] {
    let searched = &tail[..tail.len() / 2];
    let end = searched.iter().position(|&byte| byte == b'\n');
    let end = end.or_else(|| searched.iter().position(u8::is_ascii_whitespace));
    &tail[end.map_or(0, |end| end + 1)..]
}

/// The first lines of the last `Caused by:` exception in the first indented stack trace of `lines`;
/// empty if none.
fn root_cause(screen: &Screen, lines: Range<usize>) -> Range<usize> {
    let is_cause = |text: &str| text.starts_with("Caused by: ");
    let texts = lines.filter_map(|index| Some((index, screen.line(index)?.text())));
    let chain = texts
        .skip_while(|(_, text)| !text.starts_with(char::is_whitespace))
        .take_while(|(_, text)| text.starts_with(char::is_whitespace) || is_cause(text));
    chain.filter(|(_, text)| is_cause(text)).last().map_or(0..0, |(at, _)| at..at + CAUSE_LINES)
}

/// The lines of `parts` that lie within `bounds`, and each single line between two of them.
fn merge_ranges(parts: impl IntoIterator<Item = Range<usize>>, bounds: Range<usize>) -> Vec<usize> {
    let lines: BTreeSet<_> = parts.into_iter().flatten().filter(|at| bounds.contains(at)).collect();
    let between = lines.iter().filter(|&at| lines.contains(&(at + 2))).map(|at| at + 1);
    lines.union(&between.collect()).copied().collect()
}

#[cfg(test)]
mod tests {
    use bbb_html::ansi;

    use super::*;

    #[test]
    fn the_end_of_a_longer_text_loses_its_first_line() {
        let end = b"RD=secret\nthe following lines\n";
        assert_eq!(whole_lines(end, end.len() as u64), end);
        assert_eq!(whole_lines(end, 1000), b"the following lines\n");
    }

    fn numbered(pattern: &str, lines: usize) -> String {
        (0..lines).map(|number| format!("{pattern}{number}\n")).collect()
    }

    fn of_failure(output: &str) -> Excerpt {
        let screen = ansi::parse(output.as_bytes());
        Excerpt::of_failure(&screen, 0..screen.len(), 3)
    }

    #[test]
    fn begins_at_the_first_error_and_ends_with_the_last_lines() {
        let error = "a.cc:8:1: error: no <match>";
        let excerpt =
            of_failure(&format!("{}{error}\n{}", numbered("warning ", 50), numbered("note ", 200)));
        assert_eq!((excerpt.first_error.as_deref(), excerpt.line), (Some(error), 50));
        let expected =
            format!("{error}\n{}…\nnote 196\nnote 197\nnote 198\nnote 199\n", numbered("note ", 7));
        assert_eq!(excerpt.text, expected);
        assert!(excerpt.to_html().into_string().contains("no &lt;match&gt;</strong>"));
    }

    #[test]
    fn shows_the_end_of_output_without_a_known_error() {
        assert_eq!(of_failure(&numbered("step ", 9)).text, "step 6\nstep 7\nstep 8\n");
    }

    #[test]
    fn a_trace_keeps_both_ends_and_its_root_cause() {
        let frames = numbered("\tat frame", 70);
        let trace =
            format!("no context\n{frames}Caused by: a\n{frames}Caused by: refused\n{frames}");
        let text = Excerpt::of_trace(&ansi::parse(trace.as_bytes()), 1).text;
        assert_eq!(
            text,
            "no context\n…\nCaused by: refused\n\tat frame0\n\tat frame1\n…\n\tat frame69\n"
        );
        let python = format!("Traceback (most recent call last):\n{frames}KeyError: 1\n{frames}");
        let text = of_failure(&python).text;
        assert!(text.starts_with("Traceback") && text.contains("frame69\nKeyError: 1\n"), "{text}");
    }
}
