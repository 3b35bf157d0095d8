//! An action's "Why not cached" tab: the reason for the cache miss, and a diff against an earlier
//! action. `bbb-misses` and `bbb-action-diff` compute both.

use bbb_action_diff::{ActionDiff, EarlierBuild, Explanation};
use bbb_html::{Page, Tone, banner, command, format, section};
use bbb_rows::{ActionRow, Cause, MissReason, Outcome};
use maud::html;
use serde::Serialize;

use super::viewed::ViewedAction;
use crate::error::Error;
use crate::listings::{AllColumns, action_row_url, build_link};
use crate::request::{PageRequest, PageResult};
use crate::{connect, diff, urls};

#[derive(Serialize)]
struct WhyView<'a> {
    reason: MissReason,
    sentence: &'a str,
    causes: &'a [Cause],
    earlier: Option<AllColumns<ActionRow>>,
    earlier_build: Option<&'a EarlierBuild>,
    diff: Option<&'a ActionDiff>,
}

pub(super) async fn page(request: PageRequest) -> PageResult {
    let viewed = ViewedAction::read(&request).await?;
    let digest = viewed.address.digest;
    let cas = &*viewed.address.stores.cas;
    let explanation = match (request.url.get("against"), &viewed.row) {
        (Some(other), _) => {
            let other = bbb_action_diff::parse_digest(digest.function().name(), other).ok_or_else(
                || Error::bad_request(format!("against={other} is not a hash/size.")),
            )?;
            bbb_action_diff::explain_against(cas, &request.site.redaction, other, digest).await?
        }
        (None, Some(row)) => request.site.explainer.explain(row).await?,
        (None, None) => Explanation::without_diff(
            MissReason::Unknown,
            "No finished request for this action is recorded yet.",
        ),
    };
    let why = WhyView {
        reason: explanation.reason,
        sentence: &explanation.sentence,
        causes: &explanation.causes,
        earlier: explanation.earlier.clone().map(AllColumns),
        earlier_build: explanation.earlier_build.as_ref(),
        diff: explanation.diff.as_ref(),
    };
    request.respond(&why, |why| draw(&request, &viewed, why))
}

fn draw(request: &PageRequest, viewed: &ViewedAction, explanation: &WhyView<'_>) -> Page {
    let instance = &viewed.address.instance;
    let was_cached = viewed.row.as_ref().is_some_and(|row| row.outcome == Outcome::Hit);
    let tone = if was_cached && explanation.diff.is_none() { Tone::Good } else { Tone::Info };
    let in_terminal = connect::tool_command(request, "why", instance, &viewed.address.digest);
    viewed.page("why").live(viewed.is_pending()).body(html! {
        div.stack {
            (banner(tone, explanation.sentence, ""))
            @if let Some(AllColumns(earlier)) = &explanation.earlier {
                p.muted {
                    "Compared with " a href=[action_row_url(earlier)] { "the request of " (format::time(earlier.ts.0 / 1000)) }
                    @if !earlier.invocation.is_empty() { " in build " (build_link(&earlier.invocation)) }
                    @if let Some(build) = explanation.earlier_build { (build.origin()) } "."
                }
            } @else if let Some(changes) = &explanation.diff {
                p.muted { "Compared with " a href=(urls::action(instance, &changes.before)) { "this action" } "." }
            }
        }
        @if explanation.causes.iter().any(|cause| !explanation.sentence.contains(&cause.name)) {
            (section("Root causes", html! { ul { @for cause in explanation.causes { li { (diff::cause(cause)) } } } }))
        }
        @if let Some(changes) = &explanation.diff { (diff::action(&viewed.address, changes)) }
        (section("In a terminal", command(&in_terminal)))
    })
}
