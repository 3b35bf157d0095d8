//! `/capacity`: queue times, and the slots that would have been enough.
//!
//! A *pool* is a named group of workers that an action can ask for.

use bbb_html::chart::{Chart, Grid, Mark, Shade, Unit};
use bbb_html::format::{NONE, count, micros, percent, plural};
use bbb_html::{Column, Filters, Nav, Table, Url, empty, meter, section_with};
use bbb_trends::capacity::{self, Load, Pool, Report, Wait};
use maud::{Markup, html};

use super::layout::{self, pool_name};
use crate::visit::{Answer, Visit};

/// An hour is shown as bad from this multiple of the acceptable wait.
const FAR_OVER: u64 = 5;

pub(super) async fn page(visit: Visit) -> Answer {
    let period = layout::period(&visit)?;
    let wait: Wait = visit.parsed("wait")?.unwrap_or_default();
    let pool = visit.url.get("pool").map(str::to_owned);
    let report = visit
        .site
        .index
        .read(move |db| capacity::report(db, period, wait, pool.as_deref()))
        .await?;
    visit.answer(&report, |report| {
        let page = layout::page(&visit, Nav::Capacity, report.period);
        if report.pools.is_empty() {
            return page.body(layout::nothing_recorded(&visit, "remote executions"));
        }
        let url = visit.url.with("wait", visit.url.get("wait").unwrap_or(&seconds(wait.0)));
        page.body(html! {
            (Filters::new(&url).keep("days").keep("to").keep("pool").text("wait", "Acceptable wait"))
            (pools(&report.pools, wait, &visit.url))
            @if let Some(pool) = &report.pool {
                @let aside = format!("Pool: {}", layout::clipped(pool_name(pool)));
                (charts(report, &aside))
                (section_with("Queue time by day and hour", format!("{aside}, 95th percentile"), grid(report)))
            } @else {
                (empty("This pool had no actions", "Choose one of the pools above."))
            }
        })
    })
}

pub(super) fn pools(pools: &[Pool], wait: Wait, url: &Url) -> Markup {
    let mut columns = vec![Column::main("Pool")];
    columns.extend(
        ["Actions", "Median wait", "95th percentile", "Slots in use"]
            .map(|it| Column::number(it).wide_only()),
    );
    columns.extend(["Slots", "Slots needed"].map(Column::number));
    let mut table = Table::new("Pools", columns);
    for Pool { name, load } in pools {
        let name = pool_name(name);
        table.row(&[
            &layout::named(name, Some(url.with("pool", name))),
            &count(load.actions),
            &micros(load.queue_p50_us),
            &micros(load.queue_p95_us),
            &html! { (percent(load.used_us.min(load.supply_us), load.supply_us)) (meter(load.used_us.min(load.supply_us), load.supply_us)) },
            &if load.slots == 0 { NONE.to_owned() } else { count(load.slots) },
            &html! { b { (count(load.slots_needed)) } },
        ]);
    }
    section_with(
        "Pools",
        format!("Slots needed to start 95% of the work within {}", seconds(wait.0)),
        table,
    )
}

fn charts(report: &Report, aside: &str) -> Markup {
    let values = |of: fn(&Load) -> u64| {
        report.hours_of_day.iter().map(move |load| (load.actions > 0).then(|| of(load) as f64))
    };
    let titles = ["Queue time by hour of the day", "Slots by hour of the day"];
    let waits = Chart::new(titles[0], Unit::Micros, "Hour", hour_labels())
        .series("95th percentile", Mark::Bars(1), values(|load| load.queue_p95_us))
        .series("Median", Mark::Line(3), values(|load| load.queue_p50_us))
        .series("Acceptable", Mark::Line(5), [Some(report.wait_us.0 as f64); 24]);
    let available =
        report.hours_of_day.iter().map(|load| (load.supply_us > 0).then_some(load.slots as f64));
    let slots = Chart::new(titles[1], Unit::Count, "Hour", hour_labels())
        .series("Needed", Mark::Bars(3), values(|load| load.slots_needed))
        .series("Most available", Mark::Line(5), available);
    html! { div.columns { (section_with(titles[0], aside, waits)) (section_with(titles[1], aside, slots)) } }
}

fn grid(report: &Report) -> Markup {
    let Wait(wait_us) = report.wait_us;
    let limits = [
        (Shade::Faint, wait_us / FAR_OVER),
        (Shade::Good, wait_us),
        (Shade::Mixed, wait_us * FAR_OVER),
    ];
    let names = limits.map(|(_, limit_us)| format!("Up to {}", seconds(limit_us)));
    let mut legend: Vec<_> =
        limits.iter().zip(&names).map(|(limit, name)| (limit.0, name.as_str())).collect();
    legend.push((Shade::Bad, "Longer"));
    let mut grid = Grid::new("Day", hour_labels(), &legend);
    for day in report.hours.chunk_by(|a, b| a.day == b.day).rev() {
        let mut cells = vec![(Shade::Empty, String::new()); 24];
        for capacity::Hour { hour, load, .. } in day {
            let shade =
                limits.iter().find(|it| load.queue_p95_us <= it.1).map_or(Shade::Bad, |it| it.0);
            let text = format!(
                "{}, {} needed",
                micros(load.queue_p95_us),
                plural(load.slots_needed, "slot")
            );
            cells[*hour as usize] = (shade, text);
        }
        grid.row(day[0].day.with_weekday(), cells);
    }
    html! { (grid) }
}

fn hour_labels() -> Vec<String> {
    (0..24).map(|hour| format!("{hour:02}:00")).collect()
}

fn seconds(us: u64) -> String {
    format!("{} s", us as f64 / 1e6)
}
