//! The peer tier's bounded cache of blob-location hints: which node has reported which blob on its
//! disk.
//!
//! Nodes are identified by name, because a restarted node keeps its disk. Hints may be stale. A
//! wrong hint costs one peer request; a correct one saves a bucket request.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex},
};

use bbb_digest::{Digest, Function, Hasher, InstanceName};
use bbb_sync::lock;
use quick_cache::sync::Cache;

/// Approximate memory per hint: key, node number and cache overhead.
const HINT_BYTES: u64 = 48;

/// Maximum number of distinct nodes. Departed members keep their numbers, so all hints are
/// cleared at the limit.
const MAX_NODE_NAMES: usize = 4096;

/// A truncated hash of instance name and digest.
type Key = [u8; 16];

/// Maps each blob to its last reported location.
pub(crate) struct LocationHints {
    locations: Cache<Key, u32>,
    node_names: Mutex<NodeNames>,
}

/// Interns node names as numbers.
#[derive(Default)]
struct NodeNames {
    by_number: Vec<Arc<str>>,
    numbers: HashMap<Arc<str>, u32>,
}

impl LocationHints {
    /// Creates an empty cache that uses up to about `limit_bytes`.
    pub(crate) fn new(limit_bytes: u64) -> Self {
        let count = usize::try_from(limit_bytes / HINT_BYTES).unwrap_or(usize::MAX);
        Self { locations: Cache::new(count.max(1)), node_names: Mutex::default() }
    }

    /// Records the location of a blob, replacing any earlier one.
    pub(crate) fn insert(&self, instance: &InstanceName, digest: Digest, node: &str) {
        let number = self.number(node);
        self.locations.insert(key(instance, digest), number);
    }

    pub(crate) fn get(&self, instance: &InstanceName, digest: Digest) -> Option<Arc<str>> {
        let number = self.locations.get(&key(instance, digest))?;
        lock(&self.node_names).by_number.get(number as usize).cloned()
    }

    /// Removes the blob's hint if it names `node`.
    pub(crate) fn remove(&self, instance: &InstanceName, digest: Digest, node: &str) {
        let number = lock(&self.node_names).numbers.get(node).copied();
        self.locations.remove_if(&key(instance, digest), |of| Some(*of) == number);
    }

    pub(crate) fn len(&self) -> usize {
        self.locations.len()
    }

    fn number(&self, node: &str) -> u32 {
        let mut node_names = lock(&self.node_names);
        if let Some(number) = node_names.numbers.get(node) {
            return *number;
        }
        if node_names.by_number.len() >= MAX_NODE_NAMES {
            *node_names = NodeNames::default();
            self.locations.clear();
        }
        // Fits, because the length is below `MAX_NODE_NAMES`.
        let number = node_names.by_number.len() as u32;
        let node: Arc<str> = node.into();
        node_names.by_number.push(Arc::clone(&node));
        node_names.numbers.insert(node, number);
        number
    }
}

fn key(instance: &InstanceName, digest: Digest) -> Key {
    let name = instance.as_str().as_bytes();
    let head = [digest.function() as u8];
    let size_bytes = digest.size_bytes().to_le_bytes();
    let parts = [&head[..], &size_bytes, digest.hash(), name];
    let mut hasher =
        Hasher::new(Function::Blake3, parts.iter().map(|part| part.len() as u64).sum());
    parts.iter().for_each(|part| hasher.update(part));
    let mut key = Key::default();
    key.copy_from_slice(&hasher.finish().hash()[..size_of::<Key>()]);
    key
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(number: u64) -> Arc<str> {
        format!("node-{number}").into()
    }

    #[test]
    fn last_holder_wins_and_instances_are_isolated() {
        let hints = LocationHints::new(1 << 20);
        let (main, other): (InstanceName, InstanceName) =
            ("main".parse().unwrap(), "".parse().unwrap());
        let digest = Digest::of(Function::Sha256, b"x");
        hints.insert(&main, digest, &node(1));
        hints.insert(&main, digest, &node(2));
        assert_eq!(hints.get(&main, digest), Some(node(2)));
        assert_eq!(hints.get(&other, digest), None);
        assert_eq!(hints.get(&main, Digest::of(Function::Blake3, b"x")), None);
        hints.remove(&main, digest, &node(1));
        assert_eq!(hints.get(&main, digest), Some(node(2)), "another holder's hint went");
        hints.remove(&main, digest, &node(2));
        assert_eq!(hints.get(&main, digest), None);
    }

    #[test]
    fn hints_and_holders_are_bounded() {
        let hints = LocationHints::new(1000 * HINT_BYTES);
        let instance = InstanceName::default();
        for number in 0..20_000_u64 {
            let digest = Digest::of(Function::Sha256, &number.to_le_bytes());
            hints.insert(&instance, digest, &node(number));
            assert!(
                hints.len() <= 1000 && lock(&hints.node_names).by_number.len() <= MAX_NODE_NAMES
            );
            if let Some(holder) = hints.get(&instance, digest) {
                assert_eq!(holder, node(number));
            }
        }
    }
}
