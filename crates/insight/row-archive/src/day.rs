//! The UTC day: the unit in which the row archive stores and expires rows, and in which the row
//! index loads them.

use std::fmt;

use bbb_rows::Timestamp;
use chrono::{DateTime, NaiveDate, NaiveTime};
use serde::{Deserialize, Serialize};

const DAY_SECONDS: i64 = 86_400;

/// 9999-12-31, the last date with a year of four digits.
const LAST_DAY: i64 = 2_932_896;

/// A UTC day, counted from 1970-01-01. It is displayed as a date.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Day(pub i64);

impl Day {
    /// The day of a time. Clients supply some times, so the result is clamped to the years 1970
    /// to 9999.
    pub fn of(time: Timestamp) -> Self {
        Self((time.0 / (DAY_SECONDS * 1_000_000)).clamp(0, LAST_DAY))
    }

    pub(crate) fn parse(date: &str) -> Option<Self> {
        let midnight = date.parse::<NaiveDate>().ok()?.and_time(NaiveTime::MIN).and_utc();
        Some(Self::of(Timestamp(midnight.timestamp_micros())))
    }
}

impl fmt::Display for Day {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let midnight = DateTime::from_timestamp(self.0.saturating_mul(DAY_SECONDS), 0);
        midnight.unwrap_or_default().date_naive().fmt(f)
    }
}
