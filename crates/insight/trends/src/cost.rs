//! The report behind `/cost`: which resources builds used, by target, mnemonic, repository or user.
//!
//! Totals are measured. Bucket requests name no build and downloads no target, so they are divided
//! in proportion.

use std::ops::Range;

use bbb_row_index::rollup::{self, Merge, Usage};
use rusqlite::{Connection, Result};
use serde::Serialize;

use crate::arithmetic::scaled;
use crate::builds::{self, Dimension, ScanPurpose};
use crate::period::{Day, Period};
use crate::price::{Prices, Resources};
use crate::ranking::{BoundedGroups, MAX_ROWS, TopN};

/// What costs are grouped by.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Grouping {
    /// The label of an action's target.
    Target,
    /// The kind of action.
    Mnemonic,
    /// The repository of the build that requested an action.
    Repo,
    /// The user of the build that requested an action.
    User,
}

/// Costs over a period.
#[derive(Debug, Serialize)]
pub struct Report {
    /// The days covered.
    pub period: Period,
    /// The days from the first with actions to the end of the period. Daily means divide by this.
    pub recorded_days: u64,
    /// The value of `--price`.
    pub prices: Option<Prices>,
    /// The target that the report is limited to.
    pub target: Option<String>,
    /// The whole period.
    pub total: Spending,
    /// The slot time that workers offered and no action used. It is not part of `total`.
    pub idle: Spending,
    /// The bytes that nodes of different zones exchanged. They are not part of `total`.
    pub other_zone_bytes: u64,
    /// By day or week.
    pub series: Vec<StepSpending>,
    /// What `groups` are grouped by.
    pub by: Grouping,
    /// The most expensive groups. Empty in the report of one target.
    pub groups: Vec<GroupSpending>,
}

/// Resources and their cost. Ordered by cost, then by slot time.
#[derive(Clone, Copy, Debug, Default, PartialEq, PartialOrd, Serialize)]
pub struct Spending {
    /// In the currency of the prices, if there are any.
    pub cost: Option<f64>,
    /// The slot time, bytes and bucket requests that `cost` is the price of.
    #[serde(flatten)]
    pub used: Resources,
}

/// The spending of a day or week.
#[derive(Debug, Serialize)]
pub struct StepSpending {
    /// The day, or the first day of the week.
    pub day: Day,
    /// What was used on that day or in that week, and its cost.
    #[serde(flatten)]
    pub spending: Spending,
}

/// The spending of one target, mnemonic, repository or user.
#[derive(Debug, Serialize)]
pub struct GroupSpending {
    /// Empty if the client did not send it.
    pub name: String,
    /// What the group used during the period, and its cost.
    #[serde(flatten)]
    pub spending: Spending,
}

/// The costs of the cluster, or of one `target`.
pub fn report(
    db: &Connection,
    period: Period,
    prices: Option<&Prices>,
    by: Grouping,
    target: Option<&str>,
) -> Result<Report> {
    let cluster = ClusterTotals::read(db, period.range())?;
    let spending = |days: Range<i64>| -> Result<Spending> {
        let used = match target {
            Some(target) => cluster.share_of(&rollup::TARGETS.get(db, days, target)?),
            None => ClusterTotals::read(db, days)?.used,
        };
        Ok(Spending::new(used, prices))
    };
    let point =
        |days: Range<i64>| Ok(StepSpending { day: Day(days.start), spending: spending(days)? });
    let mut top = TopN::new(MAX_ROWS);
    let mut offer = |name: &str, used| {
        let spending = Spending::new(used, prices);
        if used != Resources::default() {
            top.offer(spending, name, || GroupSpending { name: name.to_owned(), spending });
        }
    };
    let offer_share = |name: String, usage| offer(&name, cluster.share_of(&usage));
    match by {
        _ if target.is_some() => {}
        Grouping::Target => rollup::TARGETS.by_name(db, period.range(), offer_share)?,
        Grouping::Mnemonic => rollup::MNEMONICS.by_name(db, period.range(), offer_share)?,
        Grouping::Repo => by_build(db, period, &cluster, Dimension::Repo, offer)?,
        Grouping::User => by_build(db, period, &cluster, Dimension::User, offer)?,
    }
    let supply_us = if target.is_some() { 0 } else { supply_us(db, period)? };
    let slot_us = supply_us.saturating_sub(cluster.used.slot_us);
    Ok(Report {
        period,
        recorded_days: recorded_days(db, period)?,
        prices: prices.cloned(),
        target: target.map(str::to_owned),
        total: spending(period.range())?,
        idle: Spending::new(Resources { slot_us, ..Resources::default() }, prices),
        other_zone_bytes: match target {
            Some(_) => 0,
            None => rollup::NODE_BYTES.get(db, period.range(), "other_zone")?,
        },
        series: period.steps().into_iter().map(point).collect::<Result<_>>()?,
        by,
        groups: top.into_vec(),
    })
}

impl Spending {
    pub(crate) fn new(used: Resources, prices: Option<&Prices>) -> Self {
        Self { cost: prices.map(|prices| prices.of(&used)), used }
    }
}

/// The totals of the cluster.
pub(crate) struct ClusterTotals {
    pub(crate) usage: Usage,
    pub(crate) used: Resources,
}

impl ClusterTotals {
    pub(crate) fn read(db: &Connection, days: Range<i64>) -> Result<Self> {
        let usage = rollup::MNEMONICS.total(db, days.clone())?;
        let mut used = Resources {
            slot_us: usage.slot_us,
            call_us: usage.call_us,
            written_bytes: usage.written_bytes,
            downloaded_bytes: rollup::CLIENT_BYTES.get(db, days.clone(), "read")?,
            ..Resources::default()
        };
        rollup::BUCKET_REQUESTS.by_name(db, days, |op, requests| match op.as_str() {
            "get" | "head" => used.bucket_reads += requests,
            _ => used.bucket_writes += requests,
        })?;
        Ok(Self { usage, used })
    }

    /// The resources of the actions in `part`. Downloads and bucket requests are their proportional
    /// share.
    pub(crate) fn share_of(&self, part: &Usage) -> Resources {
        let Self { usage, used } = self;
        let requests = |usage: &Usage| usage.hits + usage.failed_lookups + usage.ran;
        Resources {
            slot_us: part.slot_us,
            call_us: part.call_us,
            downloaded_bytes: scaled(used.downloaded_bytes, part.output_bytes, usage.output_bytes),
            written_bytes: part.written_bytes,
            bucket_reads: scaled(used.bucket_reads, requests(part), requests(usage)),
            bucket_writes: scaled(used.bucket_writes, part.written_entries, usage.written_entries),
        }
    }
}

/// Visits the named groups, then everything else under the empty name, so that the groups add up.
fn by_build(
    db: &Connection,
    period: Period,
    cluster: &ClusterTotals,
    by: Dimension,
    mut visit: impl FnMut(&str, Resources),
) -> Result<()> {
    let mut groups = BoundedGroups::<rollup::BuildUsage>::default();
    builds::scan(db, period.range(), ScanPurpose::Cost, |build| {
        groups.update(build.get(by), |group| group.merge(build.cluster));
    })?;
    let mut named = rollup::BuildUsage::default();
    let resources = |group: &rollup::BuildUsage| Resources {
        downloaded_bytes: group.downloaded_bytes,
        ..cluster.share_of(&group.usage)
    };
    for (name, group) in groups.iter().filter(|(name, _)| !name.is_empty()) {
        named.merge(group);
        visit(name, resources(group));
    }
    let rest = |of: fn(Resources) -> u64| of(cluster.used).saturating_sub(of(resources(&named)));
    let unnamed = Resources {
        slot_us: rest(|it| it.slot_us),
        call_us: rest(|it| it.call_us),
        downloaded_bytes: rest(|it| it.downloaded_bytes),
        written_bytes: rest(|it| it.written_bytes),
        bucket_reads: rest(|it| it.bucket_reads),
        bucket_writes: rest(|it| it.bucket_writes),
    };
    visit("", unnamed);
    Ok(())
}

/// The slot time of the default pool, which has the empty name and to which every worker belongs.
fn supply_us(db: &Connection, period: Period) -> Result<u64> {
    let of_day = |day| -> Result<u64> {
        let pool = rollup::POOLS.get(db, day..day + 1, "")?;
        Ok(pool.hours.values().map(|hour| hour.supply_us).sum())
    };
    period.range().map(of_day).sum()
}

/// The days from the first one with actions or calls to the end of `period`.
pub(crate) fn recorded_days(db: &Connection, period: Period) -> Result<u64> {
    for day in period.range() {
        let usage = rollup::MNEMONICS.total(db, day..day + 1)?;
        if usage.actions() > 0 || usage.call_us > 0 {
            return Ok(period.range().end.abs_diff(day));
        }
    }
    Ok(period.days.into())
}
