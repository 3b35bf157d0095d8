//! The `--reuse` banner on an action's Overview tab.
//!
//! Reuse answers an action with the result of an earlier execution that read none of the changed
//! inputs. The banner says that this happened, what reuse would have returned, or why no result
//! qualified.

use bbb_html::{Tone, banner};
use bbb_rows::{ActionRow, NotReused, Reuse};
use maud::{Html, html};

use crate::listings::with_code;
use crate::urls;

/// Empty without `--reuse`.
pub(super) fn notice(row: &ActionRow) -> Html {
    let (tone, title) = match row.reuse {
        Reuse::Unknown if row.not_reused == NotReused::Unknown => return html! {},
        Reuse::Unknown => {
            let reason = with_code(row.not_reused.doc());
            return banner(Tone::Info, "No result could be reused", reason);
        }
        Reuse::Served => (Tone::Good, "The result of an earlier run was reused"),
        Reuse::Same => (Tone::Info, "Reuse would have given the same result"),
        Reuse::Differed => (Tone::Warn, "Reuse would have given another result"),
    };
    let original = bbb_action_diff::parse_digest(&row.digest_function, &row.reused_from);
    let details = html! {
        a href=[original.map(|action| urls::action(&row.instance, &action))] { "The earlier run" }
        @if row.unread_changes.is_empty() { " read nothing that has changed." }
        @else {
            " read none of the changed inputs:"
            @for path in row.unread_changes.lines() { code.line { (path) } }
        }
    };
    banner(tone, title, details)
}
