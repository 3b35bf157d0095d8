//! What is measured of a run, and what the scheduler expects of the next run of the same kind.

use std::time::Duration;

use bbb_digest::InstanceName;

use crate::Description;

/// Names the actions that do the same work in different builds. It is stored, so its derivation must not change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Kind(pub u64);

impl Kind {
    /// The kind of one action of one target. `None` if nothing tells the action from others.
    pub fn of_action(instance: &InstanceName, description: &Description) -> Option<Self> {
        let Description { target, mnemonic, output, .. } = description;
        let is_named = !target.is_empty() || !output.is_empty();
        is_named.then(|| Self::of(&[instance.as_str(), mnemonic, target, output]))
    }

    pub(crate) fn of_target(instance: &InstanceName, description: &Description) -> Option<Self> {
        let Description { target, mnemonic, .. } = description;
        (!target.is_empty()).then(|| Self::of(&[instance.as_str(), mnemonic, target]))
    }

    pub(crate) fn of_mnemonic(instance: &InstanceName, description: &Description) -> Self {
        Self::of(&[instance.as_str(), &description.mnemonic])
    }

    /// FNV-1a. No UTF-8 has the byte that ends each part.
    fn of(parts: &[&str]) -> Self {
        let bytes = parts.iter().flat_map(|part| part.bytes().chain([0xff]));
        Self(bytes.fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
            (hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3)
        }))
    }
}

/// What a worker has measured of one command.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Measurement {
    /// Whether it exited with 0 within its timeout.
    pub has_passed: bool,
    /// From its start to its end.
    pub run: Duration,
    /// The processor time of all its processes.
    pub cpu: Duration,
    /// The largest resident set of any one of them.
    pub memory_bytes: u64,
}

/// What earlier runs suggest about an action. It orders and places the action, and limits nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Estimate {
    /// Which runs it comes from.
    pub basis: Basis,
    /// The run time.
    pub run_ms: u32,
    /// The run time of the longest known chain of actions that begins with this one.
    pub path_ms: u32,
    /// The processors that it keeps busy, in thousandths.
    pub millicpus: u32,
    /// Its peak of memory.
    pub memory_mib: u32,
}

impl Estimate {
    /// Whether it comes from runs of the action's own target. Any other only ranks the action.
    pub(crate) fn is_of_own_target(&self) -> bool {
        self.basis != Basis::Mnemonic
    }
}

/// The runs behind an [`Estimate`], the closest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Basis {
    /// Those with the same target, mnemonic and first output.
    Action,
    /// Those with the same target and mnemonic.
    Target,
    /// Those with the same mnemonic.
    Mnemonic,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kinds_never_change() {
        assert_eq!(Kind::of(&["main", "Javac"]), Kind(0xbe5d_8950_7821_b227));
    }
}
