//! Embeds the accepting node in operation ids, so that any node can tell where to look an operation
//! up.

use bbb_digest::{Digest, Function};
use bbb_scheduler::OperationId;

/// The number of random bits in an operation id.
const RANDOM_BITS: u32 = 96;

/// A 32-bit hash of a node's name. Collisions are rare and only send a lookup to the wrong node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct NodeTag(u32);

impl NodeTag {
    pub(super) fn of_node(name: &str) -> Self {
        let digest = Digest::of(Function::Sha256, name.as_bytes());
        Self(digest.hash().iter().take(4).fold(0, |tag, byte| tag << 8 | u32::from(*byte)))
    }

    /// The tag of the node that accepted an operation.
    pub(super) const fn of_operation(id: OperationId) -> Self {
        Self((id.0 >> RANDOM_BITS) as u32)
    }

    /// Replaces the top bits of a random id with this tag.
    pub(super) const fn embed_in(self, OperationId(random): OperationId) -> OperationId {
        let random = random & ((1 << RANDOM_BITS) - 1);
        OperationId((self.0 as u128) << RANDOM_BITS | random)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operation_id_identifies_its_node() {
        let a = NodeTag::of_node("a");
        let b = NodeTag::of_node("b");
        assert_ne!(a, b);
        let id = a.embed_in(OperationId(u128::MAX - 4));
        assert_eq!(NodeTag::of_operation(id), a);
        assert_ne!(id, a.embed_in(OperationId(u128::MAX - 5)));
    }
}
