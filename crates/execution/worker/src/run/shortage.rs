//! Decides whose fault it is when a command has met a shortage of memory or disk space, and what
//! becomes of its result. [`judge`] is the whole rule.

use bbb_platform::decimal::format_bytes;
use bbb_sandbox_api::Exit;
use bbb_scheduler::Taken;

use crate::{
    error::Error,
    folder::scratch::DiskExcess,
    note::Note,
    run::{FinishedCommand, killed},
    settings::Settings,
};

/// What shows that the action itself has caused a shortage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Evidence {
    /// It has passed a limit of its own, and would do so again.
    OwnLimit,
    /// It has taken over half of what the worker offers. It may fit alone, or on a larger worker.
    MostOfWorker,
    None,
}

/// What speaks against another attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rerun {
    Harmless,
    /// The command had the network without asking for it, so it may have side effects.
    Unwanted,
    /// The command has asked for the network or a device, so it is taken to have side effects.
    Harmful,
    /// This is the last attempt.
    Impossible,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    /// The action ends as a failed command, whatever its own exit code.
    Fails,
    /// The exit code of 0 stands, and the result is not cached.
    Stands,
    /// The action runs again, and the worker is not at fault.
    Repeats,
    /// The action runs again as if its worker had died, and the worker is at fault.
    Lost,
}

fn judge(evidence: Evidence, has_passed: bool, rerun: Rerun) -> Verdict {
    match (evidence, rerun) {
        (Evidence::OwnLimit, _) | (Evidence::MostOfWorker, Rerun::Impossible) => Verdict::Fails,
        // It has had its side effects, and has probably ignored the loss of a process or a write.
        (Evidence::MostOfWorker, Rerun::Harmful) if has_passed => Verdict::Fails,
        (Evidence::MostOfWorker, _) => Verdict::Repeats,
        (Evidence::None, _) if !has_passed => Verdict::Lost,
        // Any script may ignore such a loss, so a clean run is worth more.
        (Evidence::None, Rerun::Harmless) => Verdict::Repeats,
        (Evidence::None, _) => Verdict::Stands,
    }
}

/// Whether `part` is over half of `all`.
pub(crate) const fn is_most(part: u64, all: u64) -> bool {
    part > all / 2
}

/// A lack of memory or disk space that a command has met.
pub(crate) enum Shortage {
    /// The kernel has killed a process, as this text describes.
    Memory(String),
    Disk(DiskExcess),
}

impl FinishedCommand {
    /// Applies the verdict on a shortage.
    ///
    /// # Errors
    /// If the action is to run again.
    pub(crate) fn after(mut self, shortage: Shortage, settings: &Settings) -> Result<Self, Error> {
        let (cause, taken, evidence) = match &shortage {
            Shortage::Memory(cause) => {
                let bytes = taken_memory_bytes(&self.exit);
                let is_own = is_most(bytes, settings.memory_bytes);
                let evidence = if is_own { Evidence::MostOfWorker } else { Evidence::None };
                (cause.clone(), Taken::Memory { bytes }, evidence)
            }
            Shortage::Disk(excess) => (excess.to_string(), excess.taken(), excess.evidence()),
        };
        self.met_full_disk = matches!(shortage, Shortage::Disk(excess) if excess.is_disk_full());
        let rerun = self.rerun(settings);
        match judge(evidence, self.exit.has_passed(), rerun) {
            Verdict::Fails => self.fail(&shortage),
            Verdict::Stands => {
                self.lacked_dependency = true;
                self.add_notes([Note::Circumstance(format!("not cached, because {cause}"))]);
            }
            verdict @ (Verdict::Repeats | Verdict::Lost) => {
                // Any other command counts as interrupted, so that it runs again even if it had the
                // network.
                if self.exit.has_passed() && rerun == Rerun::Harmless {
                    self.prepared.folder.report_command_ended();
                }
                let is_lost = verdict == Verdict::Lost;
                return Err(Error::Shortage { cause, taken, is_lost, is_full: self.met_full_disk });
            }
        }
        Ok(self)
    }

    /// Makes the command fail for a shortage that it has caused, also if it has ignored that.
    pub(crate) fn fail(&mut self, shortage: &Shortage) {
        if self.exit.status.code() == 0 {
            self.exit.status = killed(self.exit.started).status;
        }
        let cause = match shortage {
            Shortage::Memory(cause) => format!(
                "{cause}; the action had reached {}. If it needs that much, state its need in the \
                 platform property memory, and add a worker that offers it",
                format_bytes(taken_memory_bytes(&self.exit))
            ),
            Shortage::Disk(excess) => {
                self.wrote_too_much = true;
                format!("killed for writing too much: {excess}; {}", excess.remedy())
            }
        };
        self.add_notes([Note::Cause(cause)]);
    }

    fn rerun(&self, settings: &Settings) -> Rerun {
        let loaded = &self.prepared.loaded;
        if loaded.is_last_attempt() {
            Rerun::Impossible
        } else if loaded.task.submission.runs_once {
            Rerun::Harmful
        } else if loaded.gets_network(settings.network) {
            Rerun::Unwanted
        } else {
            Rerun::Harmless
        }
    }
}

/// The most memory that a command is known to have taken. The peak of a cgroup also counts the
/// cached pages of files, which the kernel could have dropped.
fn taken_memory_bytes(Exit { usage, .. }: &Exit) -> u64 {
    let cached_bytes = usage.read_bytes.saturating_add(usage.written_bytes);
    let of_all = usage.peak_memory_bytes.unwrap_or(0).saturating_sub(cached_bytes);
    usage.max_rss_bytes.max(of_all)
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use bbb_sandbox_api::Usage;

    use super::{
        Evidence::{MostOfWorker, OwnLimit},
        Verdict::{Fails, Lost, Repeats, Stands},
        *,
    };

    #[test]
    fn the_action_is_at_fault_only_on_evidence() {
        let reruns = [Rerun::Harmless, Rerun::Unwanted, Rerun::Harmful, Rerun::Impossible];
        for (evidence, has_passed, verdicts) in [
            (OwnLimit, true, [Fails, Fails, Fails, Fails]),
            (OwnLimit, false, [Fails, Fails, Fails, Fails]),
            (MostOfWorker, true, [Repeats, Repeats, Fails, Fails]),
            (MostOfWorker, false, [Repeats, Repeats, Repeats, Fails]),
            (Evidence::None, true, [Repeats, Stands, Stands, Stands]),
            (Evidence::None, false, [Lost, Lost, Lost, Lost]),
        ] {
            let judged = reruns.map(|rerun| judge(evidence, has_passed, rerun));
            assert_eq!(judged, verdicts, "{evidence:?}, passed: {has_passed}");
        }
    }

    #[test]
    fn cached_files_do_not_count_as_taken_memory() {
        let taken = |peak_memory_bytes, written_bytes| {
            let usage =
                Usage { max_rss_bytes: 10, peak_memory_bytes, written_bytes, ..Usage::default() };
            taken_memory_bytes(&Exit { usage, ..killed(SystemTime::now()) })
        };
        assert_eq!([taken(None, 0), taken(Some(90), 0), taken(Some(90), 85)], [10, 90, 10]);
    }
}
