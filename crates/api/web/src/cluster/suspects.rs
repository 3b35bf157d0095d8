//! Front page warnings about possible cache poisoning.
//!
//! The cluster executes some cached actions again (rechecks). If the outputs differ, the recheck's
//! row may blame the result's writer or a worker. This file turns such rows into banners, with the
//! `distrust` command that withdraws the suspect's results.

use bbb_html::{Tone, format};
use bbb_row_index::RowIndex;
use bbb_rows::{RecheckRow, Timestamp, Verdict};

use crate::listings::first_non_empty;
use crate::site::Notice;

const WINDOW_US: i64 = 24 * 3600 * 1_000_000;
const MAX_ROWS: usize = 1000;
const MAX_NOTICES: usize = 3;

/// One notice for each suspect of the last day, the latest first.
pub(super) async fn notices(index: &RowIndex) -> Vec<Notice> {
    let since = Timestamp(Timestamp::now().0 - WINDOW_US);
    let rows = index.rechecks(MAX_ROWS).await.unwrap_or_default();
    let mut notices: Vec<Notice> = Vec::new();
    for notice in rows.iter().filter(|row| row.ts > since).filter_map(notice) {
        if notices.len() < MAX_NOTICES && notices.iter().all(|it| it.title != notice.title) {
            notices.push(notice);
        }
    }
    notices
}

fn notice(row: &RecheckRow) -> Option<Notice> {
    let action = format::short(&row.action);
    let action = first_non_empty([&row.target, &format!("the action {action}")]).to_owned();
    let RecheckRow { first_worker, second_worker, .. } = row;
    let (kind, title, evidence, flag) = match row.verdict {
        Verdict::SuspectWriter => {
            let (writer, flag) = writer(row);
            let evidence = format!(
                "Two new runs of {action}, on {first_worker} and {second_worker}, agree with each other but not with that result."
            );
            (
                "suspect_writer",
                format!("A cached result {writer} could not be reproduced"),
                evidence,
                flag,
            )
        }
        Verdict::SuspectWorker => (
            "suspect_worker",
            format!("The worker {first_worker} gave a result that others do not"),
            format!(
                "Its run of {action} differs from the cached result, which {second_worker} reproduces."
            ),
            Some(format!("--node={first_worker}")),
        ),
        Verdict::Inconclusive if row.reused_from.is_empty() => (
            "inconclusive_sandbox_cache",
            "A result that passed with a --sandbox_cache fails without its files".to_owned(),
            format!(
                "Two new runs of {action} failed. Unless it needs files of an earlier action, as with Pants, the cached result is wrong."
            ),
            writer(row).1,
        ),
        Verdict::Inconclusive => (
            "inconclusive_reuse",
            "A reused result may be wrong".to_owned(),
            format!(
                "Two plain runs of {action} differ from it, which is too few to rule out a flaky action. Further runs were not possible."
            ),
            None,
        ),
        // The first two lead to shortcut bans, which are already shown as health findings. The
        // other two blame nobody.
        Verdict::SuspectTool
        | Verdict::WrongReuse
        | Verdict::Nondeterministic
        | Verdict::Unknown => return None,
    };
    let remedy =
        flag.map(|flag| format!(" To withdraw its results: buildbuildbuild distrust {flag}"));
    let detail = format!(
        "{evidence} Tools that differ between machines can cause this too. The table rechecks on the page Data has the outputs.{}",
        remedy.unwrap_or_default()
    );
    Some(Notice { kind, tone: Tone::Warn, title, detail })
}

/// Describes the cached result's writer, and returns the `distrust` flag that selects that writer.
fn writer(row: &RecheckRow) -> (String, Option<String>) {
    let RecheckRow { writer, writer_node, .. } = row;
    match (row.uploaded, writer.is_empty()) {
        (true, false) => (format!("that {writer} uploaded"), Some(format!("--identity={writer}"))),
        (true, true) => ("that a client uploaded".to_owned(), None),
        (false, _) if writer_node.is_empty() => ("of an unknown writer".to_owned(), None),
        (false, _) => {
            (format!("of the worker {writer_node}"), Some(format!("--node={writer_node}")))
        }
    }
}
