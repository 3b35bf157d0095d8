//! Chooses the results of persistent workers (*warm* results) that are checked: many while a tool is new, then few.

use std::collections::VecDeque;

use bbb_scheduler::Submission;
use bbb_store::ActionResult;
use quick_cache::unsync::Cache;

use super::{Candidate, MAX_WAITING};

/// How many counts of results are remembered. A forgotten tool is new again.
const MAX_COUNTS: usize = 4096;

/// What a persistent worker of this node has given.
#[derive(Clone, Copy, Debug)]
pub struct WarmResult<'a> {
    /// The action that it ran.
    pub submission: &'a Submission,
    /// A success or a failure.
    pub result: &'a ActionResult,
    /// The id of the tool.
    pub tool: &'a str,
    /// Whether the process had answered a request before.
    pub is_reused: bool,
    /// Whether an input of that request has changed its content.
    pub follows_edit: bool,
}

/// Tools go wrong in different ways in each of these, so each is counted by itself. Otherwise a first build would use up
/// the early checks before the first edit.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Situation {
    NewProcess,
    ReusedProcess,
    AfterEdit,
    Failure,
}

/// The warm results that wait for a check, the oldest first.
pub(super) struct WarmQueue {
    pub(super) waiting: VecDeque<Candidate>,
    /// By tool and scope.
    counts: Cache<(String, String, Situation), usize>,
}

impl WarmQueue {
    pub(super) fn new() -> Self {
        Self { waiting: VecDeque::new(), counts: Cache::new(MAX_COUNTS) }
    }

    /// Queues `warm` if a check is due. A full queue counts nothing, so a due check falls on a later result.
    pub(super) fn offer(&mut self, warm: WarmResult<'_>, every: usize) {
        if self.waiting.len() >= MAX_WAITING {
            return;
        }
        let key = (warm.tool.to_owned(), warm.scope().to_owned(), warm.situation());
        let count = self.counts.get(&key).map_or(1, |count| count + 1);
        self.counts.insert(key, count);
        if count.is_multiple_of(every) || (count < every && count.is_power_of_two()) {
            self.waiting.push_back(Candidate::of_warm(warm));
        }
    }
}

impl WarmResult<'_> {
    pub(super) fn scope(&self) -> &str {
        self.submission.key.restrictions.scope.as_deref().unwrap_or_default()
    }

    fn situation(&self) -> Situation {
        if self.result.exit_code != 0 {
            Situation::Failure
        } else if self.follows_edit {
            Situation::AfterEdit
        } else if self.is_reused {
            Situation::ReusedProcess
        } else {
            Situation::NewProcess
        }
    }
}
