//! Derives the [`ExecutionFacts`] of a finished command, such as whether it is cacheable and
//! hermetic. The coordinator uses them to decide whether, and in which scope, to cache the result.

use bbb_reapi::{proto::rpc, status::Code};
use bbb_sandbox_api::Capabilities;

use crate::{coordinator::ExecutionFacts, run::FinishedCommand, settings::Settings};

impl FinishedCommand {
    /// The facts of this execution, whose response has `status`.
    pub(crate) fn facts(
        &self,
        status: &rpc::Status,
        settings: &Settings,
        sandbox: Capabilities,
    ) -> ExecutionFacts {
        let loaded = &self.prepared.loaded;
        let options = &loaded.options;
        let has_succeeded = status.code == Code::Ok as i32 && self.exit.status.code() == 0;
        let had_network = !sandbox.isolates_network || loaded.gets_network(settings.network);
        // An image tag can move, so it does not identify the image.
        let has_tag = options.image.as_ref().is_some_and(|image| !image.contains("@sha256:"));
        ExecutionFacts {
            // A script can ignore that its memory limit killed a child, and another execution may
            // not lose that child.
            is_cacheable: has_succeeded
                && !self.exit.out_of_memory
                && !self.lacked_dependency
                && !loaded.action.do_not_cache,
            had_network,
            was_denied_network: settings.network && !had_network && options.network.is_none(),
            // Each of these could influence the result without being in the action's digest.
            // `cache` is a `--sandbox_cache` folder, and `warm` a persistent worker.
            is_hermetic: sandbox.isolates_files
                && !had_network
                && !has_tag
                && !options.uses_devices_or_resources()
                && !options.uses_docker_or_secrets()
                && self.prepared.cache.is_none()
                && self.warm.is_none(),
            warm: self.warm.clone(),
            recording: self.recording.clone(),
            made_with: self.made_with.clone(),
        }
    }
}
