//! Shows an action's discarded executions on its Runs tab, with their stdout and stderr.
//!
//! When the cluster gives up an execution, for example on a lost worker, no client gets its
//! outcome. This list lets a user see what such an execution printed.

use bbb_html::{KeyValues, Tone, banner, format, section_with, status};
use bbb_rows::{DiscardedRunRow, RunState, Timestamp};
use futures::future::join_all;
use maud::{Html, html};
use serde::Serialize;

use super::output::OutputTail;
use super::viewed::{MAX_ACTION_ROWS, ViewedAction};
use crate::addressed_blob::digest_text;
use crate::error::Result;
use crate::listings::AllColumns;
use crate::request::PageRequest;
use crate::secrets::Secrets;
use crate::urls;

/// Kept small, because each listed execution reads two logs.
const EXECUTIONS_PER_PAGE: usize = 8;

#[derive(Serialize)]
pub(super) struct DiscardedExecutions {
    /// Latest first.
    items: Vec<DiscardedExecution>,
    /// The query parameter `before` of the next page; `None` on the last page.
    next: Option<Timestamp>,
}

#[derive(Serialize)]
struct DiscardedExecution {
    run: AllColumns<DiscardedRunRow>,
    stdout: OutputTail,
    stderr: OutputTail,
}

impl DiscardedExecutions {
    pub(super) async fn read(
        request: &PageRequest,
        viewed: &ViewedAction,
        before: Option<Timestamp>,
    ) -> Result<Self> {
        let rows = rows(request, viewed, before).await?;
        let next = rows.get(EXECUTIONS_PER_PAGE).map(|row| Timestamp(row.ts.0.saturating_add(1)));
        let address = &viewed.address;
        let secrets = &Secrets::of(&request.site)
            .with_action_secrets(&*address.stores.cas, address.digest)
            .await;
        let logs = &*request.site.logs;
        let with_output = |row: DiscardedRunRow| async move {
            let (stdout, stderr) = tokio::join!(
                OutputTail::ended(logs, &row.stdout_log, secrets),
                OutputTail::ended(logs, &row.stderr_log, secrets)
            );
            let reason = secrets.text(&row.reason);
            DiscardedExecution {
                run: AllColumns(DiscardedRunRow { reason, ..row }),
                stdout,
                stderr,
            }
        };
        Ok(Self {
            items: join_all(rows.into_iter().take(EXECUTIONS_PER_PAGE).map(with_output)).await,
            next,
        })
    }

    pub(super) fn draw(&self, viewed: &ViewedAction) -> Html {
        html! {
            @for execution in &self.items { (execution.draw()) }
            @if let Some(next) = self.next {
                p { a href=(viewed.url.join("runs").with("before", next.0)) { "Earlier discarded runs" } }
            }
        }
    }
}

impl DiscardedExecution {
    fn draw(&self) -> Html {
        let row = &self.run.0;
        let (tone, state) = match row.state {
            RunState::Failed => (Tone::Bad, "Failed"),
            RunState::Overdue => (Tone::Warn, "Ran far longer than usual"),
            RunState::Passed => (Tone::Good, "Passed"),
            RunState::Running => (Tone::Neutral, "Had not ended"),
            RunState::Ended | RunState::Unknown => (Tone::Neutral, "Outcome not known"),
        };
        let build = (!row.invocation.is_empty()).then(
            || html! { a href=(urls::build(&row.invocation)) { (format::short(&row.invocation)) } },
        );
        let details = KeyValues::new()
            .row("Command", status(tone, state))
            .row("Discarded after", format::micros(row.total_us))
            .row("Reason", &row.reason)
            .optional("Build", build);
        let streams = [("Standard error", &self.stderr), ("Standard output", &self.stdout)];
        let content = html! { div.stack {
            (details)
            @for (title, output) in streams { @if !output.is_empty() { h3 { (title) } (output.text()) } }
            @if self.stderr.is_empty() && self.stdout.is_empty() { p.muted { "No output was found for this run." } }
        } };
        section_with(
            &format!("Discarded run on {}", row.worker),
            format::time(row.ts.0 / 1000),
            content,
        )
    }
}

/// A banner for the Overview tab, if the selected build had discarded executions of the action.
pub(super) async fn notice(request: &PageRequest, viewed: &ViewedAction) -> Result<Html> {
    let Some(selected) = viewed.row.as_ref().filter(|row| row.outcome.ran()) else {
        return Ok(html! {});
    };
    let rows = rows(request, viewed, None).await?;
    let count = rows.iter().filter(|row| row.invocation == selected.invocation).count() as u64;
    let title = format!("This build has {} of the action", format::plural(count, "discarded run"));
    let link = html! { a href=(viewed.url.join("runs")) { "See the reason and the output" } };
    Ok(html! { @if count > 0 { (banner(Tone::Warn, &title, link)) } })
}

async fn rows(
    request: &PageRequest,
    viewed: &ViewedAction,
    before: Option<Timestamp>,
) -> Result<Vec<DiscardedRunRow>> {
    let digest = digest_text(&viewed.address.digest);
    let mut rows = request.index().discarded_runs(&digest, before, MAX_ACTION_ROWS).await?;
    rows.retain(|row| row.instance == viewed.address.instance);
    Ok(rows)
}
