//! Every recorded request for an action, and how the outputs of two runs differed.

use bbb_action_diff::TreeDiff;
use bbb_html::{Page, empty, paging, section};
use bbb_rows::{ActionRow, Timestamp};
use maud::html;
use serde::Serialize;

use super::subject::{MAX_RUNS, Subject};
use crate::diff;
use crate::parts::{Rows, actions_table};
use crate::stored::digest_text;
use crate::visit::{Answer, Visit};

#[derive(Serialize)]
struct Runs {
    runs: Rows<ActionRow>,
    /// From the last two runs whose outputs differed.
    differing_outputs: Option<TreeDiff>,
}

pub(super) async fn page(visit: Visit) -> Answer {
    let subject = Subject::read(&visit).await?;
    let stored = &subject.stored;
    let before = visit.parsed("before")?.map(Timestamp);
    let rows = visit.site.index.runs(&digest_text(&stored.digest), before, MAX_RUNS).await?;
    let mut runs = Rows::of_actions(rows, MAX_RUNS);
    runs.rows.retain(|row| row.0.instance == stored.instance);
    let differing_outputs = match subject.conflict(&visit).await? {
        Some(conflict) => {
            let files = bbb_action_diff::conflict_files(&*stored.stores.cas, &conflict).await?;
            Some(files.redacted(&visit.site.redaction))
        }
        None => None,
    };
    visit.answer(&Runs { runs, differing_outputs }, |runs| draw(&subject, runs))
}

fn draw(subject: &Subject, view: &Runs) -> Page {
    let next = view.runs.next.map(|before| subject.url.join("runs").with("before", before.0));
    subject.page("runs").body(html! {
        @if let Some(files) = &view.differing_outputs {
            (section("Outputs that differed between runs", diff::files(&subject.stored.instance, files)))
        }
        (actions_table(&view.runs.rows).or(empty("No runs are recorded", "A run appears here when it has ended.")))
        (paging("Newest first", None, next))
    })
}
