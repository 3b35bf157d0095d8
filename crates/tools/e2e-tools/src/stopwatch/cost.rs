//! `stopwatch cost`: attributes the delays of the actions that `stopwatch load` recorded to the
//! faults that a test injected meanwhile.

use std::{fmt, str::FromStr};

use anyhow::Context as _;

use super::record::ActionRecord;

/// An injected fault, parsed from a line `MILLISECONDS WHAT`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Fault {
    /// The time, in Unix milliseconds.
    pub at: u64,
    /// The text after the time, which the report repeats.
    pub what: String,
}

impl FromStr for Fault {
    type Err = anyhow::Error;

    fn from_str(line: &str) -> anyhow::Result<Self> {
        let (at, what) = line.split_once(' ').context("a fault is MILLISECONDS WHAT")?;
        Ok(Self { at: at.parse()?, what: what.to_owned() })
    }
}

/// What one fault cost.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Cost {
    /// The fault's description.
    pub what: String,
    /// Actions in flight when the fault occurred.
    pub in_flight: usize,
    /// Those of them that started or restarted after the fault.
    pub begun_after: usize,
    /// The largest delay of any action, not counting lost work.
    pub delay_ms: u64,
}

impl fmt::Display for Cost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { what, in_flight, begun_after, delay_ms } = self;
        write!(f, "delay_ms={delay_ms} met={in_flight} begun_after={begun_after} fault={what}")
    }
}

/// Computes the cost of each fault. `faults` must be sorted by time.
///
/// Ideally an action ends `length_ms` after its submission, or after the fault that made it
/// restart. Any further time is attributed to the last fault before its end.
pub fn costs(records: &[ActionRecord], faults: &[Fault], length_ms: u64) -> Vec<Cost> {
    let mut costs: Vec<_> = faults
        .iter()
        .map(|fault| Cost { what: fault.what.clone(), in_flight: 0, begun_after: 0, delay_ms: 0 })
        .collect();
    for record in records {
        for (cost, fault) in costs.iter_mut().zip(faults) {
            if (record.submitted..record.ended).contains(&fault.at) {
                cost.in_flight += 1;
                cost.begun_after += usize::from(record.started >= fault.at);
            }
        }
        let last_fault_by = |moment: u64| faults.iter().rposition(|fault| fault.at <= moment);
        // A fault between submission and the final start is assumed to have restarted the action.
        let restarted_at = last_fault_by(record.started).map_or(0, |last| faults[last].at);
        let delay = record.ended.saturating_sub(record.submitted.max(restarted_at) + length_ms);
        if let Some(last) = last_fault_by(record.ended) {
            costs[last].delay_ms = costs[last].delay_ms.max(delay);
        }
    }
    costs
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(submitted: u64, started: u64, ended: u64) -> ActionRecord {
        ActionRecord { submitted, started, ended, ..ActionRecord::default() }
    }

    fn fault(at: u64) -> Fault {
        format!("{at} of {at}").parse().unwrap()
    }

    #[test]
    fn surviving_run_is_measured_from_submission() {
        let costs = costs(&[record(0, 100, 2300)], &[fault(1000)], 2000);
        assert_eq!(costs[0].to_string(), "delay_ms=300 met=1 begun_after=0 fault=of 1000");
    }

    #[test]
    fn restarted_run_is_measured_from_the_fault() {
        let costs = costs(&[record(0, 2500, 4600)], &[fault(1500), fault(9000)], 2000);
        assert_eq!((costs[0].in_flight, costs[0].begun_after, costs[0].delay_ms), (1, 1, 1100));
        assert_eq!((costs[1].in_flight, costs[1].delay_ms), (0, 0));
    }

    #[test]
    fn fault_can_delay_actions_submitted_later() {
        let costs = costs(&[record(1600, 6000, 8100), record(0, 50, 1000)], &[fault(1500)], 2000);
        assert_eq!((costs[0].in_flight, costs[0].delay_ms), (0, 4500));
    }

    #[test]
    fn delay_is_attributed_to_the_last_fault_before_the_end() {
        let faults = [fault(1500), fault(4000)];
        let costs = costs(&[record(1000, 1600, 3700)], &faults, 2000);
        assert_eq!((costs[0].delay_ms, costs[1].delay_ms), (200, 0));
    }

    #[test]
    fn notes_round_trip() {
        let mut record = record(1, 2, 3);
        record.worker = "one".to_owned();
        record.failure = Some("Unavailable:_gone".to_owned());
        assert_eq!(record.to_string().parse::<ActionRecord>().unwrap(), record);
    }
}
