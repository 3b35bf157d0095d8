//! `/summary`: one week, as a page and as a message.

use bbb_html::format::{NONE, count, micros, percent, plural};
use bbb_html::{Figures, Nav, Url, command, section, section_with};
use bbb_trends::Day;
use bbb_trends::capacity::Wait;
use bbb_trends::summary::{self, Report, Week, Weeks};
use maud::{Markup, html};
use serde::Serialize;

use super::layout::{self, amount, clipped, hours};
use super::{capacity, change, cost, flaky};
use crate::error::Result;
use crate::site::Site;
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
    let report = read(&visit.site, to).await?;
    visit.answer(&Summary { text: text(&report), report }, |summary| {
        let Weeks { week, previous, .. } = &summary.report.weeks;
        let neighbours = html! {
            @if is_active(previous) { a.button href=(visit.url.with("to", previous.period.to)) { "Week before" } }
            @if to < today { a.button href=(visit.url.with("to", Day(to.0 + 7).min(today))) { "Week after" } }
        };
        let body = if is_active(week) { body(&visit, summary) } else { layout::nothing_recorded(&visit, "builds") };
        layout::tabbed(&visit, Nav::Trends).meta(layout::dates(week.period)).action(neighbours).body(body)
    })
}

async fn read(site: &Site, to: Day) -> Result<Report> {
    let prices = site.prices.clone();
    let weeks = site.index.read(move |db| summary::weeks(db, to, prices.as_ref()));
    let prices = site.prices.clone();
    let advice = site.index.read(move |db| summary::advice(db, to, prices.as_ref()));
    let (weeks, advice) = tokio::try_join!(weeks, advice)?;
    Ok(Report { prices: site.prices.clone(), weeks, advice })
}

fn body(visit: &Visit, Summary { text, report }: &Summary) -> Markup {
    let this_week = |path| Url::new(path).with("days", 7).with("to", report.weeks.week.period.to);
    let mut figures = Figures::new();
    for (name, now, before) in comparison(report) {
        figures = figures.figure(name, now, before.unwrap_or_default());
    }
    html! {
        @if let Some(change) = &report.weeks.change { (change::banner(change)) }
        (figures)
        @if !report.advice.flaky.is_empty() {
            (section("Most expensive flaky tests", flaky::table(&report.advice.flaky, &this_week("/tests/flaky/logs"))))
        }
        @if !report.advice.savings.is_empty() {
            (section("Largest savings", cost::savings_table(&report.advice.savings, report.prices.as_ref())))
        }
        @if !report.advice.pools.is_empty() { (capacity::pools(&report.advice.pools, Wait::default(), &this_week("/capacity"))) }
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
    let comparable = is_active(&report.weeks.previous);
    let pairs = figures(&report.weeks.week).into_iter().zip(figures(&report.weeks.previous));
    pairs.map(move |((name, now), (_, before))| {
        (name, now, comparable.then(|| format!("was {before}")))
    })
}

fn text(report: &Report) -> String {
    let mut lines = vec![format!("Build summary, {}", layout::dates(report.weeks.week.period))];
    lines.extend(comparison(report).map(|(name, now, before)| match before {
        Some(before) => format!("{name}: {now} ({before})"),
        None => format!("{name}: {now}"),
    }));
    lines.extend(report.weeks.change.as_ref().map(change::sentence));
    for test in &report.advice.flaky {
        let flakes = plural(test.flakes, "flake");
        lines.push(format!(
            "Flaky: {} ({flakes}, {} lost)",
            clipped(&test.target),
            hours(test.lost_us)
        ));
    }
    for saving in &report.advice.savings {
        let subject = cost::subject_of(&saving.subject).map(|it| format!(" ({})", clipped(&it.0)));
        let saved = amount(&saving.estimate, report.prices.as_ref());
        lines.push(format!("To save {saved}: {}{}", saving.change, subject.unwrap_or_default()));
    }
    lines.join("\n")
}
