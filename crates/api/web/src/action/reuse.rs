//! The notice on an action's page that its result is that of another action, could have been, or why not.

use bbb_html::{Tone, banner};
use bbb_rows::{ActionRow, NotReused, Reuse};
use maud::{Markup, html};

use crate::listings::with_code;
use crate::urls;

/// Empty without `--reuse`.
pub(super) fn notice(run: &ActionRow) -> Markup {
    let (tone, title) = match run.reuse {
        Reuse::Unknown if run.not_reused == NotReused::Unknown => return html! {},
        Reuse::Unknown => {
            let reason = with_code(run.not_reused.doc());
            return banner(Tone::Info, "No result could be reused", reason);
        }
        Reuse::Served => (Tone::Good, "The result of an earlier run was reused"),
        Reuse::Same => (Tone::Info, "Reuse would have given the same result"),
        Reuse::Differed => (Tone::Warn, "Reuse would have given another result"),
    };
    let original = bbb_action_diff::parse_digest(&run.digest_function, &run.reused_from);
    let details = html! {
        a href=[original.map(|action| urls::action(&run.instance, &action))] { "The earlier run" }
        @if run.unread_changes.is_empty() { " read nothing that has changed." }
        @else {
            " read none of the changed inputs:"
            @for path in run.unread_changes.lines() { code.line { (path) } }
        }
    };
    banner(tone, title, details)
}
