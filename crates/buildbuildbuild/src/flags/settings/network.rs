//! Validates `--platform=network=off`, with which a worker denies all actions the host's network,
//! against the sandbox flags.

use bbb_sandbox::Mode;

use super::Settings;
use crate::flags::error::FlagError;

impl Settings {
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
