//! `/cost` and `/cost/savings`: which targets and users used which resources, and what could be
//! saved. They draw the reports of `bbb_trends::cost` and `bbb_trends::savings`.
//!
//! Amounts are money if the node has `--price`. Otherwise they are slot time: how long actions
//! occupied worker slots.

use bbb_html::chart::{Mark, Unit};
use bbb_html::format::{bytes, count, percent};
use bbb_html::{Column, Figures, Filters, Nav, Table, Tone, Url, empty, section, section_with};
use bbb_row_index::{rollup::CALLS_NAME, sql_literal};
use bbb_rows::CALL_TOOL;
use bbb_trends::cost::{self, Grouping, Report, Spending};
use bbb_trends::savings::{self, Saving, SavingSubject};
use bbb_trends::{Day, Prices, Resources};
use maud::{Html, html};

use super::cells::{self, amount, hours};
use super::layout::{self, remark};
use super::links::{self, number_link, secondary_number_link};
use super::parameters::{self, GroupingChoice};
use super::response::{self, with_name};
use crate::headline::{Headline, Sentence};
use crate::request::{PageRequest, PageResult};
use crate::urls;

const GROUPINGS: [GroupingChoice<Grouping>; 4] = [
    GroupingChoice { key: "target", heading: "Target", by: Grouping::Target },
    GroupingChoice { key: "mnemonic", heading: "Action kind", by: Grouping::Mnemonic },
    GroupingChoice { key: "repo", heading: "Repository", by: Grouping::Repo },
    GroupingChoice { key: "user", heading: "User", by: Grouping::User },
];
/// The names and colours of `Prices::parts`.
const COST_SERIES: [(&str, usize); 4] =
    [("Slots", 3), ("Downloads", 2), ("Outputs", 4), ("Bucket requests", 1)];

pub(super) async fn usage(request: PageRequest) -> PageResult {
    let period = parameters::period(&request)?;
    let grouping = parameters::grouping(&request, GROUPINGS)?;
    let prices = request.site.prices.clone();
    let target = request.url.get("target").map(str::to_owned);
    let report = request
        .index()
        .read(move |db| cost::report(db, period, prices.as_ref(), grouping.by, target.as_deref()))
        .await?;
    let page = layout::page(&request, Nav::Cost, period);
    response::send(&request, page, usage_headline(&report).as_slice(), &report, || {
        let filters = Filters::new(&request.url).keep("days").keep("to").text("target", "Target");
        if report.total.used == Resources::default() {
            return match report.target {
                Some(_) => {
                    html! { (filters) (empty("This target used nothing", "Give its whole label, or choose a longer period.")) }
                }
                None => layout::nothing_recorded(&request, "usage"),
            };
        }
        let report = &report;
        html! {
            (filters)
            (figures(&request, report))
            (chart(report))
            @if !report.groups.is_empty() { (groups(&request, report, grouping)) }
            p.muted {
                @if request.is_restricted() {
                    "The totals of your instances are measured. The downloads of targets and action kinds are divided "
                    "in proportion. Bucket requests are known only for the whole cluster, and are left out."
                } @else {
                    "The totals of the cluster are measured. Bucket requests, and the downloads of "
                    "targets and action kinds, are divided in proportion."
                }
                @if report.prices.is_none() {
                    " To see money, start the node with " code { "--price=slot_hour=0.04,gib_out=0.09" } "."
                }
            }
        }
    })
}

fn usage_headline(report: &Report) -> Option<Headline> {
    let Report { total, prices, .. } = report;
    if total.used == Resources::default() {
        return None;
    }
    let who = match &report.target {
        Some(target) => with_name(Sentence::default(), target),
        None => Sentence::new("Builds"),
    };
    // What the groups are ranked by: millionths of the currency, or slot time.
    let size = |it: &Spending| it.cost.map_or(it.used.slot_us, |cost| (cost * 1e6) as u64);
    let daily = per_day(report, total);
    let mut text = who.words(match prices {
        Some(prices) => {
            format!(" cost {} in this period, {daily} a day", amount(total, Some(prices)))
        }
        None if total.used.slot_us > 0 => format!(
            " used {} of slot time in this period, {daily} a day",
            hours(total.used.slot_us)
        ),
        None => format!(
            " used no slot time in this period, and clients downloaded {}",
            bytes(total.used.downloaded_bytes)
        ),
    });
    if let Some(group) =
        report.groups.first().filter(|it| !it.name.is_empty() && size(&it.spending) > 0)
    {
        let share = percent(size(&group.spending).min(size(total)), size(total));
        text =
            with_name(text.words(format!("; the largest share, {share}, went to ")), &group.name);
    }
    if total.used.call_us > 0 && report.target.is_none() {
        text = text.words(format!(". Calls ran for {}", hours(total.used.call_us)));
    }
    Some(Headline::new("usage", Tone::Info, text.words(".")))
}

pub(super) async fn savings(request: PageRequest) -> PageResult {
    let period = parameters::period(&request)?;
    // The report is read in two halves, which run side by side.
    let index = request.index();
    let halves = [savings::of_targets, savings::of_tests_and_cluster].map(|half| {
        let prices = request.site.prices.clone();
        index.read(move |db| half(db, period, prices.as_ref()))
    });
    let [targets, rest] = halves;
    let halves = tokio::try_join!(targets, rest)?;
    let report = savings::merge(period, request.site.prices.as_ref(), halves.into());
    let page = layout::page(&request, Nav::Cost, period);
    let largest =
        report.savings.first().map(|saving| saving_headline(saving, report.prices.as_ref()));
    response::send(&request, page, largest.as_slice(), &report, || {
        if report.savings.is_empty() {
            let when = "Suggestions come from avoidable cache misses, repeated tests, slow workers and idle slots.";
            return empty("No savings found in this period", when);
        }
        let body = html! {
            (savings_table(&report.savings, report.prices.as_ref(), &parameters::same_period(&request, "/")))
            (remark("Estimates are for the whole period. They can overlap, so do not add them up."))
        };
        section("The changes that would save most", body)
    })
}

fn saving_headline(saving: &Saving, prices: Option<&Prices>) -> Headline {
    let saved = amount(&saving.estimate, prices);
    let unit = match saving.estimate {
        Spending { cost: Some(_), .. } => "",
        Spending { used: Resources { slot_us: 0, .. }, .. } => " of downloads",
        _ => " of slot time",
    };
    let (initial, rest) = saving.change.split_at(1);
    let mut text = Sentence::new(format!(
        "To save the most, an estimated {saved}{unit}, {}{rest}",
        initial.to_lowercase()
    ));
    if let Some(name) = subject_of(&saving.subject) {
        text = with_name(text.words(": "), name);
    }
    Headline::new("largest_saving", Tone::Info, text.words("."))
}

/// `period` has the parameters that select the period.
pub(super) fn savings_table(savings: &[Saving], prices: Option<&Prices>, period: &Url) -> Table {
    let mut table = Table::new(
        "Savings",
        [Column::prose("Change, and how it is estimated"), Column::number("Would save")],
    );
    for saving @ Saving { change, subject, estimate, method, .. } in savings {
        let url = evidence_url(saving, period);
        let change = html! {
            (change)
            @if let Some(name) = subject_of(subject) { ": " (cells::named(name, Some(url.clone()))) }
            span.sub { (method) }
        };
        let saved = html! {
            (number_link(&url, amount(estimate, prices)))
            @if prices.is_some() { span.sub { (amount(estimate, None)) } }
        };
        table.row(&[&change, &saved]);
    }
    table
}

/// The target or node to which a suggested saving applies.
pub(super) fn subject_of(subject: &SavingSubject) -> Option<&str> {
    match subject {
        SavingSubject::Cluster => None,
        SavingSubject::Target(name) | SavingSubject::Node(name) => Some(name),
    }
}

/// The page that shows what a saving is estimated from.
fn evidence_url(saving: &Saving, period: &Url) -> Url {
    let page = |path| parameters::with_period(Url::new(path), period);
    match (saving.kind, &saving.subject) {
        (_, SavingSubject::Node(name)) => urls::node(name),
        ("flaky_test", SavingSubject::Target(label)) => {
            page("/tests/flaky/logs").with("label", label)
        }
        ("stable_test", SavingSubject::Target(label)) => page("/tests/stable").with("q", label),
        (_, SavingSubject::Target(label)) => page("/cache/targets").with("q", label),
        ("evictions", _) => page("/cache/evictions"),
        ("idle_slots", _) => page("/capacity"),
        _ => page("/cost").with("by", "user"),
    }
}

/// The builds of some days, or the actions of the report's target until the last of them.
fn details_url(report: &Report, from: Day, to: Day) -> Url {
    match &report.target {
        Some(label) if label == CALLS_NAME => links::builds(from, to).with("tool", CALL_TOOL),
        Some(label) => target_actions_url(label, to),
        None => links::builds(from, to),
    }
}

fn target_actions_url(label: &str, to: Day) -> Url {
    links::target_until(label, to).with("view", "actions")
}

fn per_day(report: &Report, spending: &Spending) -> String {
    match spending.cost.zip(report.prices.as_ref()) {
        Some((cost, prices)) => {
            Unit::Money(&prices.currency).format(cost / report.recorded_days as f64)
        }
        None => hours(spending.used.slot_us / report.recorded_days),
    }
}

fn figures(request: &PageRequest, report: &Report) -> Figures {
    let used = report.total.used;
    let url = details_url(report, report.period.from, report.period.to);
    let mut figures = Figures::new();
    if let Some(prices) = &report.prices {
        figures = figures.figure(
            "Cost of usage",
            secondary_number_link(&url, amount(&report.total, Some(prices))),
            "",
        );
    }
    figures = figures.figure("Slot time", number_link(&url, hours(used.slot_us)), "");
    if used.call_us > 0 {
        let calls = links::builds_of(report.period).with("tool", CALL_TOOL);
        figures =
            figures.figure("Call time", number_link(&calls, hours(used.call_us)), "takes no slot");
    }
    figures = figures
        .figure("Downloads", secondary_number_link(&url, bytes(used.downloaded_bytes)), "")
        .figure("Outputs", secondary_number_link(&url, bytes(used.written_bytes)), "");
    if !request.is_restricted() {
        let requests = count(used.bucket_reads + used.bucket_writes);
        figures = figures.figure("Bucket requests", secondary_number_link(&url, requests), "");
    }
    if report.other_zone_bytes > 0 {
        let by_node = links::query(
            "SELECT node, sum(bytes) FROM transfers\nWHERE op = 'other_zone' GROUP BY node ORDER BY 2 DESC LIMIT 100",
        );
        let crossed = secondary_number_link(&by_node, bytes(report.other_zone_bytes));
        figures = figures.figure("Between zones", crossed, "not part of the usage");
    }
    if report.idle.used.slot_us == 0 {
        return figures;
    }
    let idle = number_link(
        &parameters::same_period(request, "/capacity"),
        amount(&report.idle, report.prices.as_ref()),
    );
    figures.figure("Idle slots", idle, "not part of the usage")
}

fn chart(report: &Report) -> Html {
    let Report { period, series, prices, .. } = report;
    let series =
        layout::skip_empty_start(series, |point| point.spending.used != Resources::default());
    let (subject, unit) = prices
        .as_ref()
        .map_or(("Slot time", Unit::Hours), |it| ("Cost", Unit::Money(&it.currency)));
    let title = format!("{subject} per {}", if period.step_days == 1 { "day" } else { "week" });
    let mut chart = layout::over_time(&title, unit, *period, series.iter().map(|point| point.day))
        .links(
            series
                .iter()
                .map(|point| details_url(report, point.day, period.end_of_step(point.day)))
                .collect(),
        );
    let used = || {
        series
            .iter()
            .map(|point| Some(point.spending.used).filter(|it| *it != Resources::default()))
    };
    if let Some(prices) = prices {
        let totals = prices.parts(&report.total.used);
        for (part, (name, colour)) in
            COST_SERIES.into_iter().enumerate().filter(|&(part, _)| totals[part] > 0.0)
        {
            chart = chart.series(
                name,
                Mark::Bars(colour),
                used().map(|it| Some(prices.parts(&it?)[part])),
            );
        }
    } else {
        chart = chart.series(subject, Mark::Bars(3), used().map(|it| Some(it?.slot_us as f64)));
        if report.total.used.call_us > 0 {
            chart =
                chart.series("Call time", Mark::Line(5), used().map(|it| Some(it?.call_us as f64)));
        }
    }
    section_with(&title, report.target.as_deref().map(cells::target).unwrap_or_default(), chart)
}

fn groups(
    request: &PageRequest,
    report: &Report,
    GroupingChoice { key, heading, by }: GroupingChoice<Grouping>,
) -> Html {
    let title = format!("By {}", heading.to_lowercase());
    let priced = report.prices.is_some();
    let mut columns = vec![Column::main(heading)];
    let has_bucket = !request.is_restricted();
    columns.extend(has_bucket.then(|| Column::number("Bucket requests")));
    columns.extend(["Outputs", "Downloads"].map(Column::number));
    let has_calls = report.total.used.call_us > 0;
    columns.extend(has_calls.then(|| Column::number("Call time")));
    columns.extend(priced.then(|| Column::number("Slot time")));
    columns.extend([if priced { "Cost" } else { "Slot time" }, "Per day"].map(Column::number));
    let mut table = Table::new(&title, columns);
    for cost::GroupSpending { name, spending } in &report.groups {
        let is_calls = name == CALLS_NAME && matches!(by, Grouping::Target | Grouping::Mnemonic);
        let details_url = match by {
            _ if is_calls => links::builds_of(report.period).with("tool", CALL_TOOL),
            Grouping::Target => target_actions_url(name, report.period.to),
            Grouping::Mnemonic => links::query(&format!(
                "SELECT target, count(exit_code) AS runs, sum(exec_us) FROM actions\n\
                 WHERE outcome = 'executed' AND tool != 'run' AND mnemonic = {}\nGROUP BY target ORDER BY 3 DESC LIMIT 100",
                sql_literal(name)
            )),
            Grouping::Repo | Grouping::User => links::builds_of(report.period).with(key, name),
        };
        let url =
            if by == Grouping::Target { request.url.with(key, name) } else { details_url.clone() };
        // An output path, which stands in for a missing label, has no page.
        let has_page =
            is_calls || !name.is_empty() && (by != Grouping::Target || name.contains(':'));
        let used = spending.used;
        let mut numbers = Vec::new();
        numbers.extend(has_bucket.then(|| count(used.bucket_reads + used.bucket_writes)));
        numbers.extend([bytes(used.written_bytes), bytes(used.downloaded_bytes)]);
        numbers.extend(has_calls.then(|| hours(used.call_us)));
        numbers.push(hours(used.slot_us));
        numbers.extend(priced.then(|| amount(spending, report.prices.as_ref())));
        numbers.push(per_day(report, spending));
        let numbers = links::number_links(has_page.then_some(&details_url), numbers);
        cells::add_row(&mut table, cells::named(name, Some(url)), numbers);
    }
    section_with(&title, parameters::grouping_switch(request, GROUPINGS, key), table)
}
