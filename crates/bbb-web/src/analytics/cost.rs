//! `/cost`: who used what, and what could be saved.

use bbb_html::chart::{Mark, Unit};
use bbb_html::format::{bytes, count};
use bbb_html::{Column, Figures, Filters, Nav, Table, Url, empty, section, section_with};
use bbb_trends::cost::{self, Grouping, Report, Spending};
use bbb_trends::savings::{self, Saving, Subject};
use bbb_trends::{Prices, Resources};
use maud::{Markup, Render, html};

use super::layout::{self, Choice, amount, hours, remark};
use crate::urls;
use crate::visit::{Answer, Visit};

const GROUPINGS: [Choice<Grouping>; 4] = [
    ("target", "Target", Grouping::Target),
    ("mnemonic", "Action kind", Grouping::Mnemonic),
    ("repo", "Repository", Grouping::Repo),
    ("user", "User", Grouping::User),
];
/// The names and colours of `Prices::parts`.
const PARTS: [(&str, usize); 4] =
    [("Slots", 3), ("Downloads", 2), ("Outputs", 4), ("Bucket requests", 1)];

pub(super) async fn usage(visit: Visit) -> Answer {
    let period = layout::period(&visit)?;
    let by = layout::grouping(&visit, GROUPINGS)?;
    let prices = visit.site.prices.clone();
    let target = visit.url.get("target").map(str::to_owned);
    let report = visit
        .site
        .index
        .read(move |db| cost::report(db, period, prices.as_ref(), by.2, target.as_deref()))
        .await?;
    visit.answer(&report, |report| {
        let page = layout::page(&visit, Nav::Cost, period);
        let filters = Filters::new(&visit.url).keep("days").keep("to").text("target", "Target");
        if report.total.used == Resources::default() {
            return match report.target {
                Some(_) => page.body(filters).body(empty("This target used nothing", "Give its whole label, or choose a longer period.")),
                None => page.body(layout::nothing_recorded(&visit, "usage")),
            };
        }
        page.body(html! {
            (filters)
            (figures(report))
            (chart(report))
            @if !report.groups.is_empty() { (groups(&visit, report, by)) }
            p.muted {
                "The totals of the cluster are measured. Bucket requests, and the downloads of "
                "targets and action kinds, are divided in proportion."
                @if report.prices.is_none() {
                    " To see money, start the node with " code { "--price=slot_hour=0.04,gib_out=0.09" } "."
                }
            }
        })
    })
}

pub(super) async fn savings(visit: Visit) -> Answer {
    let period = layout::period(&visit)?;
    let halves = [savings::of_targets, savings::of_tests_and_cluster].map(|half| {
        let prices = visit.site.prices.clone();
        visit.site.index.read(move |db| half(db, period, prices.as_ref()))
    });
    let [targets, rest] = halves;
    let halves = tokio::try_join!(targets, rest)?;
    let report = savings::merge(period, visit.site.prices.as_ref(), halves.into());
    visit.answer(&report, |report| {
        let page = layout::page(&visit, Nav::Cost, period);
        if report.savings.is_empty() {
            let when = "Suggestions come from avoidable cache misses, repeated tests, slow workers and idle slots.";
            return page.body(empty("Nothing to save in this period", when));
        }
        let body = html! {
            (savings_table(&report.savings, report.prices.as_ref()))
            (remark("Estimates are for the whole period. They can overlap, so do not add them up."))
        };
        page.body(section("The changes that would save most", body))
    })
}

pub(super) fn savings_table(savings: &[Saving], prices: Option<&Prices>) -> Table {
    let mut table = Table::new(
        "Savings",
        [Column::prose("Change, and how it is estimated"), Column::number("Would save")],
    );
    for Saving { change, subject, estimate, method, .. } in savings {
        let change = html! {
            (change)
            @if let Some((name, url)) = subject_of(subject) { ": " (layout::named(&name, Some(url))) }
            span.sub { (method) }
        };
        let saved = html! {
            (amount(estimate, prices))
            @if prices.is_some() { span.sub { (amount(estimate, None)) } }
        };
        table.row(&[&change, &saved]);
    }
    table
}

/// The name of what a change applies to, and its page.
pub(super) fn subject_of(subject: &Subject) -> Option<(String, Url)> {
    match subject {
        Subject::Cluster => None,
        Subject::Target(name) => Some((name.clone(), Url::new("/cost").with("target", name))),
        Subject::Node(name) => Some((name.clone(), urls::node(name))),
    }
}

fn per_day(report: &Report, spending: &Spending) -> String {
    match spending.cost.zip(report.prices.as_ref()) {
        Some((cost, prices)) => {
            Unit::Money(&prices.currency).format(cost / report.recorded_days as f64)
        }
        None => hours(spending.used.slot_us / report.recorded_days),
    }
}

fn figures(report: &Report) -> Figures {
    let used = report.total.used;
    let daily = format!("{} a day", per_day(report, &report.total));
    let figures = match &report.prices {
        Some(prices) => Figures::new()
            .figure("Cost of usage", amount(&report.total, Some(prices)), daily)
            .figure("Slot time", hours(used.slot_us), ""),
        None => Figures::new().figure(
            "Slot time",
            hours(used.slot_us),
            html! { @if used.slot_us > 0 { (daily) } },
        ),
    };
    let figures = figures
        .figure("Downloads", bytes(used.downloaded_bytes), "")
        .figure("Outputs", bytes(used.written_bytes), "")
        .figure("Bucket requests", count(used.bucket_reads + used.bucket_writes), "");
    if report.idle.used.slot_us == 0 {
        return figures;
    }
    figures.figure(
        "Idle slots",
        amount(&report.idle, report.prices.as_ref()),
        "on top of the usage",
    )
}

fn chart(report: &Report) -> Markup {
    let Report { period, series, prices, .. } = report;
    let series = layout::since_first(series, |point| point.spending.used != Resources::default());
    let (subject, unit) = prices
        .as_ref()
        .map_or(("Slot time", Unit::Hours), |it| ("Cost", Unit::Money(&it.currency)));
    let title = format!("{subject} per {}", if period.step_days == 1 { "day" } else { "week" });
    let mut chart = layout::over_time(&title, unit, *period, series.iter().map(|point| point.day));
    let used = || {
        series
            .iter()
            .map(|point| Some(point.spending.used).filter(|it| *it != Resources::default()))
    };
    if let Some(prices) = prices {
        let totals = prices.parts(&report.total.used);
        for (part, (name, colour)) in PARTS.into_iter().enumerate().filter(|it| totals[it.0] > 0.0)
        {
            chart = chart.series(
                name,
                Mark::Bars(colour),
                used().map(|it| Some(prices.parts(&it?)[part])),
            );
        }
    } else {
        chart = chart.series(subject, Mark::Bars(3), used().map(|it| Some(it?.slot_us as f64)));
    }
    section_with(&title, report.target.as_deref().map(layout::target).unwrap_or_default(), chart)
}

fn groups(visit: &Visit, report: &Report, (word, heading, by): Choice<Grouping>) -> Markup {
    let title = format!("By {}", heading.to_lowercase());
    let priced = report.prices.is_some();
    let mut columns = vec![Column::main(heading)];
    columns.extend(
        ["Bucket requests", "Outputs", "Downloads"].map(|it| Column::number(it).wide_only()),
    );
    columns.extend(priced.then(|| Column::number("Slot time").wide_only()));
    columns.extend([if priced { "Cost" } else { "Slot time" }, "Per day"].map(Column::number));
    let mut table = Table::new(&title, columns);
    for cost::Group { name, spending } in &report.groups {
        let url = match by {
            Grouping::Target => Some(visit.url.with(word, name)),
            Grouping::Mnemonic => None,
            Grouping::Repo | Grouping::User => Some(urls::history().with(word, name)),
        };
        let used = spending.used;
        let mut numbers = vec![
            count(used.bucket_reads + used.bucket_writes),
            bytes(used.written_bytes),
            bytes(used.downloaded_bytes),
            hours(used.slot_us),
        ];
        numbers.extend(priced.then(|| amount(spending, report.prices.as_ref())));
        numbers.push(per_day(report, spending));
        let name = layout::named(name, url);
        let mut cells: Vec<&dyn Render> = vec![&name];
        cells.extend(numbers.iter().map(|number| number as &dyn Render));
        table.row(&cells);
    }
    section_with(&title, layout::grouping_switch(visit, GROUPINGS, word), table)
}
