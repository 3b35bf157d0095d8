//! Bounds the memory of one `Build`, the model that events are folded into, by leaving out the
//! least useful events first.

use crate::proto::{TestStatus, event::Payload};

/// The estimated memory of an event's entry in the model, beside its text.
const ENTRY_BYTES: usize = 256;
/// The same for each element of a list in the event.
const ELEMENT_BYTES: usize = 128;

// The share of the limit up to which each class of events is kept.
const ANNOUNCEMENTS_PERCENT: usize = 35;
const FILE_SETS_PERCENT: usize = 50;
const SUCCESSES_PERCENT: usize = 85;
const FAILED_TARGETS_PERCENT: usize = 92;

/// The memory that a model may still take.
pub(super) struct MemoryLimit {
    limit_bytes: usize,
    used_bytes: usize,
}

impl MemoryLimit {
    pub(super) fn new(limit_bytes: usize) -> Self {
        Self { limit_bytes, used_bytes: 0 }
    }

    pub(super) fn used_bytes(&self) -> usize {
        self.used_bytes
    }

    /// Accounts for an event, or returns `false` if it must be left out.
    pub(super) fn take(&mut self, payload: &Payload, encoded_bytes: usize) -> bool {
        let Some(percent) = admitted_until_percent(payload) else { return true };
        let used =
            self.used_bytes + ENTRY_BYTES + encoded_bytes + elements(payload) * ELEMENT_BYTES;
        let fits = used <= self.limit_bytes / 100 * percent;
        if fits {
            self.used_bytes = used;
        }
        fits
    }
}

/// How full the model may get through this event. `None` for events that do not accumulate.
fn admitted_until_percent(payload: &Payload) -> Option<usize> {
    match payload {
        Payload::Progress(_)
        | Payload::Started(_)
        | Payload::Finished(_)
        | Payload::OptionsParsed(_)
        | Payload::Metrics(_)
        | Payload::ToolLogs(_) => None,
        Payload::Action(action) if action.success => None,
        // Bazel announces all targets first. Their results need memory too.
        Payload::Configured(_) => Some(ANNOUNCEMENTS_PERCENT),
        Payload::FileSet(_) => Some(FILE_SETS_PERCENT),
        Payload::Aborted(aborted) if aborted.description.is_empty() => Some(SUCCESSES_PERCENT),
        Payload::Completed(target) if target.success => Some(SUCCESSES_PERCENT),
        Payload::TestResult(test) if test.status() == TestStatus::Passed => Some(SUCCESSES_PERCENT),
        Payload::TestSummary(test) if test.status() == TestStatus::Passed => {
            Some(SUCCESSES_PERCENT)
        }
        Payload::Aborted(_) | Payload::Completed(_) => Some(FAILED_TARGETS_PERCENT),
        _ => Some(100),
    }
}

fn elements(payload: &Payload) -> usize {
    match payload {
        Payload::FileSet(set) => set.files.len() + set.file_sets.len(),
        Payload::Configured(target) => target.tags.len(),
        Payload::Completed(target) => (target.output_groups.iter())
            .map(|group| group.file_sets.len().max(1) + group.inline_files.len())
            .sum(),
        Payload::TestResult(test) => test.files.len(),
        Payload::Action(action) => action.command.len(),
        Payload::Metadata(list) | Payload::WorkspaceStatus(list) => list.pairs.len(),
        Payload::CommandLine(line) => (line.sections.iter())
            .map(|section| {
                section.flags.as_ref().map_or(0, |list| list.flags.len())
                    + section.words.as_ref().map_or(0, |list| list.words.len())
            })
            .sum(),
        _ => 0,
    }
}
