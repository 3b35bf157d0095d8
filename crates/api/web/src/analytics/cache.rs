//! The four tabs of `/cache`: hit rates, targets with costly misses, nondeterministic outputs, and
//! evictions. All draw the report of `bbb_trends::cache`.

use bbb_html::chart::{Mark, Unit};
use bbb_html::format::{self, NONE, bytes, count, percent, plural};
use bbb_html::{Column, Figures, Nav, Table, Tone, empty, meter, section, section_with};
use bbb_row_index::rollup::Conflict;
use bbb_trends::Resources;
use bbb_trends::cache::{self, Evictions, Lookups, Report};
use maud::{Html, html};

use super::cells::{self, hours};
use super::layout::{self, remark};
use super::{cache_causes, links, parameters, response};
use crate::headline::{Headline, Sentence};
use crate::listings::miss_label;
use crate::request::{PageRequest, PageResult};
use crate::urls;

/// How many miss reasons each row of a ranking lists.
const MAIN_CAUSES: usize = 2;

/// The headlines and the body of one tab.
#[derive(Clone, Copy)]
pub(super) struct Tab {
    headlines: fn(&Report) -> Vec<Headline>,
    draw: fn(&PageRequest, &Report) -> Html,
}

/// The tabs, each with its path.
pub(super) const TABS: [(&str, Tab); 4] = [
    ("/cache", Tab { headlines: cache_causes::headlines, draw: overview }),
    ("/cache/targets", Tab { headlines: costliest_target, draw: targets }),
    ("/cache/determinism", Tab { headlines: most_nondeterministic, draw: determinism }),
    ("/cache/evictions", Tab { headlines: cost_of_evictions, draw: evictions }),
];

pub(super) async fn page(request: PageRequest, Tab { headlines, draw }: Tab) -> PageResult {
    let period = parameters::period(&request)?;
    // Ranking the targets is most of the work, so the other tabs skip it by passing `None` as the
    // filter.
    let shows_targets = request.wants_json || request.url.path().contains("/targets");
    let filter = shows_targets.then(|| parameters::filter(&request));
    let report =
        request.index().read(move |db| cache::report(db, period, filter.as_deref())).await?;
    let page = layout::page(&request, Nav::Cache, period);
    response::send(&request, page, &headlines(&report), &report, || draw(&request, &report))
}

fn costliest_target(report: &Report) -> Vec<Headline> {
    let Some(first) = report.targets.first().filter(|it| it.run_us > 0) else { return Vec::new() };
    let text =
        response::with_name(Sentence::new("Among these targets, the misses of "), &first.name)
            .words(format!(
                " took longest: {} in {}.",
                hours(first.run_us),
                plural(first.misses, "action")
            ));
    // An output path, which stands in for a missing label, has no page.
    let url = first.name.contains(':').then(|| links::target_until(&first.name, report.period.to));
    vec![Headline { kind: "costliest_target", tone: Tone::Info, text, url }]
}

fn most_nondeterministic(report: &Report) -> Vec<Headline> {
    let Some(first) = report.nondeterministic.first() else { return Vec::new() };
    let text = response::with_name(Sentence::default(), &first.target).words(format!(
        " gave different outputs for equal inputs {}.",
        plural(first.count, "time")
    ));
    vec![Headline::new("nondeterministic", Tone::Warn, text)]
}

fn cost_of_evictions(report: &Report) -> Vec<Headline> {
    let (tone, text) = match report.rerun_after_eviction.actions {
        0 if report.evictions.is_empty() => return Vec::new(),
        0 => {
            (Tone::Good, "No action is known to have run again because of an eviction.".to_owned())
        }
        actions => (
            Tone::Info,
            format!(
                "{} ran again because a result or an output was no longer in the cache.",
                plural(actions, "action")
            ),
        ),
    };
    vec![Headline::new("evictions", tone, Sentence::new(text))]
}

fn overview(request: &PageRequest, report: &Report) -> Html {
    let Report { total, series, .. } = report;
    let series = layout::skip_empty_start(series, |point| point.hits + point.misses > 0);
    let lookups = total.hits + total.misses;
    if lookups == 0 {
        return layout::nothing_recorded(request, "actions");
    }
    let figures = Figures::new()
        .figure(
            "Action cache hit rate",
            links::number_link(&links::builds_of(report.period), percent(total.hits, lookups)),
            format!("of {}", plural(lookups, "action")),
        )
        .figure("Run time saved by hits", hours(total.saved_us), "")
        .figure("Misses", count(total.misses), "")
        .figure("Run time of misses", hours(total.run_us), "");
    let rate = |point: &cache::StepLookups| {
        let lookups = point.hits + point.misses;
        (lookups > 0).then(|| 100.0 * point.hits as f64 / lookups as f64)
    };
    let chart = layout::over_time(
        "Hit rate",
        Unit::Percent,
        report.period,
        series.iter().map(|point| point.day),
    )
    .links(
        series.iter().map(|it| links::builds(it.day, report.period.end_of_step(it.day))).collect(),
    )
    .series("Hit rate", Mark::Line(3), series.iter().map(rate));
    let mut causes = Table::new(
        "Causes of misses",
        [Column::main("Cause"), Column::number("Misses"), Column::number("Run time")],
    );
    for misses in &total.reasons {
        let cause = html! { span title=(misses.reason.doc()) { (miss_label(misses.reason)) } };
        let url = cache_causes::reason_url(misses.reason, report.period);
        let actions = html! { (links::number_link(&url, count(misses.actions))) (meter(misses.actions, total.misses)) };
        causes.row(&[&cause, &actions, &hours(misses.run_us)]);
    }
    let unknown = empty(
        "No action ran",
        "A miss gets its cause when the action runs or its result is uploaded.",
    );
    let kinds = ranking("Kind of action", &report.mnemonics, |name| cells::named(name, None));
    html! {
        (figures)
        div.columns { (section("Hit rate", chart)) (section("Causes of misses", causes.or(unknown))) }
        @if !report.causes.is_empty() {
            (section_with("Root causes", "An action can have several", cache_causes::table(report)))
        }
        (section("By kind of action", kinds))
    }
}

fn targets(request: &PageRequest, report: &Report) -> Html {
    if report.targets.is_empty() && parameters::filter(request).is_empty() {
        return layout::nothing_recorded(request, "targets");
    }
    let table = ranking("Target", &report.targets, cells::target).or(layout::no_match("targets"));
    html! { (parameters::label_filter(request)) (section("Targets whose misses took longest", table)) }
}

fn determinism(_: &PageRequest, report: &Report) -> Html {
    if report.nondeterministic.is_empty() {
        let how = html! {
            p { "Outputs are compared whenever a cached action runs again. To check all actions:" }
            (bbb_html::command("bazel clean && bazel build --noremote_accept_cached //..."))
        };
        return empty("No differing outputs in this period", how);
    }
    let title = "Different outputs for equal inputs";
    let columns = [
        Column::main("Target and differing files"),
        Column::text("Kind"),
        Column::number("Times"),
        Column::number("Latest"),
    ];
    let mut table = Table::new(title, columns);
    for cache::Nondeterministic { target, count: times, latest } in &report.nondeterministic {
        let action = bbb_action_diff::parse_digest(&latest.digest_function, &latest.action);
        let name = html! {
            (cells::named(target, action.map(|action| urls::action(&latest.instance, &action))))
            (differing_files(latest))
        };
        table.row(&[&name, &latest.mnemonic, &count(*times), &format::ago(latest.ts / 1000)]);
    }
    section_with(title, "Each makes the actions that depend on it miss", table)
}

fn evictions(request: &PageRequest, report: &Report) -> Html {
    let rerun = &report.rerun_after_eviction;
    if request.is_restricted() {
        let figures = Figures::new()
            .figure("Actions that ran again", count(rerun.actions), "")
            .figure("Their run time", hours(rerun.run_us), "");
        let note = "What was evicted is known only for the whole cluster.";
        return html! { (figures) (remark(note)) };
    }
    if report.evictions.is_empty() && rerun.actions == 0 {
        return empty(
            "Nothing was evicted in this period",
            "Once the cache is full, this page shows what evictions cost, and which blobs were never read.",
        );
    }
    let sum = |of: fn(&Evictions) -> u64| report.evictions.iter().map(of).sum();
    let used = Resources { slot_us: rerun.run_us, ..Resources::default() };
    let cost =
        request.site.prices.as_ref().map(|it| Unit::Money(&it.currency).format(it.of(&used)));
    let figures = Figures::new()
        .figure("Evicted", bytes(sum(|tier| tier.bytes)), "")
        .figure(
            "Written and never read",
            bytes(sum(|tier| tier.unread_bytes)),
            plural(sum(|tier| tier.unread_blobs), "blob"),
        )
        .figure(
            "Actions that ran again",
            count(rerun.actions),
            format!("{} of misses", percent(rerun.actions, report.total.misses.max(1))),
        )
        .figure("Their run time", hours(rerun.run_us), cost.unwrap_or_default());
    let mut tiers = Table::new(
        "By store",
        [
            Column::main("Store"),
            Column::number("Entries"),
            Column::number("Evicted"),
            Column::number("Never read"),
        ],
    );
    let largest = "Largest blobs that were never read";
    let mut unread =
        Table::new(largest, [Column::main("Hash"), Column::text("Store"), Column::number("Size")]);
    for tier in &report.evictions {
        let never_read =
            if tier.unread_blobs == 0 { NONE.to_owned() } else { bytes(tier.unread_bytes) };
        tiers.row(&[&tier.tier, &count(tier.entries), &bytes(tier.bytes), &never_read]);
        for (size, hash) in &tier.largest_unread {
            unread.row(&[&html! { code { (hash) } }, &tier.tier, &bytes(*size)]);
        }
    }
    let none = || remark("None in this period.");
    html! {
        (figures)
        (section("By store", tiers.or(none())))
        (section_with(largest, "Counted when a disk evicts them", unread.or(none())))
    }
}

fn ranking(heading: &str, rows: &[Lookups], name: fn(&str) -> Html) -> Table {
    let columns = [
        Column::main(heading),
        Column::text("Main causes of misses"),
        Column::number("Hit rate"),
        Column::number("Misses"),
        Column::number("Run time"),
    ];
    let mut table = Table::new(heading, columns);
    for row in rows {
        let lookups = row.hits + row.misses;
        let rate = html! { (percent(row.hits, lookups)) (meter(row.hits, lookups)) };
        let causes = html! {
            @for (rank, misses) in row.reasons.iter().take(MAIN_CAUSES).enumerate() {
                span.sub[rank > 0] { (miss_label(misses.reason)) " " span.muted { (percent(misses.actions, row.misses)) } }
            }
        };
        table.row(&[&name(&row.name), &causes, &rate, &count(row.misses), &hours(row.run_us)]);
    }
    table
}

fn differing_files(conflict: &Conflict) -> Html {
    let left_out = conflict.differing.saturating_sub(conflict.files.len() as u64);
    html! {
        @for [path, first, second] in &conflict.files {
            p.sub {
                code { (cells::clipped(path)) }
                @for (label, digest) in [("first", first), ("second", second)] {
                    @if let Some(digest) = bbb_action_diff::parse_digest(&conflict.digest_function, digest) {
                        " · " a href=(urls::blob(&conflict.instance, &digest, path).with("action", &conflict.action)) { (label) }
                    }
                }
            }
        }
        @if left_out > 0 { span.sub { "and " (count(left_out)) " more" } }
    }
}
