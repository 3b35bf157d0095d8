//! The lines of the startup summary about actions: sandbox and user, limits, staging method,
//! folders and images.
//!
//! Every fallback is shown with its reason.

use std::path::PathBuf;

use bbb_flags::Settings;
use bbb_sandbox::{Enforced, Enforcement, Mode, SandboxFeatures, StartError};
use bbb_worker::{KeepExecRoots, StagingChoice};

use crate::sandbox::namespaces::NamespaceRefusal;

/// The remedy where `memory.oom.group` is set.
pub(crate) const OOM_GROUP_REMEDY: &str = "Set singleProcessOOMKill: true in the kubelet's configuration \
    (Kubernetes 1.32), or OOMPolicy=continue in the systemd unit. Until then, give large actions the property memory.";

/// The remedy where the FUSE layer does not work.
pub(crate) const FUSE_REMEDY: &str = "Load the module (modprobe fuse), and let the node's user open /dev/fuse. \
    docs/how-to/reuse.md has the settings for systemd, Docker and Kubernetes.";

/// The flag to name, and the remedy, for a sandbox that does not start.
pub(crate) fn sandbox_remedy(error: &StartError, settings: &Settings) -> (&'static str, String) {
    match error {
        // `Show` means that actions cannot access a configured device or host folder.
        StartError::Show { what, .. } if what.contains(": /dev/") => (
            "--sandbox_device",
            "Let a group other than root read and write the device, and add the node's user to that group unless it is root.".into(),
        ),
        StartError::Show { .. } => (
            if settings.folders.in_images.is_empty() { "--sandbox_folder" } else { "--sandbox_folder or --image_folder" },
            "Name a folder outside the node's own that every user may reach and read; a node that is root runs \
             actions as another user.".into(),
        ),
        StartError::Folder(_) => (
            "--cache_dir",
            "Use a folder on a local file system that has free space and is not mounted with noexec.".into(),
        ),
        StartError::Hide { .. } => (
            "--sandbox",
            "Move that path out of the folders that actions see, or into a folder of its own.".into(),
        ),
        _ if settings.forbids_network() => {
            ("--platform=network=off needs namespaces", NamespaceRefusal::diagnose(error).remedy)
        }
        _ if !settings.folders.caches.is_empty() => {
            ("--sandbox_cache needs namespaces", NamespaceRefusal::diagnose(error).remedy)
        }
        _ if settings.sandbox == Mode::None => ("--sandbox", NamespaceRefusal::diagnose(error).remedy),
        _ => {
            let remedy = NamespaceRefusal::diagnose(error).remedy;
            let risk = "With --sandbox=none, actions run anyway, and can read and change all that the node can";
            ("--sandbox", format!("{risk}. To get a sandbox instead: {remedy}"))
        }
    }
}

/// The machine's capabilities for running actions, probed at startup.
#[derive(Clone, Debug)]
pub(crate) struct WorkerCapabilities {
    /// The sandbox's capabilities.
    pub(crate) sandbox_features: SandboxFeatures,
    /// Why actions have no sandbox, unless `--sandbox=none` has asked for that.
    pub(crate) namespace_refusal: Option<NamespaceRefusal>,
    /// The outcome of the sandbox's latest test of a bridge network, which gives an action ports of
    /// its own. `None` before the first test.
    pub(crate) bridge_trials: tokio::sync::watch::Receiver<Option<Result<(), String>>>,
    /// How inputs are staged.
    pub(crate) staging_choice: StagingChoice,
    /// Why the FUSE layer does not work, if a flag needs it.
    pub(crate) layer_refused: Option<String>,
    /// Where actions' folders are.
    pub(crate) folder: PathBuf,
}

impl WorkerCapabilities {
    pub(super) fn lines(&self, settings: &Settings) -> Vec<String> {
        let mut lines =
            vec![self.sandbox(), self.limits(settings), self.staging_choice.to_string()];
        lines.extend(self.layer(settings));
        lines.extend([self.folders(settings), self.images(settings)]);
        if settings.actions.containers {
            lines.push("an action with init-dockerd=true gets a Docker daemon of its own".into());
        }
        lines
    }

    fn layer(&self, settings: &Settings) -> Option<String> {
        let flags =
            settings.actions.fuse_layer_flags().filter(|_| settings.folders.caches.is_empty())?;
        Some(match &self.layer_refused {
            Some(why) => format!("actions run without the FUSE layer of {flags}: {why}"),
            None if settings.actions.reuse.is_none() && settings.bucket.is_none() => {
                "--lazy_inputs has no effect, because all inputs are on this machine".to_owned()
            }
            None => format!("a FUSE layer records which inputs actions read, for {flags}"),
        })
    }

    fn sandbox(&self) -> String {
        let SandboxFeatures { mode, action_user: user, notes, .. } = &self.sandbox_features;
        let notes = notes.join("; ");
        match (mode, &self.namespace_refusal) {
            (Mode::None, None) => format!(
                "actions run without a sandbox (--sandbox=none), as {user}, with the same \
                 access as the node"
            ),
            (Mode::None, Some(NamespaceRefusal { cause, remedy })) => format!(
                "actions run without a sandbox, as {user}, with the same access as the node; \
                 namespaces do not work here: {cause}. {remedy}"
            ),
            _ => {
                let separator = if notes.is_empty() { "" } else { "; " };
                format!(
                    "actions run in namespaces with a system call filter, as {user}{separator}{notes}"
                )
            }
        }
    }

    fn limits(&self, settings: &Settings) -> String {
        let Enforcement { memory, processes, cpu } = self.sandbox_features.limits;
        let all = [("memory", memory), ("processes", processes), ("processors", cpu)];
        // A limit that works only per process is shown as none. The worker never uses such limits,
        // because they would hit programs that reserve more memory than they use.
        let phrases = [(true, "per action"), (false, "not at all")];
        let phrases = phrases.into_iter().filter_map(|(is_limited, how)| {
            let names = all
                .iter()
                .filter(|(_, each)| (*each == Enforced::Action) == is_limited)
                .map(|(name, _)| *name);
            let names: Vec<_> = names.collect();
            (!names.is_empty()).then(|| format!("{} {how}", join_names(&names)))
        });
        let phrases = phrases.collect::<Vec<_>>().join(", ");
        let cgroups = match self.sandbox_features.cgroup_version {
            Some(version) => format!("cgroup v{version}"),
            None => "cgroups are unavailable".to_owned(),
        };
        let network = match (self.sandbox_features.mode, settings.sandbox_network) {
            (Mode::None, _) => "all actions can use the host network",
            _ if self.sandbox_features.forbids_network => {
                "no action can use the host network (--platform=network=off)"
            }
            _ if settings.is_bridged => {
                "all actions can use the network (--sandbox_network=bridge)"
            }
            (_, true) => "all actions can use the host network (--sandbox_network)",
            (_, false) => "no network unless an action sets network=on",
        };
        format!("limits {phrases} ({cgroups}); {network}")
    }

    fn images(&self, settings: &Settings) -> String {
        match (&self.sandbox_features.overlay_refused, &settings.images.default) {
            (Some(why), _) => {
                format!("container images are unavailable, because they need overlays: {why}")
            }
            (None, Some(image)) => {
                format!("container images work; the default is {image}")
            }
            (None, None) => "container images work; the default is this machine's tools".into(),
        }
    }

    fn folders(&self, settings: &Settings) -> String {
        let folder = self.folder.display();
        let retention_note = match settings.keep_exec_root {
            KeepExecRoots::None => String::new(),
            KeepExecRoots::Failed => {
                format!("; exec roots of failed actions are kept in {folder}/kept")
            }
            KeepExecRoots::All => format!("; all exec roots are kept in {folder}/kept"),
        };
        let shown = match settings.folders.shown.as_slice() {
            [] => String::new(),
            folders => {
                let folders: Vec<_> =
                    folders.iter().map(|path| path.display().to_string()).collect();
                let folders: Vec<_> = folders.iter().map(String::as_str).collect();
                format!("; they see {} too", join_names(&folders))
            }
        };
        format!("actions work in {folder}{retention_note}{shown}")
    }
}

/// Joins names as "a, b and c".
fn join_names(names: &[&str]) -> String {
    match names {
        [] => String::new(),
        [one] => (*one).to_owned(),
        [first @ .., last] => format!("{} and {last}", first.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn joins_names_with_commas_and_a_final_and() {
        assert_eq!(join_names(&["a"]), "a");
        assert_eq!(join_names(&["a", "b"]), "a and b");
        assert_eq!(join_names(&["a", "b", "c"]), "a, b and c");
    }
}
