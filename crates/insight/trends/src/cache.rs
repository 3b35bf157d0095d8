//! The report behind `/cache`: how well the action cache works, and why it misses.
//!
//! It sums the row index's rollups by miss reason (such as a changed input) and by root cause (the
//! file or variable that changed).

use std::cmp::Reverse;

use bbb_row_index::rollup::{self, CauseUsage, Conflict, Merge, ReuseUsage, Series, Usage};
use bbb_rows::{Cause, CauseKind, MissReason};
use rusqlite::{Connection, Result};
use serde::Serialize;

use crate::period::{Day, Period};
use crate::ranking::{MAX_ROWS, TopN, contains_ignoring_case};

/// The misses that a larger or longer-lived cache would have avoided.
pub(crate) const EVICTED: &[MissReason] = &[MissReason::Evicted, MissReason::Incomplete];

const MAX_CAUSES: usize = 15;

/// The cache over a period.
#[derive(Debug, Serialize)]
pub struct Report {
    /// The days covered.
    pub period: Period,
    /// All actions.
    pub total: Lookups,
    /// What `--reuse` has saved, or would have.
    pub reuse: ReuseUsage,
    /// By day or week.
    pub series: Vec<StepLookups>,
    /// The root causes that made the most actions run.
    pub causes: Vec<RootCause>,
    /// The same among the variables, options and properties, by the actions that had no other
    /// cause.
    pub settings: Vec<RootCause>,
    /// The kinds of actions whose misses took the most time.
    pub mnemonics: Vec<Lookups>,
    /// The targets whose misses took the most time.
    pub targets: Vec<Lookups>,
    /// The targets whose outputs differed most often for equal inputs.
    pub nondeterministic: Vec<Nondeterministic>,
    /// The actions that ran again because a result or an output had been removed.
    pub rerun_after_eviction: Misses,
    /// What each tier removed.
    pub evictions: Vec<Evictions>,
}

/// Lookups in the action cache.
#[derive(Debug, Serialize)]
pub struct Lookups {
    /// The mnemonic or the target's label; empty in the report's total.
    pub name: String,
    /// Lookups that found a result.
    pub hits: u64,
    /// Lookups that found none.
    pub misses: u64,
    /// The run time that cache hits and merged requests have saved.
    pub saved_us: u64,
    /// The run time of the misses.
    pub run_us: u64,
    /// The misses that ran, by reason, the most frequent first.
    pub reasons: Vec<Misses>,
}

/// Actions that ran for one reason.
#[derive(Debug, Serialize)]
pub struct Misses {
    /// Why the cache had no result for them.
    pub reason: MissReason,
    /// The number of actions that ran.
    pub actions: u64,
    /// The sum of their run times.
    pub run_us: u64,
}

/// The actions that ran because one file, variable or other subject changed.
#[derive(Clone, Debug, Serialize)]
pub struct RootCause {
    /// Whether `name` is a file, a variable, an option or another subject.
    pub kind: CauseKind,
    /// The path, label or name.
    pub name: String,
    /// The actions that had this cause.
    pub actions: u64,
    /// The sum of those actions' run times.
    pub run_us: u64,
    /// Those of them that had no other cause, and so would have been hits.
    pub lost_hits: u64,
    /// The run time of those.
    pub lost_us: u64,
}

/// The lookups of a day or week.
#[derive(Debug, Serialize)]
pub struct StepLookups {
    /// The day, or the first day of the week.
    pub day: Day,
    /// Lookups that found a result.
    pub hits: u64,
    /// Lookups that found none.
    pub misses: u64,
}

/// A target whose outputs differed for equal inputs.
#[derive(Debug, Serialize)]
pub struct Nondeterministic {
    /// The label, or an output path.
    pub target: String,
    /// How often two executions of one of its actions gave different outputs.
    pub count: u64,
    /// The latest case.
    pub latest: Conflict,
}

/// What one tier removed.
#[derive(Debug, Serialize)]
pub struct Evictions {
    /// `disk` or `bucket`.
    pub tier: String,
    /// The number of blobs and action results that were removed.
    pub entries: u64,
    /// The total size of those entries.
    pub bytes: u64,
    /// The blobs among them that are known never to have been read.
    pub unread_blobs: u64,
    /// The total size of the unread blobs.
    pub unread_bytes: u64,
    /// Size and hash of the largest of them.
    pub largest_unread: Vec<(u64, String)>,
}

/// The cache during `period`. `targets` lists only labels that contain `filter`, and is empty if
/// `filter` is `None`.
pub fn report(db: &Connection, period: Period, filter: Option<&str>) -> Result<Report> {
    let mut total = Usage::default();
    let mut series = Vec::new();
    for days in period.steps() {
        let usage = rollup::MNEMONICS.total(db, days.clone())?;
        series.push(StepLookups { day: Day(days.start), hits: usage.hits, misses: usage.misses() });
        total.merge(&usage);
    }
    let mut nondeterministic = TopN::new(MAX_ROWS);
    rollup::CONFLICTS.by_name(db, period.range(), |target, conflicts| {
        let count = conflicts.count;
        nondeterministic.offer(count, &target, || Nondeterministic {
            target: target.clone(),
            count,
            latest: conflicts.latest.0,
        });
    })?;
    let evicted = total.missed_for(EVICTED);
    let (causes, settings) = root_causes(db, period)?;
    Ok(Report {
        period,
        total: Lookups::of("", &total),
        reuse: total.reuse,
        series,
        causes,
        settings,
        mnemonics: ranking(db, &rollup::MNEMONICS, period, |_| true)?,
        targets: match filter {
            Some(filter) => ranking(db, &rollup::TARGETS, period, |name| {
                !name.is_empty() && contains_ignoring_case(name, filter)
            })?,
            None => Vec::new(),
        },
        nondeterministic: nondeterministic.into_vec(),
        rerun_after_eviction: Misses {
            reason: MissReason::Evicted,
            actions: evicted.count,
            run_us: evicted.sum,
        },
        evictions: evictions(db, period)?,
    })
}

/// [`Report::causes`] and [`Report::settings`].
fn root_causes(db: &Connection, period: Period) -> Result<(Vec<RootCause>, Vec<RootCause>)> {
    let mut all = TopN::new(MAX_CAUSES);
    let mut settings = TopN::new(MAX_CAUSES);
    rollup::CAUSES.by_name(db, period.range(), |line, CauseUsage { ran, alone, .. }| {
        let Some(Cause { kind, name, .. }) = Cause::parse(&line) else { return };
        let cause = RootCause {
            kind,
            name,
            actions: ran.count,
            run_us: ran.sum,
            lost_hits: alone.count,
            lost_us: alone.sum,
        };
        let is_setting =
            matches!(kind, CauseKind::Variable | CauseKind::Option | CauseKind::Property);
        if is_setting && alone.count > 0 {
            settings.offer((alone.count, alone.sum), &line, || cause.clone());
        }
        all.offer((ran.count, ran.sum), &line, || cause);
    })?;
    Ok((all.into_vec(), settings.into_vec()))
}

fn ranking(
    db: &Connection,
    series: &Series<Usage>,
    period: Period,
    listed: impl Fn(&str) -> bool,
) -> Result<Vec<Lookups>> {
    let mut top = TopN::new(MAX_ROWS);
    series.by_name(db, period.range(), |name, usage| {
        if listed(&name) {
            top.offer((usage.exec_us, usage.misses(), usage.hits), &name, || {
                Lookups::of(&name, &usage)
            });
        }
    })?;
    Ok(top.into_vec())
}

fn evictions(db: &Connection, period: Period) -> Result<Vec<Evictions>> {
    let mut tiers = Vec::new();
    rollup::EVICTIONS.by_name(db, period.range(), |tier, sums| {
        tiers.push(Evictions {
            tier,
            entries: sums.removed.count,
            bytes: sums.removed.sum,
            unread_blobs: sums.unread.count,
            unread_bytes: sums.unread.sum,
            largest_unread: (sums.largest_unread())
                .map(|(bytes, hash)| (*bytes, bbb_rows::short_hash(hash).to_owned()))
                .collect(),
        });
    })?;
    tiers.sort_by(|a, b| a.tier.cmp(&b.tier));
    Ok(tiers)
}

impl Lookups {
    fn of(name: &str, usage: &Usage) -> Self {
        let mut reasons: Vec<_> = usage
            .reasons()
            .map(|(reason, ran)| Misses { reason, actions: ran.count, run_us: ran.sum })
            .collect();
        reasons.sort_by_key(|misses| Reverse(misses.actions));
        Self {
            name: name.to_owned(),
            hits: usage.hits,
            misses: usage.misses(),
            saved_us: usage.saved_us,
            run_us: usage.exec_us,
            reasons,
        }
    }
}
