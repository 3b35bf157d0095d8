//! An action's Runs tab: every recorded request for the action, its discarded executions, and an
//! output diff if the action is nondeterministic.

use bbb_action_diff::TreeDiff;
use bbb_html::{Page, empty, paging, section};
use bbb_rows::{ActionRow, Timestamp};
use maud::html;
use serde::Serialize;

use super::discarded::DiscardedExecutions;
use super::viewed::{MAX_ACTION_ROWS, ViewedAction};
use crate::addressed_blob::digest_text;
use crate::diff;
use crate::listings::{RowPage, actions_table};
use crate::request::{PageRequest, PageResult};

#[derive(Serialize)]
struct RunsView {
    runs: RowPage<ActionRow>,
    /// From the last two executions whose outputs differed.
    differing_outputs: Option<TreeDiff>,
    discarded_runs: DiscardedExecutions,
}

pub(super) async fn page(request: PageRequest) -> PageResult {
    let viewed = ViewedAction::read(&request).await?;
    let address = &viewed.address;
    let before = request.parsed("before")?.map(Timestamp);
    let rows = request
        .index()
        .action_requests(&digest_text(&address.digest), before, MAX_ACTION_ROWS)
        .await?;
    let mut runs = RowPage::of_actions(rows, MAX_ACTION_ROWS);
    runs.rows.retain(|row| row.0.instance == address.instance);
    let differing_outputs = match viewed.conflict(&request).await? {
        Some(conflict) => {
            let secrets = crate::secrets::Secrets::of(&request.site);
            let secrets = secrets.with_action_secrets(&*address.stores.cas, address.digest).await;
            secrets.check()?;
            let cas = &*address.stores.cas;
            Some(bbb_action_diff::conflict_files(cas, secrets.rules(), &conflict).await?)
        }
        None => None,
    };
    let discarded_runs = DiscardedExecutions::read(&request, &viewed, before).await?;
    request.respond(&RunsView { runs, differing_outputs, discarded_runs }, |runs| {
        draw(&request, &viewed, runs)
    })
}

fn draw(request: &PageRequest, viewed: &ViewedAction, view: &RunsView) -> Page {
    let next = view.runs.next.map(|before| viewed.url.join("runs").with("before", before.0));
    viewed.page("runs").body(html! {
        @if let Some(files) = &view.differing_outputs {
            (section("Outputs that differed between runs", diff::files(&viewed.address, viewed.address.digest, files)))
        }
        (actions_table(request, &view.runs.rows).or(empty("No runs are recorded", "A run appears here when it has ended.")))
        (paging("Newest first", None, next))
        (view.discarded_runs.draw(viewed))
    })
}
