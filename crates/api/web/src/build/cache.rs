//! A build's Cache tab: how well the caches served it, and why actions missed.
//!
//! The three hit rates (action cache, CAS, Bazel's local cache) count different things, so they are
//! never added up. `bbb-misses` supplies each miss's reason and root causes.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bbb_html::{Column, Figures, Table, format, meter, section};
use bbb_misses::{ComparedWith, MissGroup};
use bbb_rows::{ActionRow, MissReason, Outcome, Reuse, TransferRow};
use bbb_timeline::{Action, ActionSet};
use maud::{Html, html};
use serde::Serialize;

use super::frame::{self, Tab};
use super::invocation::Invocation;
use super::labels::{self, or_dash, reason_key};
use super::paging::{PageWindow, Paged};
use super::why_ran::{self, ExplainedActions};
use crate::error::Error;
use crate::headline::{self, Headline};
use crate::listings::{action_row_url, miss_label};
use crate::memo::blocking;
use crate::request::{PageRequest, PageResult};

const PAGE_ROWS: usize = 10;

#[derive(Serialize)]
struct CacheView<'a> {
    #[serde(rename = "conclusions")]
    headlines: Vec<Headline>,
    /// The cache misses, grouped by root cause.
    causes: Paged<&'a MissGroup>,
    action_cache: HitRate,
    /// The blobs that the client asked about before uploading.
    cas: HitRate,
    /// Bazel's own action cache on the client.
    local_cache: HitRate,
    downloaded_bytes: u64,
    uploaded_bytes: u64,
    reasons: Vec<MissesByReason>,
    mnemonics: Paged<MnemonicHitRate<'a>>,
    /// In order of their start.
    misses: Paged<&'a Action>,
    /// The hits that `--reuse` has given, those that saved the most time first.
    reused: Paged<&'a ActionRow>,
}

#[derive(Clone, Copy, Default, Serialize)]
struct HitRate {
    hits: u64,
    misses: u64,
}

#[derive(Default, Serialize)]
struct MissesByReason {
    reason: MissReason,
    actions: u64,
    exec_us: u64,
}

#[derive(Serialize)]
struct MnemonicHitRate<'a> {
    mnemonic: &'a str,
    #[serde(flatten)]
    rate: HitRate,
}

impl HitRate {
    fn total(self) -> u64 {
        self.hits.saturating_add(self.misses)
    }

    fn percent(self) -> String {
        format::percent(self.hits, self.total())
    }

    fn note(self, noun: &str, verdict: &str, otherwise: &str) -> String {
        match self.total() {
            0 => otherwise.to_owned(),
            total => {
                format!("{} of {} {verdict}", format::count(self.hits), format::plural(total, noun))
            }
        }
    }
}

pub(super) async fn page(request: PageRequest, build: Invocation) -> PageResult {
    let explained =
        ExplainedActions::load(&request.site, &build, why_ran::max_wait(&request, &build)).await?;
    let transfers =
        request.site.index.transfers_of(build.id()).await.map_err(Error::unavailable)?;
    let mut reused = Vec::new();
    // Changed inputs reveal other builds, which a restricted visitor (one with only a share link or
    // some instances) must not see.
    if build.summary.actions.reused > 0 && !request.is_restricted() {
        let if_served = |row: ActionRow| (row.reuse == Reuse::Served).then_some(row);
        reused = request.site.index.map_actions_of(build.id(), if_served).await?;
        reused.sort_by_key(|row| (Reverse(row.saved_us), row.ts));
    }
    blocking(move || show(&request, &build, &explained, &transfers, &reused)).await?
}

fn show(
    request: &PageRequest,
    build: &Invocation,
    ExplainedActions { actions, misses: analysis }: &ExplainedActions,
    transfers: &[TransferRow],
    reused: &[ActionRow],
) -> PageResult {
    // Causes reveal other builds, which a restricted visitor must not see.
    let groups =
        analysis.iter().filter(|_| !request.is_restricted()).flat_map(|misses| misses.groups());
    let causes: Vec<_> = groups.filter(|group| !group.causes.is_empty()).collect();
    let evidence = |group: Option<&MissGroup>| Some(why_ran::actions_url(build, group?));
    let of_kind = |op: &'static str| transfers.iter().filter(move |row| row.op == op);
    let blobs = |op| of_kind(op).map(|row| row.requests).sum();
    let bytes = |op| of_kind(op).map(|row| row.bytes).sum();
    let mut misses: Vec<_> =
        actions.all.iter().filter(|action| action.outcome != Outcome::Hit).collect();
    misses.sort_by_cached_key(|action| action.start_us);
    let totals = &build.summary.actions;
    let view = CacheView {
        headlines: why_ran::cause_headlines(
            request,
            analysis.as_deref(),
            ComparedWith::EarlierVersions,
            evidence,
        ),
        causes: PageWindow::named(request, "causes", PAGE_ROWS)?.paginate(causes),
        action_cache: HitRate { hits: totals.hits, misses: totals.misses() },
        cas: HitRate { hits: blobs("present"), misses: blobs("missing") },
        local_cache: build.events.metrics.as_ref().map_or_else(HitRate::default, |metrics| {
            HitRate { hits: metrics.local_cache_hits, misses: metrics.local_cache_misses }
        }),
        downloaded_bytes: bytes("read"),
        uploaded_bytes: bytes("write"),
        reasons: by_reason(&misses),
        mnemonics: PageWindow::named(request, "mnemonics", PAGE_ROWS)?
            .paginate(by_mnemonic(actions)),
        misses: PageWindow::named(request, "misses", PAGE_ROWS)?.paginate(misses),
        reused: PageWindow::named(request, "reused", PAGE_ROWS)?.paginate(Vec::from_iter(reused)),
    };
    frame::respond(request, build, Tab::Cache, &view, |page| {
        page.live(build.live || why_ran::is_pending(&view.headlines))
            .headlines(headline::draw(request, &view.headlines))
            .body(draw(request, build, actions, &view))
    })
}

fn by_reason(misses: &[&Action]) -> Vec<MissesByReason> {
    let mut reasons = BTreeMap::new();
    for action in misses {
        let reason = action.miss_reason;
        let sum =
            reasons.entry(reason).or_insert(MissesByReason { reason, ..MissesByReason::default() });
        sum.actions += 1;
        sum.exec_us = sum.exec_us.saturating_add(action.exec_us);
    }
    let mut reasons: Vec<_> = reasons.into_values().collect();
    reasons.sort_by_key(|reason| Reverse(reason.actions));
    reasons
}

fn by_mnemonic(actions: &ActionSet) -> Vec<MnemonicHitRate<'_>> {
    let mut rates = BTreeMap::<&str, HitRate>::new();
    for action in actions.all.iter().filter(|action| !action.mnemonic.is_empty()) {
        let rate = rates.entry(&action.mnemonic).or_default();
        match action.outcome {
            Outcome::Hit => rate.hits += 1,
            _ => rate.misses += 1,
        }
    }
    let mut rows: Vec<_> =
        rates.into_iter().map(|(mnemonic, rate)| MnemonicHitRate { mnemonic, rate }).collect();
    rows.sort_by_key(|row| Reverse((row.rate.misses, row.rate.hits)));
    rows
}

fn draw(
    request: &PageRequest,
    build: &Invocation,
    actions: &ActionSet,
    view: &CacheView<'_>,
) -> Html {
    let CacheView { action_cache, cas, local_cache, .. } = view;
    let with_outcome = |outcome| build.url("actions").with("outcome", outcome);
    // Neither link leads to an empty list, unless there are no actions.
    let missed = with_outcome(if action_cache.misses > 0 { "miss" } else { "hit" });
    let hit = with_outcome(if action_cache.hits > 0 { "hit" } else { "miss" });
    let figures = Figures::new()
        .figure(
            "Action cache",
            html! { a.quiet href=(missed) { (action_cache.percent()) } },
            html! { a.quiet href=(hit) { (action_cache.note("action", "cached", "No lookups")) } },
        )
        .figure(
            "Blob store (CAS)",
            cas.percent(),
            cas.note("blob", "already stored", "No lookups recorded"),
        )
        .figure(
            "Client's local cache",
            local_cache.percent(),
            local_cache.note("action", "up to date", "Not reported by this client"),
        )
        .figure("Downloaded", or_dash(view.downloaded_bytes, format::bytes), "")
        .figure("Uploaded", or_dash(view.uploaded_bytes, format::bytes), "");
    let url = &request.url;
    html! {
        (figures)
        @if action_cache.total() == 0 { (frame::no_actions(request, build)) }
        (view.causes.section(url, "Root causes", "Generated inputs are followed back to what changed them",
            |groups| why_ran::cause_table(build, actions, groups)))
        div.columns {
            @if !view.reasons.is_empty() { (section("Why actions missed", reason_table(build, &view.reasons))) }
            (view.mnemonics.section(url, "Action cache by kind", "", |rows| mnemonic_table(build, rows)))
        }
        (view.reused.section(url, "Reused results", "An earlier run had read none of the inputs that changed", reuse_table))
        (view.misses.section(url, "First misses", "An early miss often causes the later ones",
            |misses| miss_table(request, build.id(), misses)))
    }
}

fn reuse_table(rows: &[&ActionRow]) -> Table {
    let columns =
        [Column::main("Action"), Column::prose("Unread changes"), Column::number("Saved")];
    let mut table = Table::new("Reused results", columns);
    for row in rows {
        let name = if row.target.is_empty() { format::short(&row.action) } else { &row.target };
        let mut changes = row.unread_changes.lines();
        table.row(&[
            &html! { a href=[action_row_url(row)] { (name) } " " span.muted { (row.mnemonic) " " (row.source) } },
            &html! { code { (changes.next().unwrap_or_default()) } @if changes.next().is_some() { " and more" } },
            &format::micros(row.saved_us),
        ]);
    }
    table
}

fn reason_table(build: &Invocation, reasons: &[MissesByReason]) -> Table {
    let columns = [Column::main("Reason"), Column::number("Actions"), Column::number("Run time")];
    let mut table = Table::new("Miss reasons", columns);
    for row in reasons {
        let url = build.url("actions").with("reason", reason_key(row.reason));
        let meaning = match row.reason {
            MissReason::Unknown => "The action is still running, or ran locally without an upload.",
            known => known.doc(),
        };
        table.row(&[
            &html! { a href=(url) { (miss_label(row.reason)) } span.sub { (meaning.replace('`', "")) } },
            &html! { a.quiet href=(url) tabindex="-1" { (format::count(row.actions)) } },
            &or_dash(row.exec_us, format::micros),
        ]);
    }
    table
}

fn mnemonic_table(build: &Invocation, rows: &[MnemonicHitRate<'_>]) -> Table {
    let columns = [
        Column::main("Kind"),
        Column::number("Hits"),
        Column::number("Misses"),
        Column::number("Hit rate"),
    ];
    let mut table = Table::new("Hits by kind", columns);
    for MnemonicHitRate { mnemonic, rate } in rows {
        let url = build.url("actions").with("mnemonic", mnemonic);
        let count = |outcome, count| match count {
            0 => html! { "0" },
            _ => html! { a.quiet href=(url.with("outcome", outcome)) { (format::count(count)) } },
        };
        table.row(&[
            &html! { a href=(url) { (mnemonic) } },
            &count("hit", rate.hits),
            &count("miss", rate.misses),
            &html! { (rate.percent()) (meter(rate.hits, rate.total())) },
        ]);
    }
    table
}

pub(super) fn miss_table(request: &PageRequest, build: &str, misses: &[&Action]) -> Table {
    let columns = [Column::main("Action"), Column::text("Why"), Column::number("Run time")];
    let mut table = Table::new("Misses", columns);
    for action in misses {
        table.row(&[
            &labels::action_cell(request, build, action),
            &labels::why_cell(request, build, action),
            &or_dash(action.exec_us, format::micros),
        ]);
    }
    table
}
