//! Line diffs of bounded size, for the changed files, arguments and declared outputs of two
//! actions.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bbb_build_events::Redaction;
use bbb_digest::Digest;
use bbb_store::{Cas, CasExt as _};
use serde::Serialize;
use similar::{
    ChangeTag, DiffOp,
    algorithms::{Capture, Compact, Replace, myers},
};

use crate::load::{Error, if_readable};
use crate::mask::MASK;
use crate::whitespace::{LineEnds, invisible_change, without_ending};

const MAX_FILE_BYTES: u64 = 1 << 20;
const MAX_LINES: usize = 200;
const MAX_LINE_BYTES: usize = 2000;
const CONTEXT_LINES: usize = 3;
/// After this time the diff is still correct, but no longer the shortest.
const MAX_DIFF_TIME: Duration = Duration::from_millis(500);

/// How the contents of two files differ.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "kind", content = "lines", rename_all = "snake_case")]
pub enum TextDiff {
    /// The changed lines and their context.
    Lines(Vec<DiffLine>),
    /// A file is not UTF-8 text.
    Binary,
    /// A file is larger than 1 MiB.
    TooLarge,
    /// A file is not in the cache.
    Missing,
}

/// A line of a unified diff.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct DiffLine {
    /// Which side has it.
    pub kind: LineKind,
    /// The text, without its ending.
    pub text: String,
    /// What a reader cannot see in a changed line, such as `CRLF`; usually empty.
    pub note: String,
}

/// The role of a [`DiffLine`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum LineKind {
    /// Not content: the position of the next lines, or a note that the diff is cut.
    Header,
    /// On both sides.
    Same,
    /// Only before.
    Removed,
    /// Only after.
    Added,
}

/// Compares two blobs as text. If they differ only invisibly, the second value says how:
/// `lost its final newline`.
pub(crate) async fn diff_blobs(
    cas: &dyn Cas,
    rules: &Arc<Redaction>,
    before: Digest,
    after: Digest,
) -> Result<(TextDiff, Option<&'static str>), Error> {
    if before.size_bytes().max(after.size_bytes()) > MAX_FILE_BYTES {
        return Ok((TextDiff::TooLarge, None));
    }
    let mut texts = [String::new(), String::new()];
    for (text, digest) in texts.iter_mut().zip([before, after]) {
        let read = cas.get_bytes(digest, MAX_FILE_BYTES).await;
        let Some(bytes) = if_readable(read.map_err(Error::from))? else {
            return Ok((TextDiff::Missing, None));
        };
        match String::from_utf8(bytes.into()) {
            Ok(content) if !content.contains('\0') => *text = content,
            _ => return Ok((TextDiff::Binary, None)),
        }
    }
    let ([before, after], rules) = (texts, Arc::clone(rules));
    on_blocking_thread(move || {
        (TextDiff::Lines(diff_masked([&before, &after], &rules)), invisible_change(&before, &after))
    })
    .await
}

/// Masks the whole texts, because a secret can have several lines, or reach past the cut of one.
fn diff_masked(texts: [&str; 2], rules: &Arc<Redaction>) -> Vec<DiffLine> {
    let masked = texts.map(|text| rules.text(text).unwrap_or_else(|| text.to_owned()));
    let shown = masked.each_ref().map(|text| split(text));
    let plain = texts.map(split);
    // A line in which only a secret has changed is listed too, unless a mask has joined lines.
    let keeps_lines = plain.iter().zip(&shown).all(|(plain, shown)| plain.len() == shown.len());
    let lines = diff_lines(if keeps_lines { &plain } else { &shown }, &shown);
    if lines.is_empty() && texts[0] != texts[1] { changed_secret() } else { lines }
}

/// The diff of two texts that differ only in a secret.
pub(crate) fn changed_secret() -> Vec<DiffLine> {
    vec![line(LineKind::Removed, MASK), line(LineKind::Added, MASK)]
}

pub(crate) async fn diff_on_blocking_thread(
    [before, after]: [String; 2],
) -> Result<Vec<DiffLine>, Error> {
    on_blocking_thread(move || diff_text(&before, &after)).await
}

async fn on_blocking_thread<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Error> {
    let done = bbb_sync::spawn_blocking(work).await;
    done.map_err(|error| bbb_store::Error::unavailable("comparing text", error.into()).into())
}

/// Compares two texts by line, and cuts the result after 200 lines. Blocks for up to half a second.
pub fn diff_text(before: &str, after: &str) -> Vec<DiffLine> {
    let lines = [before, after].map(split);
    diff_lines(&lines, &lines)
}

fn split(text: &str) -> Vec<&str> {
    text.split_inclusive('\n').collect()
}

/// Finds the changes in `compared`, and takes their text from the same lines of the second pair.
fn diff_lines(compared: &[Vec<&str>; 2], [before, after]: &[Vec<&str>; 2]) -> Vec<DiffLine> {
    let edits = edits(&compared[0], &compared[1]);
    let ends = LineEnds::of(before, after);
    let mut lines = Vec::new();
    for hunk in similar::group_diff_ops(edits, CONTEXT_LINES) {
        let start = hunk.first().map_or(0, |edit| edit.new_range().start);
        lines.push(line(LineKind::Header, &format!("line {}", start + 1)));
        for change in hunk.iter().flat_map(|edit| edit.iter_changes(before, after)) {
            if lines.len() >= MAX_LINES {
                lines.push(line(LineKind::Header, "further lines are not shown"));
                return lines;
            }
            let kind = match change.tag() {
                ChangeTag::Equal => LineKind::Same,
                ChangeTag::Delete => LineKind::Removed,
                ChangeTag::Insert => LineKind::Added,
            };
            let note =
                if kind == LineKind::Same { String::new() } else { ends.note(change.value()) };
            lines.push(DiffLine { note, ..line(kind, change.value()) });
        }
    }
    lines
}

/// Calls one algorithm directly, because `similar::capture_diff_slices` compiles all of them.
fn edits(before: &[&str], after: &[&str]) -> Vec<DiffOp> {
    let deadline = Some(Instant::now() + MAX_DIFF_TIME);
    let mut capture = Compact::new(Replace::new(Capture::new()), before, after);
    let Ok(()) = myers::diff_deadline(
        &mut capture,
        before,
        0..before.len(),
        after,
        0..after.len(),
        deadline,
    );
    capture.into_inner().into_inner().into_ops()
}

fn line(kind: LineKind, text: &str) -> DiffLine {
    DiffLine { kind, text: shortened(without_ending(text)), note: String::new() }
}

pub(crate) fn shortened(text: &str) -> String {
    if text.len() <= MAX_LINE_BYTES {
        return text.to_owned();
    }
    format!("{}…", &text[..text.floor_char_boundary(MAX_LINE_BYTES)])
}
