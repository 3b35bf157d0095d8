//! The descent of a runner's inherited files, which decides whether they may be saved or passed on.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use bbb_platform::run::CallOptions;
use bbb_sync::{unix_ms, wall_clock};

use crate::{call::Call, saves::Save};

/// What a runner's inherited files descend from.
#[derive(Default)]
pub(crate) struct Lineage {
    /// When its first ancestor started from nothing, in Unix milliseconds. That also names it.
    pub(crate) begun_ms: u64,
    /// Whether a save has had this lineage.
    pub(crate) is_stored: Arc<AtomicBool>,
    /// Set while the runner is a spare.
    pub(crate) spare_of: Option<Save>,
    /// The [`Call::tools_epoch`] in which that spare was prepared.
    pub(crate) spare_epoch: Option<u64>,
    /// What the calls of its job have named with `--keep`.
    pub(crate) kept_paths: Vec<String>,
    /// Whether a call has asked to save it.
    pub(crate) is_for_saving: bool,
    pub(crate) has_failed_call: bool,
    pub(crate) has_failed_call_of_other_job: bool,
}

impl Lineage {
    pub(crate) fn of_cold_start() -> Self {
        Self { begun_ms: unix_ms(wall_clock()), ..Self::default() }
    }

    pub(crate) fn of_save(save: &Save) -> Self {
        let is_stored = Arc::new(true.into());
        Self { begun_ms: save.description.begun_ms, is_stored, ..Self::default() }
    }

    pub(crate) fn note_call(&mut self, options: &CallOptions, has_passed: bool) {
        self.kept_paths.extend(options.kept_paths.iter().cloned());
        self.kept_paths.sort();
        self.kept_paths.dedup();
        self.is_for_saving |= options.saves;
        self.has_failed_call |= !has_passed;
    }

    pub(crate) fn pass_to_next_job(&mut self) {
        self.spare_of = None;
        self.kept_paths.clear();
        self.has_failed_call_of_other_job = self.has_failed_call;
    }
}

impl Call {
    /// Whether a save has had this lineage, and none has it now. Without an answer, it is not.
    pub(crate) async fn is_withdrawn(&self, lineage: &Lineage) -> bool {
        let is_other = |save: &Save| save.description.begun_ms != lineage.begun_ms;
        lineage.is_stored.load(Ordering::Relaxed)
            && self.readable_saves().await.is_ok_and(|saves| saves.iter().all(is_other))
    }
}
