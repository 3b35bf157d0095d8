//! The days that a report covers, in UTC. A report's series has one point for each *step*: a day,
//! or a week in a long period.

use std::fmt::{self, Display};
use std::ops::Range;
use std::str::FromStr;

use chrono::{DateTime, Datelike, NaiveDate, NaiveTime};
use serde::{Serialize, Serializer};

use crate::error::InvalidInput;

pub(crate) const DAY_US: i64 = 86_400_000_000;
/// The longest period.
const MAX_DAYS: u32 = 400;
/// Longer periods are shown by week.
const MAX_DAILY_STEPS: u32 = 92;

/// A day, counted from 1970-01-01. Its text and JSON form is `YYYY-MM-DD`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Day(pub i64);

impl Day {
    /// `Mar 7`.
    pub fn short(self) -> String {
        self.date().format("%b %-d").to_string()
    }

    /// `Sat, Mar 7`.
    pub fn with_weekday(self) -> String {
        self.date().format("%a, %b %-d").to_string()
    }

    fn date(self) -> NaiveDate {
        DateTime::from_timestamp(self.0 * 86_400, 0).unwrap_or_default().date_naive()
    }
}

impl FromStr for Day {
    type Err = InvalidInput;

    fn from_str(text: &str) -> Result<Self, InvalidInput> {
        let date =
            NaiveDate::from_str(text.trim()).ok().filter(|it| (1970..=9999).contains(&it.year()));
        let date = date.ok_or_else(|| InvalidInput("expected a date such as 2026-03-07".into()))?;
        Ok(Self(date.and_time(NaiveTime::MIN).and_utc().timestamp() / 86_400))
    }
}

impl Display for Day {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.date().fmt(out)
    }
}

impl Serialize for Day {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

/// The days that a report covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Period {
    /// The first day, which is included.
    pub from: Day,
    /// The last day, which is included.
    pub to: Day,
    /// The number of days.
    pub days: u32,
    /// The days that one point of a series stands for: 1 or 7.
    pub step_days: u32,
}

impl Period {
    /// The `days` days that end with `to`. Fails unless `days` is between 1 and 400.
    pub fn ending(to: Day, days: u32) -> Result<Self, InvalidInput> {
        if !(1..=MAX_DAYS).contains(&days) {
            return Err(InvalidInput(format!("expected 1 to {MAX_DAYS} days")));
        }
        Ok(Self::new(to, days))
    }

    /// The equally long period that ends before this one begins.
    pub fn previous(self) -> Self {
        Self::new(Day(self.from.0 - 1), self.days)
    }

    /// The end of this period, at most `days` long.
    pub fn last(self, days: u32) -> Self {
        Self::new(self.to, days.clamp(1, self.days))
    }

    /// The last day of the point of a series that begins on `day`.
    pub fn end_of_step(self, day: Day) -> Day {
        let step_days = i64::from(self.step_days);
        // Day 0 is a Thursday, so `day + 3` counts from a Monday.
        Day(day.0 + step_days - 1 - (day.0 + 3).rem_euclid(step_days)).min(self.to)
    }

    /// The days as numbers since 1970-01-01.
    pub fn range(self) -> Range<i64> {
        self.from.0..self.to.0 + 1
    }

    pub(crate) fn new(to: Day, days: u32) -> Self {
        let step_days = if days > MAX_DAILY_STEPS { 7 } else { 1 };
        Self { from: Day(to.0 + 1 - i64::from(days)), to, days, step_days }
    }

    /// The days of each point of a series. Weeks begin on Monday.
    pub(crate) fn steps(self) -> Vec<Range<i64>> {
        let mut steps: Vec<Range<i64>> = Vec::new();
        for day in self.range() {
            match steps.get_mut(self.step_of(day)) {
                Some(step) => step.end = day + 1,
                None => steps.push(day..day + 1),
            }
        }
        steps
    }

    /// The index in [`Period::steps`] of a day of this period.
    pub(crate) fn step_of(self, day: i64) -> usize {
        // Day 0 is a Thursday, so `day + 3` counts from a Monday.
        let step = |day: i64| (day + 3).div_euclid(self.step_days.into());
        (step(day) - step(self.from.0)) as usize
    }
}
