//! `/trends`: build times over a period, what builds waited for, and slowdowns. It draws the report
//! of `bbb_trends::times`.

use bbb_html::chart::{Mark, Unit};
use bbb_html::format::{count, micros, percent, plural};
use bbb_html::{Column, Figures, Filters, Nav, Table, Tone, Url, section_with};
use bbb_trends::slowdown::{ChangeShape, TimeChange};
use bbb_trends::times::{self, Report, Times};
use bbb_trends::{BuildSelection, Day, Dimension};
use maud::{Html, html};

use super::cells::{self, hours};
use super::links::{self, number_link, secondary_number_link};
use super::parameters::{self, GroupingChoice};
use super::response;
use super::{layout, slowdown};
use crate::error::Error;
use crate::headline::{Headline, Sentence};
use crate::request::{PageRequest, PageResult};

/// The build properties by which the page filters and groups. The build list accepts the same query
/// parameters.
const DIMENSIONS: [GroupingChoice<Dimension>; 6] = [
    GroupingChoice { key: "command", heading: "Command", by: Dimension::Command },
    GroupingChoice { key: "pattern", heading: "Pattern", by: Dimension::Pattern },
    GroupingChoice { key: "role", heading: "CI or local", by: Dimension::Role },
    GroupingChoice { key: "branch", heading: "Branch", by: Dimension::Branch },
    GroupingChoice { key: "repo", heading: "Repository", by: Dimension::Repo },
    GroupingChoice { key: "user", heading: "User", by: Dimension::User },
];
const ROLES: [(&str, &str); 3] = [("", "Both"), ("ci", "CI"), ("local", "Local")];
/// The parts of a build's time, in the order of `Times::mean.parts()`.
const WAIT_LABELS: [&str; 6] = ["Queue", "Fetching", "Running", "Uploading", "Analysis", "Other"];

pub(super) async fn page(request: PageRequest) -> PageResult {
    let period = parameters::period(&request)?;
    let grouping = parameters::grouping(&request, DIMENSIONS)?;
    let day = request.parsed("day")?;
    if let Some(role) = request
        .url
        .get("role")
        .filter(|role| !ROLES.iter().any(|(value, _)| value.eq_ignore_ascii_case(role)))
    {
        return Err(Error::bad_request(format!("Cannot read role={role}: expected ci or local.")));
    }
    let filter_of = |GroupingChoice { key, by: dimension, .. }| {
        Some((dimension, request.url.get(key)?.to_owned()))
    };
    let selection = BuildSelection(DIMENSIONS.into_iter().filter_map(filter_of).collect());
    let filtered = !selection.0.is_empty();
    let report = request
        .index()
        .read(move |db| times::report(db, period, &selection, grouping.by, day))
        .await?;
    let select = |url: Url, GroupingChoice { key, .. }: GroupingChoice<_>| {
        url.with(key, request.url.get(key).unwrap_or_default())
    };
    let builds = DIMENSIONS.into_iter().fold(links::counted_builds(period.from, period.to), select);
    let page = layout::page(&request, Nav::Trends, period);
    response::send(&request, page, &headlines(&report), &report, || match report.total.builds {
        0 if filtered => html! { (filters(&request)) (layout::no_match("builds")) },
        0 => layout::nothing_recorded(&request, "builds"),
        _ => html! {
            (filters(&request))
            (figures(&report.total, &builds, &request))
            (charts(&request, &report, &builds))
            div.columns { @for change in changes(&report) { (slowdown::evidence(change, &builds)) } }
            (groups(&request, &report, grouping, &builds))
        },
    })
}

/// All changes of the build time, the most important first.
fn changes(report: &Report) -> impl Iterator<Item = &TimeChange> {
    report.change.iter().chain(&report.other_changes)
}

fn headlines(report: &Report) -> Vec<Headline> {
    let Times { builds, p50_us, .. } = report.total;
    if builds == 0 {
        return Vec::new();
    }
    let mut found = Vec::new();
    let no_slowdown_lasts = changes(report).all(|change| change.ended.is_some());
    if no_slowdown_lasts {
        let took = if builds == 1 {
            "The only build".to_owned()
        } else {
            format!("The median of {}", plural(builds, "build"))
        };
        let took = format!("{took} took {}", micros(p50_us));
        let (kind, tone, trend) = match (&report.change, report.has_trend) {
            (Some(_), _) => ("no_slowdown", Tone::Good, "no slowdown lasts"),
            (None, true) => ("no_slowdown", Tone::Good, "builds have not become clearly slower"),
            (None, false) => ("no_trend", Tone::Info, "a trend needs builds on more days"),
        };
        found.push(Headline::new(kind, tone, Sentence::new(format!("{took}, and {trend}."))));
    }
    found.extend(
        changes(report)
            .enumerate()
            .map(|(rank, it)| slowdown::headline(it, report.period.to, rank == 0)),
    );
    found
}

fn filters(request: &PageRequest) -> Filters<'_> {
    let form = Filters::new(&request.url).keep("days").keep("to").keep("by");
    DIMENSIONS.into_iter().fold(form, |form, GroupingChoice { key, heading, by }| match by {
        Dimension::Role => form.select(key, heading, &ROLES),
        _ => form.text(key, heading),
    })
}

fn figures(total: &Times, builds: &Url, request: &PageRequest) -> Figures {
    let capacity = parameters::same_period(request, "/capacity");
    let waits = if request.may_open(&capacity) { &capacity } else { builds };
    let failed = format!("{} failed", percent(total.failed, total.builds));
    let queued = percent(total.mean.queue_us, total.mean.parts().iter().sum());
    Figures::new()
        .figure(
            "Builds",
            number_link(builds, count(total.builds)),
            number_link(&builds.with("status", "failed"), failed),
        )
        .figure("Median", secondary_number_link(builds, micros(total.p50_us)), "")
        .figure("95th percentile", secondary_number_link(builds, micros(total.p95_us)), "")
        .figure(
            "Total time",
            secondary_number_link(builds, hours(total.total_us)),
            number_link(waits, format!("{queued} in the queue")),
        )
}

fn charts(request: &PageRequest, report: &Report, builds: &Url) -> Html {
    let Report { period, series, .. } = report;
    let series = layout::skip_empty_start(series, |point| point.times.builds > 0);
    let daily = period.step_days == 1;
    let link = |day: Day| {
        if daily {
            request.url.with("day", day)
        } else {
            // A week links to the default period, which is short enough to be shown by day. That
            // period ends 7 days after the week's last day, `day + 6`.
            request.url.without("days").with("to", Day(day.0 + 13).min(period.to))
        }
    };
    let builds_of =
        |day: Day| builds.with("finished_from", day).with("finished_to", period.end_of_step(day));
    let sudden_changes =
        || changes(report).filter(|it| it.shape != ChangeShape::Gradual && it.day <= period.to);
    let chart = |title, link: &dyn Fn(Day) -> Url| {
        layout::over_time(title, Unit::Micros, *period, series.iter().map(|point| point.day))
            .links(series.iter().map(|point| link(point.day)).collect())
            .marked(
                sudden_changes()
                    .filter_map(|it| series.iter().rposition(|point| point.day <= it.day)),
            )
    };
    let values = |of: &dyn Fn(&Times) -> u64| -> Vec<_> {
        series
            .iter()
            .map(|point| (point.times.builds > 0).then(|| of(&point.times) as f64))
            .collect()
    };
    let bands = chart("Build time", &link)
        .series("25th percentile", Mark::Hidden, values(&|times| times.p25_us))
        .series("Median", Mark::Line(3), values(&|times| times.p50_us))
        .series("75th percentile", Mark::Band("Middle half"), values(&|times| times.p75_us))
        .series("95th percentile", Mark::OuterBand("Up to 95%"), values(&|times| times.p95_us));
    let mut waits = chart("What builds waited for", &builds_of);
    for (part, name) in WAIT_LABELS.into_iter().enumerate() {
        waits = waits.series(name, Mark::Bars(part + 1), values(&|times| times.mean.parts()[part]));
    }
    let hint =
        if daily { "Select a day to see what changed" } else { "Select a week to see its days" };
    html! {
        div.columns {
            (section_with("Build time", hint, bands))
            (section_with("What builds waited for", "Mean per build; select a bar to see its builds", waits))
        }
    }
}

fn groups(
    request: &PageRequest,
    report: &Report,
    GroupingChoice { key, heading, by }: GroupingChoice<Dimension>,
    builds: &Url,
) -> Html {
    let title = if by == Dimension::Role {
        heading.to_owned()
    } else {
        format!("By {}", heading.to_lowercase())
    };
    let mut columns = vec![
        Column::main(heading),
        Column::number("Builds"),
        Column::number("Median"),
        Column::number("95th percentile"),
    ];
    columns.extend(WAIT_LABELS.map(Column::number));
    let mut table = Table::new(&title, columns);
    for times::GroupTimes { name, times } in &report.groups {
        let parts = times.mean.parts();
        let shares = parts.map(|part| percent(part, parts.iter().sum()));
        let numbers = [count(times.builds), micros(times.p50_us), micros(times.p95_us)]
            .into_iter()
            .chain(shares);
        // The list of builds cannot filter for an empty value, so that group gets no links.
        let url = (!name.is_empty()).then(|| builds.with(key, name));
        let shown = ROLES
            .iter()
            .find(|(value, _)| by == Dimension::Role && *value == name)
            .map_or(&**name, |&(_, label)| label);
        let name = cells::named(shown, Some(request.url.with(key, name)));
        cells::add_row(&mut table, name, links::number_links(url.as_ref(), numbers));
    }
    section_with(&title, parameters::grouping_switch(request, DIMENSIONS, key), table)
}
