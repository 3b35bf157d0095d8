//! Parses the node's timeouts and other duration flags, and holds their defaults.

use std::time::Duration;

use crate::{
    error::FlagError,
    raw::Flags,
    values::{Zero, parse_timeout},
};

/// The default of `--insight_keep`.
pub const DEFAULT_INSIGHT_KEEP: Duration = Duration::from_hours(400 * 24);
const SLOT_WAIT: Duration = Duration::from_secs(30);
const HOUR: Duration = Duration::from_secs(3_600);

/// Without `--max_action_timeout`, the maximum is an explicit `--action_timeout`, or else a day.
pub(super) fn max_action_timeout(flags: &Flags) -> Result<Duration, FlagError> {
    let explicit = flags.action_timeout.as_ref().map(|_| action_timeout(flags)).transpose()?;
    let default = explicit.unwrap_or(24 * HOUR);
    let max = parse_timeout(
        "max_action_timeout",
        flags.max_action_timeout.as_deref(),
        default,
        Zero::Refused,
    )?;
    if explicit.is_some_and(|timeout| timeout > max) {
        let what = "--action_timeout is longer than --max_action_timeout: change one of them";
        return Err(FlagError::Contradiction(what.to_owned()));
    }
    Ok(max)
}

pub(super) fn action_timeout(flags: &Flags) -> Result<Duration, FlagError> {
    parse_timeout("action_timeout", flags.action_timeout.as_deref(), HOUR, Zero::Refused)
}

pub(super) fn worker_wait(flags: &Flags) -> Result<Duration, FlagError> {
    parse_timeout("worker_wait", flags.worker_wait.as_deref(), Duration::ZERO, Zero::Allowed)
}

pub(super) fn insight_keep(flags: &Flags) -> Result<Duration, FlagError> {
    parse_timeout(
        "insight_keep",
        flags.insight_keep.as_deref(),
        DEFAULT_INSIGHT_KEEP,
        Zero::Allowed,
    )
}

pub(crate) fn drain_timeout(flags: &Flags) -> Result<Duration, FlagError> {
    parse_timeout(
        "drain_timeout",
        flags.drain_timeout.as_deref(),
        Duration::from_secs(25),
        Zero::Allowed,
    )
}

pub(super) fn slot_wait(flags: &Flags) -> Result<Duration, FlagError> {
    parse_timeout("slot_wait", flags.slot_wait.as_deref(), SLOT_WAIT, Zero::Refused)
}
