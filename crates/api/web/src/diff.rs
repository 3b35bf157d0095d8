//! Draws the differences between two actions, trees or texts, which `bbb-action-diff` computes. The
//! pages that explain cache misses use it.

use bbb_action_diff::{
    ActionDiff, DiffLine, FileChange, LineKind, TextDiff, TreeDiff, ValueChange,
    trailing_whitespace,
};
use bbb_digest::Digest;
use bbb_html::section;
use bbb_rows::Cause;
use maud::{Html, html};

use crate::addressed_blob::{AddressedBlob, digest_text};
use crate::urls;

/// One section for each part of the action that changed.
pub(crate) fn action(address: &AddressedBlob, diff: &ActionDiff) -> Html {
    let settings = [
        ("Environment", &diff.environment),
        ("Platform", &diff.platform),
        ("Settings", &diff.settings),
    ];
    html! {
        @if !diff.inputs.changes.is_empty() { (section("Inputs", files(address, diff.before, &diff.inputs))) }
        @for (title, changes) in settings {
            @if !changes.is_empty() { (section(title, values(changes))) }
        }
        @if !diff.arguments.is_empty() { (section("Arguments", lines(&diff.arguments))) }
        @if !diff.outputs.is_empty() { (section("Declared outputs", lines(&diff.outputs))) }
    }
}

/// A root cause as a clause.
pub(crate) fn cause(cause: &Cause) -> Html {
    let (before, after) = cause.words();
    html! { (before) @if !cause.name.is_empty() { code { (cause.name) } } (after) }
}

/// The links to the files mask the secrets of the action at `address`, and of the `earlier` one for
/// its side.
pub(crate) fn files(address: &AddressedBlob, earlier: Digest, diff: &TreeDiff) -> Html {
    html! {
        @for change in &diff.changes { (file(address, earlier, change)) }
        @if diff.truncated { p.muted { "More files may differ; the comparison stopped here." } }
    }
}

pub(crate) fn lines(lines: &[DiffLine]) -> Html {
    html! {
        pre.diff {
            @for line in lines {
                @match line.kind {
                    LineKind::Header => span.muted { (line.text) },
                    LineKind::Same => span { "  " (line.text) },
                    LineKind::Removed => del { "- " (line.text) (note(&line.note)) },
                    LineKind::Added => ins { "+ " (line.text) (note(&line.note)) },
                }
            }
        }
    }
}

fn file(address: &AddressedBlob, earlier: Digest, change: &FileChange) -> Html {
    html! {
        div.row {
            code { (change.path) }
            span.muted.grow {
                (change.verb())
                @match change.text {
                    Some(TextDiff::Binary) => " (binary)",
                    Some(TextDiff::TooLarge) => " (too large to compare)",
                    Some(TextDiff::Missing) => " (no longer in the cache)",
                    _ => {}
                }
            }
            @for (label, node, action) in [("Before", &change.before, earlier), ("After", &change.after, address.digest)] {
                @if let Some(url) = node.as_ref().and_then(|node| urls::entry(&address.instance, node, &change.path, &digest_text(&action))) {
                    a href=(url) { (label) }
                }
            }
        }
        @if let Some(TextDiff::Lines(changed)) = &change.text { (lines(changed)) }
    }
}

fn values(changes: &[ValueChange]) -> Html {
    html! {
        pre.diff {
            @for change in changes {
                @if let Some(value) = &change.before { del { "- " (change.name) "=" (value) (note(&trailing_whitespace(value).unwrap_or_default())) } }
                @if let Some(value) = &change.after { ins { "+ " (change.name) "=" (value) (note(&trailing_whitespace(value).unwrap_or_default())) } }
            }
        }
    }
}

/// A bracketed remark about an invisible difference, such as trailing whitespace.
fn note(text: &str) -> Html {
    html! { @if !text.is_empty() { "  " em { "[" (text) "]" } } }
}
