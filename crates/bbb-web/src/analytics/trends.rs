//! `/trends`: build times.

use bbb_html::chart::{Mark, Unit};
use bbb_html::format::{count, micros, percent};
use bbb_html::{Column, Figures, Filters, Nav, Table, section_with};
use bbb_trends::times::{self, Report, Times};
use bbb_trends::{Day, Dimension, Selection};
use maud::{Markup, html};

use super::change;
use super::layout::{self, Choice, hours};
use crate::visit::{Answer, Visit};

const DIMENSIONS: [Choice<Dimension>; 4] = [
    ("command", "Command", Dimension::Command),
    ("branch", "Branch", Dimension::Branch),
    ("repo", "Repository", Dimension::Repo),
    ("user", "User", Dimension::User),
];
/// The names of `Waits::parts`.
const WAITS: [&str; 6] = ["Queue", "Fetching", "Running", "Uploading", "Analysis", "Other"];

pub(super) async fn page(visit: Visit) -> Answer {
    let period = layout::period(&visit)?;
    let by = layout::grouping(&visit, DIMENSIONS)?;
    let day = visit.parsed("day")?;
    let wanted = |(word, _, dimension)| Some((dimension, visit.url.get(word)?.to_owned()));
    let selection = Selection(DIMENSIONS.into_iter().filter_map(wanted).collect());
    let filtered = !selection.0.is_empty();
    let report =
        visit.site.index.read(move |db| times::report(db, period, &selection, by.2, day)).await?;
    visit.answer(&report, |report| {
        let page = layout::page(&visit, Nav::Trends, period);
        let filters = Filters::new(&visit.url).keep("days").keep("to").keep("by");
        let filters = DIMENSIONS.iter().fold(filters, |form, it| form.text(it.0, it.1));
        match report.total.builds {
            0 if filtered => page.body(filters).body(layout::no_match("builds")),
            0 => page.body(layout::nothing_recorded(&visit, "builds")),
            _ => page.body(html! {
                (filters)
                @if let Some(change) = &report.change { (change::banner(change)) }
                (figures(&report.total))
                (charts(&visit, report))
                (groups(&visit, report, by))
            }),
        }
    })
}

fn figures(total: &Times) -> Figures {
    let failed = format!("{} failed", percent(total.failed, total.builds));
    let queued = percent(total.mean.queue_us, total.mean.parts().iter().sum());
    Figures::new()
        .figure("Builds", count(total.builds), failed)
        .figure("Median", micros(total.p50_us), "")
        .figure("95th percentile", micros(total.p95_us), "")
        .figure("Total time", hours(total.total_us), format!("{queued} in the queue"))
}

fn charts(visit: &Visit, report: &Report) -> Markup {
    let Report { period, series, .. } = report;
    let series = layout::since_first(series, |point| point.times.builds > 0);
    let daily = period.step_days == 1;
    let link = |day: Day| {
        if daily {
            visit.url.with("day", day)
        } else {
            visit.url.without("days").with("to", Day(day.0 + 13).min(period.to))
        }
    };
    let changed = report.change.as_ref().map(|change| change.day).filter(|day| *day <= period.to);
    let chart = |title| {
        layout::over_time(title, Unit::Micros, *period, series.iter().map(|point| point.day))
            .links(series.iter().map(|point| link(point.day)).collect())
            .marked(changed.and_then(|day| series.iter().rposition(|point| point.day <= day)))
    };
    let values = |of: &dyn Fn(&Times) -> u64| -> Vec<_> {
        series
            .iter()
            .map(|point| (point.times.builds > 0).then(|| of(&point.times) as f64))
            .collect()
    };
    let bands = chart("Build time")
        .series("25th percentile", Mark::Hidden, values(&|times| times.p25_us))
        .series("Median", Mark::Line(3), values(&|times| times.p50_us))
        .series("75th percentile", Mark::Band("Middle half"), values(&|times| times.p75_us))
        .series("95th percentile", Mark::OuterBand("Up to 95%"), values(&|times| times.p95_us));
    let mut waits = chart("What builds waited for");
    for (part, name) in WAITS.into_iter().enumerate() {
        waits = waits.series(name, Mark::Bars(part + 1), values(&|times| times.mean.parts()[part]));
    }
    let hint =
        if daily { "Select a day to see what changed" } else { "Select a week to see its days" };
    html! {
        div.columns {
            (section_with("Build time", hint, bands))
            (section_with("What builds waited for", "Mean per build", waits))
        }
    }
}

fn groups(visit: &Visit, report: &Report, (word, heading, _): Choice<Dimension>) -> Markup {
    let title = format!("By {}", heading.to_lowercase());
    let mut columns = vec![
        Column::main(heading),
        Column::number("Builds"),
        Column::number("Median"),
        Column::number("95th percentile").wide_only(),
    ];
    columns.extend(WAITS.map(|name| Column::number(name).wide_only()));
    let mut table = Table::new(&title, columns);
    for times::Group { name, times } in &report.groups {
        let parts = times.mean.parts();
        let [queue, fetch, run, upload, analysis, other] =
            parts.map(|part| percent(part, parts.iter().sum()));
        let name = layout::named(name, Some(visit.url.with(word, name)));
        let [median, p95] = [times.p50_us, times.p95_us].map(micros);
        let builds = count(times.builds);
        table.row(&[
            &name, &builds, &median, &p95, &queue, &fetch, &run, &upload, &analysis, &other,
        ]);
    }
    section_with(&title, layout::grouping_switch(visit, DIMENSIONS, word), table)
}
