//! `/capacity`: queue times for each worker pool, and how many slots the pool needs to meet a
//! target wait. `bbb_trends::capacity` computes that number by replaying the recorded actions in a
//! simulation.

use bbb_html::chart::{Cell, Chart, HeatMap, Mark, Shade, Unit};
use bbb_html::format::{NONE, count, micros, percent, plural};
use bbb_html::{Column, Filters, Nav, Table, Tone, Url, empty, meter, section_with};
use bbb_row_index::rollup::HOUR_US;
use bbb_trends::Period;
use bbb_trends::capacity::{self, AcceptableWait, Load, Pool, PoolCalls, Report};
use maud::{Html, html};

use super::cells::{self, pool_name};
use super::links::{self, secondary_number_link};
use super::response::{self, with_name};
use super::{layout, parameters};
use crate::headline::{Headline, Sentence};
use crate::request::{PageRequest, PageResult};

/// An hour is shown as bad from this multiple of the acceptable wait.
const BAD_WAIT_FACTOR: u64 = 5;

pub(super) async fn page(request: PageRequest) -> PageResult {
    let period = parameters::period(&request)?;
    let wait: AcceptableWait = request.parsed("wait")?.unwrap_or_default();
    let pool = request.url.get("pool").map(str::to_owned);
    let report =
        request.index().read(move |db| capacity::report(db, period, wait, pool.as_deref())).await?;
    let page = layout::page(&request, Nav::Capacity, report.period);
    response::send(&request, page, &headlines(&report), &report, || {
        if report.pools.is_empty() {
            if report.calls.is_empty() {
                return layout::nothing_recorded(&request, "remote executions");
            }
            return html! { (calls(&report)) (layout::remark("No action has asked for a slot in this period.")) };
        }
        let url = request.url.with("wait", request.url.get("wait").unwrap_or(&seconds(wait.0)));
        html! {
            (Filters::new(&url).keep("days").keep("to").keep("pool").text("wait", "Acceptable wait"))
            (pools(&report.pools, wait, &request.url))
            (calls(&report))
            @if let Some(pool) = &report.pool {
                @let aside = format!("Pool: {}", cells::clipped(pool_name(pool)));
                (charts(&report, &aside))
                (section_with("Queue time by day and hour", format!("{aside}, 95th percentile"), grid(&report)))
            } @else {
                (empty("This pool had no actions", "Choose one of the pools above."))
            }
        }
    })
}

/// Headlines for the chosen pool, and for the other one that lacks the most slots. Calls that
/// wait too long come first.
fn headlines(report: &Report) -> Vec<Headline> {
    let is_chosen = |pool: &&Pool| report.pool.as_ref() == Some(&pool.name);
    let lacking = |pool: &&Pool| pool.load.slots_needed.saturating_sub(pool.load.slots);
    let others = report
        .pools
        .iter()
        .filter(|pool| !is_chosen(pool) && lacks_slots(&pool.load, report.wait_us));
    let pools = report.pools.iter().find(is_chosen).into_iter().chain(others.max_by_key(lacking));
    calls_headline(report).into_iter().chain(pools.map(|it| headline(it, report.wait_us))).collect()
}

fn calls_headline(report: &Report) -> Option<Headline> {
    let slowest = report.calls.iter().max_by_key(|pool| pool.queue_p95_us)?;
    let text = pool_subject(&slowest.name).words(format!(
        " kept calls waiting for more than {}: 95% started within {}.",
        seconds(report.wait_us.0),
        micros(slowest.queue_p95_us)
    ));
    (slowest.queue_p95_us > report.wait_us.0).then(|| Headline::new("calls_wait", Tone::Warn, text))
}

fn pool_subject(name: &str) -> Sentence {
    if name.is_empty() {
        Sentence::new("The default pool")
    } else {
        with_name(Sentence::new("The pool "), name)
    }
}

/// Whether actions waited too long, or the pool had slots but fewer than the simulation needed.
fn lacks_slots(load: &Load, AcceptableWait(wait_us): AcceptableWait) -> bool {
    load.queue_p95_us > wait_us || (1..load.slots_needed).contains(&load.slots)
}

fn headline(Pool { name, load }: &Pool, wait: AcceptableWait) -> Headline {
    let pool = pool_subject(name);
    if load.used_us == 0 {
        let text =
            pool.words(format!(" was asked for {}, and ran none.", plural(load.actions, "action")));
        return Headline::new("nothing_ran", Tone::Warn, text);
    }
    let when = if load.replayed < load.actions { " on its busiest days" } else { "" };
    let needs = format!(
        " needs {} to start 95% of its actions within {}{when}",
        plural(load.slots_needed, "slot"),
        seconds(wait.0)
    );
    let had = if load.slots == 0 {
        String::new()
    } else {
        format!("it had up to {}, and ", count(load.slots))
    };
    let waited = format!("; {had}95% started within {}.", micros(load.queue_p95_us));
    let (kind, tone) = if lacks_slots(load, wait) {
        ("long_waits", Tone::Warn)
    } else {
        ("enough_slots", Tone::Good)
    };
    Headline::new(kind, tone, pool.words(needs).words(waited))
}

/// The builds that queued longest among those that meet `condition`.
fn queued_builds(condition: &str) -> Url {
    links::query(&format!(
        "SELECT invocation, started, user_name, pattern, a_executed, a_queue_us, a_exec_us\n\
         FROM builds WHERE a_executed + a_cancelled > 0 AND {condition}\nORDER BY a_queue_us DESC LIMIT 100"
    ))
}

/// The builds that were under way during `hour`, which counts hours since the Unix epoch.
fn builds_during(hour: i64) -> Url {
    queued_builds(&format!("started / {HOUR_US} <= {hour} AND ts / {HOUR_US} >= {hour}"))
}

fn builds_at(hour_of_day: u64, period: Period) -> Url {
    queued_builds(&format!(
        "day BETWEEN {} AND {} AND started / {HOUR_US} % 24 = {hour_of_day}",
        period.from.0, period.to.0
    ))
}

pub(super) fn pools(pools: &[Pool], wait: AcceptableWait, url: &Url) -> Html {
    let mut columns = vec![Column::main("Pool")];
    columns
        .extend(["Actions", "Median wait", "95th percentile", "Slots in use"].map(Column::number));
    columns.extend(["Slots", "Slots needed"].map(Column::number));
    let mut table = Table::new("Pools", columns);
    for Pool { name, load } in pools {
        let name = pool_name(name);
        let url = url.with("pool", name);
        let used_us = load.used_us.min(load.supply_us);
        let numbers = [
            html! { (count(load.actions)) },
            html! { (micros(load.queue_p50_us)) },
            html! { (micros(load.queue_p95_us)) },
            html! { (percent(used_us, load.supply_us)) (meter(used_us, load.supply_us)) },
            html! { @if load.slots == 0 { (NONE) } @else { (count(load.slots)) } },
            html! { b { (count(load.slots_needed)) } },
        ];
        let numbers = numbers.map(|number| secondary_number_link(&url, number));
        cells::add_row(&mut table, cells::named(name, Some(url)), numbers);
    }
    section_with(
        "Pools",
        format!("Slots needed to start 95% of the actions within {}", seconds(wait.0)),
        table,
    )
}

fn calls(report: &Report) -> Html {
    let mut columns = vec![Column::main("Pool")];
    columns.extend(["Calls", "Median wait", "95th percentile", "Run time"].map(Column::number));
    let mut table = Table::new("Calls of run", columns);
    for PoolCalls { name, calls, queue_p50_us, queue_p95_us, run_us } in &report.calls {
        table.row(&[
            &cells::clipped(pool_name(name)),
            &count(*calls),
            &micros(*queue_p50_us),
            &micros(*queue_p95_us),
            &cells::hours(*run_us),
        ]);
    }
    html! { @if !report.calls.is_empty() {
        (section_with("Calls of run", "A call takes no slot, but waits for a place at a worker", table))
    } }
}

fn charts(report: &Report, aside: &str) -> Html {
    let values = |of: fn(&Load) -> u64| {
        report.hours_of_day.iter().map(move |load| (load.actions > 0).then(|| of(load) as f64))
    };
    let links: Vec<_> = (0..24).map(|hour| builds_at(hour, report.period)).collect();
    let titles = ["Queue time by hour of the day", "Slots by hour of the day"];
    let waits = Chart::new(titles[0], Unit::Micros, "Hour", hour_labels())
        .links(links.clone())
        .series("95th percentile", Mark::Bars(1), values(|load| load.queue_p95_us))
        .series("Median", Mark::Line(3), values(|load| load.queue_p50_us))
        .series("Acceptable", Mark::Line(5), [Some(report.wait_us.0 as f64); 24]);
    let available =
        report.hours_of_day.iter().map(|load| (load.supply_us > 0).then_some(load.slots as f64));
    let needed = report
        .hours_of_day
        .iter()
        .map(|load| (load.replayed > 0).then_some(load.slots_needed as f64));
    let slots = Chart::new(titles[1], Unit::Count, "Hour", hour_labels())
        .links(links)
        .series("Needed", Mark::Bars(3), needed)
        .series("Most available", Mark::Line(5), available);
    html! { div.columns { (section_with(titles[0], aside, waits)) (section_with(titles[1], aside, slots)) } }
}

fn grid(report: &Report) -> Html {
    let AcceptableWait(wait_us) = report.wait_us;
    let limits = [
        (Shade::Faint, wait_us / BAD_WAIT_FACTOR),
        (Shade::Good, wait_us),
        (Shade::Mixed, wait_us * BAD_WAIT_FACTOR),
    ];
    let names = limits.map(|(_, limit_us)| format!("Up to {}", seconds(limit_us)));
    let mut legend: Vec<_> =
        limits.iter().zip(&names).map(|(&(shade, _), name)| (shade, name.as_str())).collect();
    legend.push((Shade::Bad, "Longer"));
    let mut grid = HeatMap::new("Day", hour_labels(), &legend);
    for day in report.hours.chunk_by(|a, b| a.day == b.day).rev() {
        let mut cells = vec![Cell { shade: Shade::Empty, text: String::new(), url: None }; 24];
        for capacity::Hour { day, hour, load } in day {
            let shade = limits
                .iter()
                .find(|&&(_, limit_us)| load.queue_p95_us <= limit_us)
                .map_or(Shade::Bad, |&(shade, _)| shade);
            let mut text = micros(load.queue_p95_us);
            if load.replayed > 0 {
                text += &format!(", {} needed", plural(load.slots_needed, "slot"));
            }
            let url = Some(builds_during(day.0 * 24 + hour.cast_signed()));
            cells[*hour as usize] = Cell { shade, text, url };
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn says_what_was_replayed_and_what_was_measured() {
        let text = |replayed, slots| {
            let load = Load {
                actions: 100,
                queue_p50_us: 0,
                queue_p95_us: 31_000_000,
                used_us: 1,
                supply_us: 1,
                slots,
                slots_needed: 12,
                replayed,
            };
            headline(&Pool { name: "gpu".into(), load }, AcceptableWait::default()).text.to_string()
        };
        let needs = "The pool gpu needs 12 slots to start 95% of its actions within 10 s";
        assert_eq!(
            text(100, 8),
            format!("{needs}; it had up to 8, and 95% started within 31.0 s.")
        );
        assert_eq!(text(40, 0), format!("{needs} on its busiest days; 95% started within 31.0 s."));
    }
}
