//! Aggregates the rows of one invocation id into its attempts and action totals, from which the
//! build list is made. Summaries merge in any order, because rows come from many nodes and days.
//!
//! The Parquet files and the table `build_days` store them as JSON.

use std::collections::{BTreeMap, BTreeSet};

use bbb_rows::{
    ActionRow, BuildStatus, InvocationAttemptId, InvocationRow, MAX_INVOCATION_ATTEMPTS, Timestamp,
    spelling,
};
use serde::{Deserialize, Serialize};

use super::{ActionTotals, Build};

/// The most instances that are known of the actions of one invocation id.
const MAX_INSTANCES: usize = 16;
/// The most identities whose sums are known. The rows of further ones count for the owner.
const MAX_IDENTITIES: usize = 16;

/// The attempts of one invocation id. Nearly every id has only one.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct InvocationSummary {
    /// The latest attempt: the last row from its build events, or one made from its action rows.
    pub(crate) row: InvocationRow,
    /// Whether `row` is made from action rows, for lack of build events.
    synthesised: bool,
    /// The sums of the action rows of all attempts, from all identities.
    totals: ActionTotals,
    /// The parts of `totals` that verified identities have sent.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    by_identity: BTreeMap<String, ActionTotals>,
    /// The other attempts, the earliest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    earlier: Vec<InvocationRow>,
    /// The first instances of the action rows, in alphabetical order.
    #[serde(default)]
    action_instances: BTreeSet<String>,
}

impl InvocationSummary {
    pub(crate) fn of_row(row: &InvocationRow) -> Self {
        Self { row: row.clone(), ..Self::default() }
    }

    pub(crate) fn of_action(action: &ActionRow) -> Self {
        let has_passed = action.is_call() && action.exit_code == Some(0) && !action.failed();
        let row = InvocationRow {
            status: if has_passed { BuildStatus::Passed } else { BuildStatus::Unknown },
            ts: action.ts,
            started: action.started(),
            instance: action.instance.clone(),
            node: action.node.clone(),
            invocation: action.invocation.clone(),
            build_id: action.build_id.clone(),
            tool: action.tool.clone(),
            tool_version: action.tool_version.clone(),
            identity: action.identity.clone(),
            scope: action.scope.clone(),
            ..InvocationRow::default()
        };
        let mut summary = Self { row, synthesised: true, ..Self::default() };
        summary.count(action);
        summary
    }

    pub(crate) fn add_action(&mut self, action: &ActionRow) {
        if self.synthesised && self.row.tool.is_empty() && !action.tool.is_empty() {
            return self.merge(Self::of_action(action));
        }
        self.count(action);
        if self.synthesised {
            self.row.ts = self.row.ts.max(action.ts);
            self.row.started = self.row.started.min(action.started());
        }
    }

    /// Adds what other rows say about the same invocation id.
    pub(crate) fn merge(&mut self, other: Self) {
        self.totals.add(other.totals);
        other.by_identity.iter().for_each(|(identity, totals)| self.add_part(identity, *totals));
        other.action_instances.iter().for_each(|instance| self.add_instance(instance));
        match (self.synthesised, other.synthesised) {
            (true, true) => {
                let ts = self.row.ts.max(other.row.ts);
                let started = self.row.started.min(other.row.started);
                // The build tool Please sends its name only when it executes, not when it reads the
                // cache, so a row that names the tool is preferred.
                if self.row.tool.is_empty() {
                    self.row = other.row;
                }
                self.row.ts = ts;
                self.row.started = started;
            }
            (true, false) => {
                let action_instances = std::mem::take(&mut self.action_instances);
                let by_identity = std::mem::take(&mut self.by_identity);
                *self = Self { totals: self.totals, by_identity, action_instances, ..other };
            }
            (false, true) => {}
            (false, false) => {
                other.earlier.into_iter().chain([other.row]).for_each(|row| self.add_attempt(row));
            }
        }
    }

    /// The instances of all attempts and action rows, plus a `None` entry if the limit was reached
    /// and there may be more.
    pub(super) fn instances(&self) -> BTreeSet<Option<String>> {
        let of_attempts = self.earlier.iter().chain([&self.row]).map(|row| &row.instance);
        let more = (self.action_instances.len() == MAX_INSTANCES).then_some(None);
        of_attempts.chain(&self.action_instances).cloned().map(Some).chain(more).collect()
    }

    /// The identities that have sent the build events of the attempts.
    pub(super) fn owners(&self) -> impl Iterator<Item = &String> {
        self.earlier.iter().chain([&self.row]).map(|row| &row.identity)
    }

    /// The sums of the other identities, if the build events have verified owners.
    pub(super) fn non_owner_totals(&self) -> impl Iterator<Item = ActionTotals> {
        let is_owned = !self.synthesised && self.owners().all(|owner| !owner.is_empty());
        let others = (self.by_identity.iter())
            .filter(move |(identity, _)| is_owned && self.owners().all(|owner| owner != *identity));
        others.map(|(_, totals)| *totals)
    }

    /// The sums of the action rows of all attempts.
    pub(crate) fn own_totals(&self) -> ActionTotals {
        let mut totals = self.totals;
        self.non_owner_totals().for_each(|part| totals.subtract(part));
        totals
    }

    /// Whether rows of earlier days can add no attempt.
    pub(super) fn is_full(&self) -> bool {
        self.earlier.len() + 1 >= MAX_INVOCATION_ATTEMPTS
    }

    /// A build for each attempt, the earliest first, each under its [`InvocationAttemptId`].
    pub(crate) fn into_builds(self) -> Vec<Build> {
        let totals = self.own_totals();
        let Self { row, synthesised, earlier, .. } = self;
        if earlier.is_empty() {
            return vec![Build { row: normalized(row), synthesised, totals }.completed()];
        }
        let renamed = earlier.into_iter().map(|row| {
            let attempt =
                InvocationAttemptId { invocation: &row.invocation, start_ms: Some(start_ms(&row)) };
            InvocationRow { invocation: attempt.to_string(), ..row }
        });
        let build =
            |row| Build { totals: reported_totals(&row), row: normalized(row), synthesised };
        renamed.chain([row]).map(build).collect()
    }

    fn count(&mut self, action: &ActionRow) {
        let totals = ActionTotals::of(action);
        self.totals.add(totals);
        self.add_part(&action.identity, totals);
        self.add_instance(&action.instance);
    }

    fn add_part(&mut self, identity: &str, totals: ActionTotals) {
        if let Some(part) = self.by_identity.get_mut(identity) {
            part.add(totals);
        } else if !identity.is_empty() && self.by_identity.len() < MAX_IDENTITIES {
            self.by_identity.insert(identity.to_owned(), totals);
        }
    }

    fn add_instance(&mut self, instance: &str) {
        if !self.action_instances.contains(instance) {
            self.action_instances.insert(instance.to_owned());
            if self.action_instances.len() > MAX_INSTANCES {
                self.action_instances.pop_last();
            }
        }
    }

    fn add_attempt(&mut self, new: InvocationRow) {
        let mut attempts = std::mem::take(&mut self.earlier);
        attempts.push(std::mem::take(&mut self.row));
        match attempts.iter_mut().rfind(|attempt| !are_different_attempts(attempt, &new)) {
            Some(attempt) if precedence(&new) >= precedence(attempt) => *attempt = new,
            Some(_) => {}
            None => attempts.push(new),
        }
        attempts.sort_by_key(|attempt| (latest_possible_start(attempt), attempt.started));
        attempts.drain(..attempts.len().saturating_sub(MAX_INVOCATION_ATTEMPTS));
        self.row = attempts.pop().unwrap_or_default();
        self.earlier = attempts;
    }
}

/// The start of an attempt in the form of an [`InvocationAttemptId`].
pub(super) fn start_ms(row: &InvocationRow) -> u64 {
    (row.started.0 / 1000).try_into().unwrap_or(0)
}

/// The start of an attempt by the nodes' clocks, late by the time that its last event took to
/// arrive.
pub(super) fn latest_possible_start(row: &InvocationRow) -> Timestamp {
    Timestamp(row.ts.0.saturating_sub_unsigned(row.wall_us))
}

/// Whether the client reported the end of the attempt.
pub(super) fn has_ended(row: &InvocationRow) -> bool {
    !matches!(row.status, BuildStatus::Running | BuildStatus::Disconnected)
}

/// Whether both rows know their start, and the starts differ. A row that lacks the first build
/// event, or the time in that event, has only an estimate for its start.
fn are_different_attempts(one: &InvocationRow, other: &InvocationRow) -> bool {
    let knows_start = |row: &InvocationRow| !row.command.is_empty() && row.started != row.ts;
    knows_start(one) && knows_start(other) && one.started != other.started
}

/// Orders the rows of one attempt. An end that the client reported overrides any other row,
/// whatever the clocks say.
fn precedence(row: &InvocationRow) -> impl Ord + use<> {
    (has_ended(row), row.ts, row.status)
}

/// The client's own counts. The sums of rows cannot be divided among attempts without reading the
/// rows.
fn reported_totals(row: &InvocationRow) -> ActionTotals {
    ActionTotals {
        hits: row.remote_hits,
        miss_rows: row.remote_runs.saturating_add(row.local_runs),
        executed: row.remote_runs,
        ..ActionTotals::default()
    }
}

/// Normalises the columns that a stored row may have as the client sent them.
fn normalized(mut row: InvocationRow) -> InvocationRow {
    let InvocationRow { user_name, host, repo, branch, pattern, flags, .. } = &mut row;
    [user_name, host, repo, branch, pattern, flags].into_iter().for_each(spelling::repair_encoding);
    row.repo = spelling::repository(&row.repo).into_owned();
    row.branch = spelling::branch(&row.branch).to_owned();
    row
}
