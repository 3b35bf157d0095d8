//! The result of analysing a build: one row for each cache miss, and the misses grouped by root
//! cause, so that the web UI can say which change made how many actions run.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use bbb_rows::{Baseline, Cause, MissReason, MissRow, Timestamp};
use serde::Serialize;

/// Why the actions of one build ran.
#[derive(Debug, Default)]
pub struct Misses {
    /// Ordered by `ts`.
    rows: Vec<MissRow>,
    groups: Vec<MissGroup>,
}

/// The actions that ran for the same root causes, or without one for the same reason. An action
/// with several causes can be in several groups.
#[derive(Clone, Debug, Default, Serialize)]
pub struct MissGroup {
    /// The causes that exactly these actions have.
    pub causes: Vec<Cause>,
    /// The reason of the first action.
    pub reason: MissReason,
    /// The number of actions.
    pub actions: u64,
    /// How many of them have further causes.
    pub with_other_causes: u64,
    /// The sum of their run times, in microseconds.
    pub exec_us: u64,
    /// Whether actions whose causes are not all known may belong here too.
    pub is_lower_bound: bool,
    /// Whose builds they were compared with.
    pub baselines: BTreeSet<Baseline>,
    /// The `ts` and digest of the first action.
    #[serde(skip)]
    pub first: (Timestamp, String),
    /// Whether the actions are Buck2's, for which Bazel's flags are no advice.
    #[serde(skip)]
    pub is_buck2: bool,
}

impl Misses {
    /// Sums up `rows`. `is_partial` says whether misses were left out because the build has too
    /// many.
    pub(crate) fn new(mut rows: Vec<MissRow>, is_partial: bool) -> Self {
        rows.sort_by(|a, b| (a.ts, &a.action).cmp(&(b.ts, &b.action)));
        rows.dedup_by(|a, b| (a.ts, &a.action) == (b.ts, &b.action));
        Self { groups: groups(&rows, is_partial), rows }
    }

    /// One row for each explained miss, earliest first.
    pub fn rows(&self) -> &[MissRow] {
        &self.rows
    }

    /// The groups, the largest first.
    pub fn groups(&self) -> &[MissGroup] {
        &self.groups
    }

    /// The number of misses whose reason is not the one that the recording node gave.
    pub fn corrections(&self) -> u64 {
        self.rows.iter().filter(|row| row.reason != row.first_reason).count() as u64
    }

    /// The row of the miss that ended at `ts`, and whose digest begins with `hash`.
    pub fn get(&self, ts: Timestamp, hash: &str) -> Option<&MissRow> {
        let later = &self.rows[self.rows.partition_point(|row| row.ts < ts)..];
        later.iter().take_while(|row| row.ts == ts).find(|row| row.action.starts_with(hash))
    }
}

fn groups(rows: &[MissRow], is_partial: bool) -> Vec<MissGroup> {
    let mut by_cause = BTreeMap::<Cause, Vec<usize>>::new();
    let mut by_reason = BTreeMap::<MissReason, Vec<usize>>::new();
    for (at, row) in rows.iter().enumerate() {
        row.causes().for_each(|cause| by_cause.entry(cause).or_default().push(at));
        if row.causes.is_empty() {
            by_reason.entry(row.reason).or_default().push(at);
        }
    }
    // Causes that exactly the same rows have form one group.
    let mut by_members = BTreeMap::<Vec<usize>, Vec<Cause>>::new();
    for (cause, members) in by_cause {
        by_members.entry(members).or_default().push(cause);
    }
    let incomplete_rows = rows.iter().filter(|row| row.more_causes).count();
    let group = |(members, causes): (Vec<usize>, Vec<Cause>)| {
        let members = || members.iter().map(|&at| &rows[at]);
        let first = members().next()?;
        let has_others =
            |row: &&MissRow| row.more_causes || row.causes.lines().count() > causes.len();
        // A row outside the group, whose causes are not all listed, may have this cause too.
        let may_lack_rows = members().filter(|row| row.more_causes).count() < incomplete_rows;
        Some(MissGroup {
            reason: first.reason,
            actions: members().count() as u64,
            with_other_causes: members().filter(has_others).count() as u64,
            exec_us: members().fold(0, |sum, row| row.exec_us.saturating_add(sum)),
            is_lower_bound: is_partial || (may_lack_rows && !causes.is_empty()),
            baselines: members().map(|row| row.baseline).collect(),
            first: (first.ts, first.action.clone()),
            is_buck2: first.output.starts_with("buck-out/"),
            causes,
        })
    };
    let without_causes = by_reason.into_values().map(|members| (members, Vec::new()));
    let mut groups: Vec<_> =
        by_members.into_iter().chain(without_causes).filter_map(group).collect();
    groups.sort_by_key(|group| (Reverse((group.actions, group.exec_us)), group.first.0));
    groups
}
