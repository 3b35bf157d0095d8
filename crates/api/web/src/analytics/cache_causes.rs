//! The headlines and the root cause table of `/cache`. They show which changed files and settings
//! (variables, options, platform properties) caused the most cache misses, and link to SQL queries
//! for the affected builds.

use bbb_html::format::{count, percent, plural};
use bbb_html::{Column, Table, Tone, Url};
use bbb_row_index::sql_literal;
use bbb_rows::{Cause, Change, MissReason};
use bbb_trends::cache::{Report, RootCause};
use bbb_trends::{Day, Period};

use super::cells::{add_row, hours};
use super::links::{self, number_links};
use super::response;
use crate::diff;
use crate::headline::{Headline, Sentence};

/// How many settings get a sentence.
const NAMED_SETTINGS: usize = 2;
/// A setting that costs at least one in this many lookups is worth a warning.
const WARN_AT_ONE_IN: u64 = 20;

/// The hit rate, the settings that cost the most hits, and the change that made the most actions
/// run.
pub(super) fn headlines(report: &Report) -> Vec<Headline> {
    let lookups = report.total.hits + report.total.misses;
    if lookups == 0 {
        return Vec::new();
    }
    let rate = format!(
        "{} of {} came from the cache.",
        percent(report.total.hits, lookups),
        plural(lookups, "action")
    );
    let mut headlines = vec![Headline::new("hit_rate", Tone::Info, Sentence::new(rate))];
    headlines.extend(super::cache_reuse::headlines(&report.reuse));
    for cause in report.settings.iter().take(NAMED_SETTINGS) {
        let text = subject("Differences in ", cause).words(format!(
            " cost {}: nothing else differed in those actions.",
            plural(cause.lost_hits, "cache hit")
        ));
        let tone =
            if cause.lost_hits * WARN_AT_ONE_IN >= lookups { Tone::Warn } else { Tone::Info };
        let url = affected_builds_url(cause, report.period);
        headlines.push(Headline::new("costly_setting", tone, text).link(url));
    }
    let is_named = |cause: &&RootCause| {
        let mut named = report.settings.iter().take(NAMED_SETTINGS);
        named.any(|named| (named.kind, &named.name) == (cause.kind, &cause.name))
    };
    if let Some(cause) = report.causes.first().filter(|cause| !is_named(cause)) {
        let text = subject("The change that made the most actions run is that of ", cause)
            .words(format!(": {}.", plural(cause.actions, "action")));
        let url = affected_builds_url(cause, report.period);
        headlines.push(Headline::new("main_cause", Tone::Info, text).link(url));
    }
    headlines
}

pub(super) fn table(report: &Report) -> Table {
    let columns = [
        Column::main("Change"),
        Column::number("Misses"),
        Column::number("As the only cause"),
        Column::number("Run time"),
    ];
    let mut table = Table::new("Root causes", columns);
    for cause in &report.causes {
        let url = affected_builds_url(cause, report.period);
        let numbers = [count(cause.actions), count(cause.lost_hits), hours(cause.run_us)];
        add_row(&mut table, diff::cause(&as_changed(cause)), number_links(Some(&url), numbers));
    }
    table
}

/// The builds whose actions ran for `reason`.
pub(super) fn reason_url(reason: MissReason, period: Period) -> Url {
    builds_where(&format!("reason = '{}'", reason.as_str()), period)
}

/// The builds whose actions ran because of `cause`.
fn affected_builds_url(cause: &RootCause, period: Period) -> Url {
    // The column `causes` has one cause on each line. Match a whole line, with any kind of change.
    let lines = Change::ALL.iter().map(|&change| {
        let line = sql_literal(&Cause { change, ..as_changed(cause) }.to_string());
        format!("instr(char(10) || causes || char(10), char(10) || {line} || char(10))")
    });
    builds_where(&format!("({})", lines.collect::<Vec<_>>().join("\n  OR ")), period)
}

fn builds_where(condition: &str, period: Period) -> Url {
    let [from, until] = [period.from, Day(period.to.0 + 1)].map(|day| day.0 * 86_400_000_000);
    links::query(&format!(
        "SELECT invocation, max(ts) AS ts, count(*) AS actions, sum(exec_us) AS exec_us FROM misses\n\
         WHERE ts >= {from} AND ts < {until} AND {condition}\nGROUP BY invocation ORDER BY 2 DESC LIMIT 100"
    ))
}

fn as_changed(cause: &RootCause) -> Cause {
    Cause::new(cause.kind, Change::Changed, &cause.name)
}

/// `start` followed by the changed thing, such as "the variable PATH".
fn subject(start: &str, cause: &RootCause) -> Sentence {
    let start = Sentence::new(start).words(as_changed(cause).subject());
    if cause.name.is_empty() { start } else { response::with_name(start, &cause.name) }
}
