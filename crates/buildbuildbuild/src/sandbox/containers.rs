//! With `--sandbox_containers`, actions that need a Docker daemon run in a second, less restrictive
//! sandbox. This module starts it, for the worker and for `doctor`.

use bbb_sandbox::{Config, LinuxSandbox, Sandbox as _};
use bbb_sync::with_causes;

/// Advice for the operator if the container sandbox does not start.
pub(crate) const REMEDY: &str = "Run the worker as root on the machine itself, not in a pod, with \
    Linux 5.19 or later and --cache_dir on ext4, XFS or Btrfs. The systemd service needs the \
    drop-in containers.conf.";

/// Starts a sandbox whose commands can run containers. `strict` is the configuration of the usual
/// sandbox; its FUSE layers (`top_layers`) are turned off here. The error is a reason for the
/// operator.
pub(crate) async fn start_sandbox(strict: Config) -> Result<LinuxSandbox, String> {
    let config = Config { containers: true, top_layers: false, ..strict };
    let sandbox = bbb_sandbox::start(config).await.map_err(|error| with_causes(&error))?;
    match &sandbox.features().overlay_refused {
        Some(why) => Err(format!("containers require overlays: {why}")),
        None => Ok(sandbox),
    }
}
