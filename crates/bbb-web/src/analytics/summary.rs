//! `/summary`: one week, as a page and as a message.

use bbb_html::format::{NONE, count, micros, percent, plural};
use bbb_html::{Figures, Nav, Url, command, section, section_with};
use bbb_trends::Day;
use bbb_trends::capacity::Wait;
use bbb_trends::summary::{self, Report, Week};
use maud::{Markup, html};
use serde::Serialize;

use super::layout::{self, amount, clipped, hours};
use super::{capacity, change, cost, flaky};
use crate::visit::{Answer, Visit};

#[derive(Serialize)]
struct Summary {
    /// The report as plain text, for a chat message or an e-mail.
    text: String,
    #[serde(flatten)]
    report: Report,
}

pub(super) async fn page(visit: Visit) -> Answer {
    let today = layout::today(&visit);
    let to = visit.parsed("to")?.unwrap_or(today);
    let prices = visit.site.prices.clone();
    let report = visit.site.index.read(move |db| summary::report(db, to, prices.as_ref())).await?;
    visit.answer(&Summary { text: text(&report), report }, |summary| {
        let Report { week, previous, .. } = &summary.report;
        let neighbours = html! {
            @if is_active(previous) { a.button href=(visit.url.with("to", previous.period.to)) { "Week before" } }
            @if to < today { a.button href=(visit.url.with("to", Day(to.0 + 7).min(today))) { "Week after" } }
        };
        let body = if is_active(week) { body(&visit, summary) } else { layout::nothing_recorded(&visit, "builds") };
        layout::tabbed(&visit, Nav::Trends).meta(layout::dates(week.period)).action(neighbours).body(body)
    })
}

fn body(visit: &Visit, Summary { text, report }: &Summary) -> Markup {
    let this_week = |path| Url::new(path).with("days", 7).with("to", report.week.period.to);
    let mut figures = Figures::new();
    for (name, now, before) in comparison(report) {
        figures = figures.figure(name, now, before.unwrap_or_default());
    }
    html! {
        @if let Some(change) = &report.change { (change::banner(change)) }
        (figures)
        @if !report.flaky.is_empty() {
            (section("Most expensive flaky tests", flaky::table(&report.flaky, &this_week("/tests/flaky/logs"))))
        }
        @if !report.savings.is_empty() {
            (section("Largest savings", cost::savings_table(&report.savings, report.prices.as_ref())))
        }
        @if !report.pools.is_empty() { (capacity::pools(&report.pools, Wait::default(), &this_week("/capacity"))) }
        (section_with("As a message", html! { a href=(visit.url.json()) { "JSON for a bot" } }, command(text)))
    }
}

fn is_active(week: &Week) -> bool {
    week.times.builds + week.hits + week.misses > 0
}

/// The name of each figure, its value, and a remark on the week before.
fn comparison(report: &Report) -> impl Iterator<Item = (&'static str, String, Option<String>)> {
    let figures = |week: &Week| {
        let time = |us| if week.times.builds == 0 { NONE.to_owned() } else { micros(us) };
        [
            ("Builds", count(week.times.builds)),
            ("Failed builds", percent(week.times.failed, week.times.builds)),
            ("Median build", time(week.times.p50_us)),
            ("95th percentile", time(week.times.p95_us)),
            ("Cache hit rate", percent(week.hits, week.hits + week.misses)),
            match &report.prices {
                Some(prices) => ("Cost of usage", amount(&week.spending, Some(prices))),
                None => ("Slot time", hours(week.spending.used.slot_us)),
            },
        ]
    };
    let comparable = is_active(&report.previous);
    let pairs = figures(&report.week).into_iter().zip(figures(&report.previous));
    pairs.map(move |((name, now), (_, before))| {
        (name, now, comparable.then(|| format!("was {before}")))
    })
}

fn text(report: &Report) -> String {
    let mut lines = vec![format!("Build summary, {}", layout::dates(report.week.period))];
    lines.extend(comparison(report).map(|(name, now, before)| match before {
        Some(before) => format!("{name}: {now} ({before})"),
        None => format!("{name}: {now}"),
    }));
    lines.extend(report.change.as_ref().map(change::sentence));
    for test in &report.flaky {
        let flakes = plural(test.flakes, "flake");
        lines.push(format!(
            "Flaky: {} ({flakes}, {} lost)",
            clipped(&test.target),
            hours(test.lost_us)
        ));
    }
    for saving in &report.savings {
        let subject = cost::subject_of(&saving.subject).map(|it| format!(" ({})", clipped(&it.0)));
        let saved = amount(&saving.estimate, report.prices.as_ref());
        lines.push(format!("To save {saved}: {}{}", saving.change, subject.unwrap_or_default()));
    }
    lines.join("\n")
}
