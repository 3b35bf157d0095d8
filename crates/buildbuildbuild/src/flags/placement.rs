//! `--zone` and `--preemptible`: where the machine is, and whether it lasts.

use super::{
    raw::Flags,
    refusal::Refusal,
    values::{parse_boolean, parse_name},
};

/// What other nodes and the scheduler should know about this machine.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PlacementFlags {
    /// Empty for none.
    pub zone: String,
    /// Whether the machine may be taken away at any time.
    pub is_preemptible: bool,
}

impl PlacementFlags {
    pub(super) fn parse(flags: &Flags) -> Result<Self, Refusal> {
        let zone = flags.zone.as_deref().map(|zone| parse_name("zone", zone.trim())).transpose()?;
        Ok(Self {
            zone: zone.unwrap_or_default().to_ascii_lowercase(),
            is_preemptible: parse_boolean("preemptible", flags.preemptible.as_deref(), false)?,
        })
    }
}
