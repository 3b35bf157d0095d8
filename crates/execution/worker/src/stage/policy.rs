//! Decides, before a command starts, whether its inputs are a plain folder or an overlay, and which
//! times they have. Nothing that the worker has cached or is running plays a part.

use bbb_sandbox_api::Capabilities;
use bbb_staging::{InputTimes, Pooling, Sharing, Staging, StagingMethod};

use crate::{load::LoadedAction, settings::Settings};

/// The settings of a worker by which it stages.
pub(crate) struct StagingPolicy {
    pub(crate) settings: Settings,
    pub(crate) sandbox: Capabilities,
}

impl StagingPolicy {
    /// Whether the files of a tool can outlive an action.
    pub(crate) fn keeps_files(&self) -> bool {
        !self.settings.cache_points.is_empty() || !self.sandbox.isolates_files
    }

    /// The table in `docs/reference/inputs.md` explains the times.
    pub(crate) fn times(&self, loaded: &LoadedAction) -> InputTimes {
        let submission = &loaded.task.submission;
        let has_generated_later = submission.has_distinct_times && !loaded.compiles();
        let is_test =
            submission.has_distinct_times && loaded.is_test() && !loaded.options.uniform_times;
        let has_header = loaded.names_precompiled_header();
        if self.keeps_files() {
            // A tool's cache must see another time for each version of a file.
            if is_test || has_header || loaded.tolerates_overlay(&self.settings) {
                InputTimes::OfEntry
            } else {
                InputTimes::Uniform { action: Some(submission.key.action), has_generated_later }
            }
        } else if is_test {
            InputTimes::OfFile
        } else {
            InputTimes::Uniform { action: None, has_generated_later }
        }
    }

    pub(crate) fn sharing(&self, loaded: &LoadedAction, staging: &Staging) -> Sharing {
        let Settings { copied_files, plain_bytes, .. } = self.settings;
        let asks_for_plain = loaded.options.plain_staging;
        // Hard links are the operator's choice, but cannot have times of their own.
        let gets_links = staging.choice().best() == StagingMethod::HardLinks
            && self.times(loaded) != InputTimes::OfFile;
        // Without a sandbox, a command could reach the pool.
        if !self.sandbox.isolates_files || gets_links {
            return if asks_for_plain { Sharing::Nothing } else { Sharing::AtOnce };
        }
        if Staging::is_as_small_as(&loaded.inputs, copied_files) {
            return Sharing::Nothing;
        }
        if !asks_for_plain
            && loaded.tolerates_overlay(&self.settings)
            && staging.can_overlay(&loaded.inputs)
        {
            return Sharing::AtOnce;
        }
        // Each test has its runfiles at a path of its own, so an overlay would share nothing.
        let is_all_plain =
            asks_for_plain || loaded.is_test() || self.keeps_files() || !self.may_run_again(loaded);
        let max_bytes = if is_all_plain { u64::MAX } else { plain_bytes };
        Sharing::InTurn(Pooling { group: self.pool_group(loaded), copied_files, max_bytes })
    }

    /// Whether a run that an overlay has affected can be repeated without one. A command that
    /// reaches beyond its sandbox may have side effects, which must not happen twice.
    pub(crate) fn may_run_again(&self, loaded: &LoadedAction) -> bool {
        loaded.task.attempt == 1
            && !loaded.task.submission.runs_once
            && !loaded.gets_network(self.settings.network)
            && !loaded.options.uses_devices_or_resources()
            && !loaded.options.uses_docker
    }

    /// Through a Unix socket on the host's network or in a `--sandbox_cache`, a command can leave
    /// its open files with another process. Its files therefore go only to actions of the same
    /// scope that it could reach in that way too.
    fn pool_group(&self, loaded: &LoadedAction) -> String {
        let is_isolated = !self.keeps_files()
            && !loaded.gets_network(self.settings.network)
            && !loaded.options.uses_docker;
        if is_isolated {
            String::new()
        } else {
            format!("{:?}", loaded.task.submission.key.restrictions)
        }
    }
}

impl LoadedAction {
    /// Whether it is a compiler, or a script around one. For `#pragma once`, GCC takes a header and
    /// its copy below `bazel-out` for one file only if they have the same time.
    fn compiles(&self) -> bool {
        let command = &self.command;
        let mut extensions = command.outputs.iter().filter_map(|it| it.declared.rsplit_once('.'));
        self.is_compiler()
            || extensions.any(|(_, it)| ["o", "pch", "gch"].contains(&it))
            || command.arguments.iter().any(|text| text.contains("/_virtual_includes/"))
            || self.names_precompiled_header() && command.names_compiler()
    }

    /// Clang refuses such a file if a header has had another time in the action that compiled it.
    fn names_precompiled_header(&self) -> bool {
        let mut arguments = self.command.arguments.iter();
        arguments.any(|text| [".pch", ".pcm", ".gch"].iter().any(|suffix| text.contains(suffix)))
    }

    /// Whether the command is known neither to link its inputs nor to rename their directories.
    pub(crate) fn tolerates_overlay(&self, settings: &Settings) -> bool {
        self.is_compiler() || settings.plain_bytes == 0
    }
}
