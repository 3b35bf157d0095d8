//! `--zone`, `--preemptible` and `--pool`: where the machine is, whether it lasts, and whom it serves.

use bbb_platform::parse_pool;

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
    /// The only pools whose actions its worker takes; empty for no restriction.
    pub pools: Vec<String>,
}

impl PlacementFlags {
    pub(super) fn parse(flags: &Flags) -> Result<Self, Refusal> {
        let zone = flags.zone.as_deref().map(|zone| parse_name("zone", zone.trim())).transpose()?;
        let pool =
            |text: &String| parse_pool(text).map_err(|advice| Refusal::value("pool", text, advice));
        Ok(Self {
            pools: flags.pool.iter().map(pool).collect::<Result<_, _>>()?,
            zone: zone.unwrap_or_default().to_ascii_lowercase(),
            is_preemptible: parse_boolean("preemptible", flags.preemptible.as_deref(), false)?,
        })
    }
}
