//! `/summary`: one week compared with the week before, as a page and as plain text for a chat
//! message. It draws the report of `bbb_trends::summary`.

use bbb_html::format::{NONE, count, micros, percent, plural};
use bbb_html::{Figures, Nav, Tone, Url, command, section, section_with};
use bbb_trends::Day;
use bbb_trends::capacity::AcceptableWait;
use bbb_trends::summary::{self, MetricChange, Report, Week, WeeklyMetric, Weeks};
use maud::{Html, html};
use serde::Serialize;

use super::cells::{amount, clipped, hours};
use super::links::{self, number_link};
use super::response;
use super::{capacity, cost, flaky, layout, parameters, slowdown};
use crate::error::Result;
use crate::headline::{Headline, Sentence};
use crate::request::{PageRequest, PageResult};

/// The figures in the order of the page, with their names.
const FIGURES: [(WeeklyMetric, &str); 6] = [
    (WeeklyMetric::Builds, "Builds"),
    (WeeklyMetric::Failed, "Failed builds"),
    (WeeklyMetric::Median, "Median build"),
    (WeeklyMetric::P95, "95th percentile"),
    (WeeklyMetric::HitRate, "Cache hit rate"),
    (WeeklyMetric::Spending, "Slot time"),
];
/// The most figures that the first headline names.
const MAX_NAMED: usize = 2;

#[derive(Serialize)]
struct SummaryView {
    /// The report as plain text, for a chat message or an e-mail.
    text: String,
    #[serde(flatten)]
    report: Report,
}

pub(super) async fn page(request: PageRequest) -> PageResult {
    let today = parameters::today(&request);
    let to = request.parsed("to")?.unwrap_or(today);
    let report = read(&request, to).await?;
    let Weeks { week, previous, .. } = &report.weeks;
    let neighbours = html! {
        @if is_active(previous) { a.button href=(request.url.with("to", previous.period.to)) { "Week before" } }
        @if to < today { a.button href=(request.url.with("to", Day(to.0 + 7).min(today))) { "Week after" } }
    };
    let page =
        layout::tabbed(&request, Nav::Trends).meta(layout::dates(week.period)).action(neighbours);
    let headlines = headlines(&report);
    let summary = SummaryView { text: text(&report, &headlines), report };
    response::send(&request, page, &headlines, &summary, || {
        if is_active(&summary.report.weeks.week) {
            body(&request, &summary)
        } else {
            layout::nothing_recorded(&request, "builds")
        }
    })
}

async fn read(request: &PageRequest, to: Day) -> Result<Report> {
    let site = &request.site;
    let index = request.index();
    let prices = site.prices.clone();
    let weeks = index.read(move |db| summary::weeks(db, to, prices.as_ref()));
    let prices = site.prices.clone();
    let advice = index.read(move |db| summary::advice(db, to, prices.as_ref()));
    let (weeks, advice) = tokio::try_join!(weeks, advice)?;
    Ok(Report { prices: site.prices.clone(), weeks, advice })
}

/// The significant changes since the week before, then the week's slowdowns.
fn headlines(report: &Report) -> Vec<Headline> {
    let Weeks { week, previous, moved, change, other_changes } = &report.weeks;
    if week.times.builds == 0 {
        return Vec::new();
    }
    let clause = |&MetricChange { figure, rose }: &MetricChange| {
        let subject = match figure {
            WeeklyMetric::Failed => "the share of failed builds",
            WeeklyMetric::Median => "the median build time",
            WeeklyMetric::P95 => "the 95th percentile of build times",
            WeeklyMetric::HitRate => "the cache hit rate",
            WeeklyMetric::Spending if report.prices.is_some() => "the cost",
            WeeklyMetric::Spending => "slot time",
            WeeklyMetric::Builds => "the number of builds",
        };
        let [before, now] = [previous, week].map(|week| value(figure, week, report));
        format!("{subject} {} from {before} to {now}", if rose { "rose" } else { "fell" })
    };
    let first = if moved.is_empty() {
        let took = format!(
            "The week had {} with a median of {}",
            plural(week.times.builds, "build"),
            micros(week.times.p50_us)
        );
        // A slowdown late in the week hardly moves its figures, so the week is called unchanged
        // only if no slowdown was found either.
        let same = if is_active(previous) && change.is_none() {
            ", and no figure differs clearly from the week before"
        } else {
            ""
        };
        Headline::new("steady_week", Tone::Info, Sentence::new(format!("{took}{same}.")))
    } else {
        let clauses: Vec<_> = moved.iter().take(MAX_NAMED).map(clause).collect();
        let text = Sentence::new(format!("Since the week before, {}.", clauses.join(", and ")));
        let is_worse = moved.iter().take(MAX_NAMED).any(|movement| tone(*movement) == Tone::Bad);
        Headline::new("changed_week", if is_worse { Tone::Warn } else { Tone::Info }, text)
    };
    let slowdowns = change.iter().chain(other_changes).enumerate().map(|(rank, change)| Headline {
        url: Some(Url::new("/trends").with("days", 14).with("to", week.period.to)),
        ..slowdown::headline(change, week.period.to, rank == 0)
    });
    std::iter::once(first).chain(slowdowns).collect()
}

fn tone(MetricChange { figure, rose }: MetricChange) -> Tone {
    match figure {
        WeeklyMetric::Builds | WeeklyMetric::Spending => Tone::Info,
        // A higher hit rate is good, and so are fewer failures and shorter times.
        _ if rose == (figure == WeeklyMetric::HitRate) => Tone::Good,
        _ => Tone::Bad,
    }
}

fn body(request: &PageRequest, SummaryView { text, report }: &SummaryView) -> Html {
    let period = report.weeks.week.period;
    let this_week = |path| Url::new(path).with("days", 7).with("to", period.to);
    let mut figures = Figures::new();
    for Comparison { figure, name, now, before, movement } in comparison(report) {
        let url = match figure {
            WeeklyMetric::Builds => links::counted_builds(period.from, period.to),
            WeeklyMetric::Failed => {
                links::counted_builds(period.from, period.to).with("status", "failed")
            }
            WeeklyMetric::Median | WeeklyMetric::P95 => this_week("/trends"),
            WeeklyMetric::HitRate => this_week("/cache"),
            WeeklyMetric::Spending => this_week("/cost"),
        };
        let note = match movement {
            Some(movement) => html! {
                b.toned.(tone(movement).class()) { span aria-hidden="true" { @if movement.rose { "▲ " } @else { "▼ " } } (before) }
            },
            None => html! { (before) },
        };
        figures = figures.figure(name, number_link(&url, now), note);
    }
    html! {
        (figures)
        @if !report.advice.flaky.is_empty() {
            (section("Most expensive flaky tests", flaky::table(&report.advice.flaky, &this_week("/tests/flaky/logs"))))
        }
        @if !report.advice.savings.is_empty() {
            (section("Largest savings", cost::savings_table(&report.advice.savings, report.prices.as_ref(), &this_week("/"))))
        }
        @if !report.advice.pools.is_empty() { (capacity::pools(&report.advice.pools, AcceptableWait::default(), &this_week("/capacity"))) }
        (section_with("As a message", html! { a href=(request.url.json()) { "JSON for a bot" } }, command(text)))
    }
}

fn is_active(week: &Week) -> bool {
    week.times.builds + week.hits + week.misses > 0
}

/// One figure in both weeks.
struct Comparison {
    figure: WeeklyMetric,
    name: &'static str,
    now: String,
    /// A remark on the week before; empty if that week has no data.
    before: String,
    movement: Option<MetricChange>,
}

fn comparison(report: &Report) -> [Comparison; 6] {
    let Weeks { week, previous, moved, .. } = &report.weeks;
    FIGURES.map(|(figure, name)| {
        let name = if figure == WeeklyMetric::Spending && report.prices.is_some() {
            "Cost of usage"
        } else {
            name
        };
        let movement = moved.iter().copied().find(|movement| movement.figure == figure);
        let was =
            movement.map_or("was", |movement| if movement.rose { "up from" } else { "down from" });
        let before =
            is_active(previous).then(|| format!("{was} {}", value(figure, previous, report)));
        Comparison {
            figure,
            name,
            now: value(figure, week, report),
            before: before.unwrap_or_default(),
            movement,
        }
    })
}

fn value(figure: WeeklyMetric, week: &Week, report: &Report) -> String {
    let time = |us| if week.times.builds == 0 { NONE.to_owned() } else { micros(us) };
    match figure {
        WeeklyMetric::Builds => count(week.times.builds),
        WeeklyMetric::Failed => percent(week.times.failed, week.times.builds),
        WeeklyMetric::Median => time(week.times.p50_us),
        WeeklyMetric::P95 => time(week.times.p95_us),
        WeeklyMetric::HitRate => percent(week.hits, week.hits + week.misses),
        WeeklyMetric::Spending if report.prices.is_some() => {
            amount(&week.spending, report.prices.as_ref())
        }
        WeeklyMetric::Spending => hours(week.spending.used.slot_us),
    }
}

fn text(report: &Report, headlines: &[Headline]) -> String {
    let mut lines = vec![format!("Build summary, {}", layout::dates(report.weeks.week.period))];
    lines.extend(headlines.iter().map(|headline| headline.text.to_string()));
    lines.extend(comparison(report).map(|Comparison { name, now, before, .. }| {
        if before.is_empty() {
            format!("{name}: {now}")
        } else {
            format!("{name}: {now} ({before})")
        }
    }));
    for test in &report.advice.flaky {
        let flakes = plural(test.flakes, "flake");
        lines.push(format!(
            "Flaky: {} ({flakes}, {} lost)",
            clipped(&test.target),
            hours(test.lost_us)
        ));
    }
    for saving in &report.advice.savings {
        let subject = cost::subject_of(&saving.subject).map(|name| format!(" ({})", clipped(name)));
        let saved = amount(&saving.estimate, report.prices.as_ref());
        lines.push(format!("To save {saved}: {}{}", saving.change, subject.unwrap_or_default()));
    }
    lines.join("\n")
}
