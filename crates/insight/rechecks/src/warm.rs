//! Samples the results of persistent workers for rechecks: many while a tool is new, then few.
//!
//! A *tool* is the program that a persistent worker runs, such as a compiler, and its results are
//! called *warm*.

use bbb_scheduler::Submission;
use bbb_store::ActionResult;
use quick_cache::unsync::Cache;

/// How many counts of results are remembered. A forgotten tool is new again.
const MAX_COUNTS: usize = 4096;

/// A result that a persistent worker of this node has produced.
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

/// Tools go wrong in different ways in each of these, so each is counted by itself. Otherwise a
/// first build would use up the early checks before the first edit.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Situation {
    NewProcess,
    ReusedProcess,
    AfterEdit,
    Failure,
}

/// How many warm results each tool has given, by scope and situation.
pub(crate) struct PersistentResultCounts(Cache<CountKey, usize>);

#[derive(PartialEq, Eq, Hash)]
struct CountKey {
    tool: String,
    scope: String,
    situation: Situation,
}

impl PersistentResultCounts {
    pub(crate) fn new() -> Self {
        Self(Cache::new(MAX_COUNTS))
    }

    /// Counts `warm`, and returns whether to recheck it: the 1st, 2nd, 4th, 8th result and so on,
    /// and from `every` on one in `every`.
    pub(crate) fn count(&mut self, warm: WarmResult<'_>, every: usize) -> bool {
        let key = CountKey {
            tool: warm.tool.to_owned(),
            scope: warm.scope().to_owned(),
            situation: warm.situation(),
        };
        let count = self.0.get(&key).map_or(1, |count| count + 1);
        self.0.insert(key, count);
        count.is_multiple_of(every) || (count < every && count.is_power_of_two())
    }
}

impl WarmResult<'_> {
    pub(crate) fn scope(&self) -> &str {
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
