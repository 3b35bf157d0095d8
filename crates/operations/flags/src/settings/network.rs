//! Validates `--platform=network=off`, with which a worker denies all actions the host's network,
//! against the sandbox flags. Also decides from a node's addresses whether it needs a sandbox.

use bbb_sandbox::Mode;

use super::Settings;
use crate::error::FlagError;

impl Settings {
    /// `--sandbox`, in which `auto` requires namespaces if other machines can reach the node.
    pub(super) fn sandbox_mode(&self) -> Mode {
        let gossip = self.cluster.as_ref().map(|cluster| cluster.bind);
        let mut addresses = [Some(self.listen), self.web_ui.listen, gossip].into_iter().flatten();
        let is_reachable = addresses.any(|address| !address.ip().to_canonical().is_loopback());
        if self.sandbox == Mode::Auto && is_reachable { Mode::Namespaces } else { self.sandbox }
    }

    /// Whether `--platform` forbids the host's network.
    pub fn forbids_network(&self) -> bool {
        let forbids = |(name, value): &(String, String)| bbb_platform::forbids_network(name, value);
        self.platform.iter().any(|property| forbids(property) == Ok(true))
    }
}

/// Refuses network properties that are not understood, or that could not hold.
pub(super) fn check(settings: &Settings) -> Result<(), FlagError> {
    for (name, value) in &settings.platform {
        let property = format!("{name}={value}");
        let forbids = bbb_platform::forbids_network(name, value)
            .map_err(|valid| FlagError::value("platform", &property, format!("use {valid}")))?;
        let other = match settings.sandbox {
            Mode::None => Some("--sandbox=none"),
            _ => settings.sandbox_network.then_some("--sandbox_network"),
        };
        if let Some(other) = other.filter(|_| forbids) {
            return Err(FlagError::Contradiction(format!(
                "--platform={property} forbids the network, and {other} gives it to actions: leave one out"
            )));
        }
    }
    Ok(())
}
