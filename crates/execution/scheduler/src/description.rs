//! Describes an action by target, mnemonic and output, and hashes these into the keys under which
//! the scheduler keeps its estimates of time and memory. A digest cannot be that key, because it
//! changes with each edit. The coarser keys serve actions that have not run before.

use bbb_digest::InstanceName;

/// Names an action in lists. The keys of its estimates are derived from it. Unknown parts are
/// empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Description {
    /// The label of the target.
    pub target: String,
    /// Bazel's name for the type of work, such as `CppCompile`.
    pub mnemonic: String,
    /// The first output path.
    pub output: String,
    /// The worker pool that the action names in its platform properties.
    pub pool: String,
    /// The one source file that the command compiles.
    pub source: String,
    /// The verified identity that submitted it.
    pub identity: String,
}

impl Description {
    /// The length of all parts.
    pub fn text_bytes(&self) -> usize {
        let Self { target, mnemonic, output, pool, source, identity } = self;
        target.len() + mnemonic.len() + output.len() + pool.len() + source.len() + identity.len()
    }
}

/// Names the actions that do the same work in different builds. It is stored, so its derivation
/// must not change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ActionKind(pub u64);

impl ActionKind {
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

    /// FNV-1a. The separator 0xff never occurs in UTF-8.
    fn of(parts: &[&str]) -> Self {
        let bytes = parts.iter().flat_map(|part| part.bytes().chain([0xff]));
        Self(bytes.fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
            (hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3)
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kinds_never_change() {
        assert_eq!(ActionKind::of(&["main", "Javac"]), ActionKind(0xbe5d_8950_7821_b227));
    }
}
