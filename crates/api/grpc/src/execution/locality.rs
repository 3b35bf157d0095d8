//! Computes an action's locality hints ([`InputPart`]): its largest input subtrees, its container
//! image and its persistent worker. The scheduler prefers workers that already have them.

use std::{
    collections::{BinaryHeap, HashMap},
    sync::Arc,
};

use bbb_digest::{Digest, Function, InstanceName};
use bbb_scheduler::{InputPart, MAX_INPUT_PARTS};
use bbb_store::Subtree;

/// Smaller subtrees are too cheap to fetch to matter for placement.
const MIN_PART_BYTES: u64 = 64 << 10;

/// The largest parts of a tree.
///
/// The root digest changes with every action, but large subtrees rarely do. So the largest part is
/// repeatedly split into its subdirectories, up to `MAX_INPUT_PARTS`. The remainder of a split
/// directory is a part too. A subtree that occurs several times is counted each time.
pub(super) fn largest_parts(instance: &InstanceName, tree: &Arc<Subtree>) -> Arc<[InputPart]> {
    if tree.totals().bytes < MIN_PART_BYTES {
        return Arc::default();
    }
    let mut undivided = BinaryHeap::from_iter([(tree.totals().bytes, tree.digest())]);
    let mut subtrees = HashMap::from([(tree.digest(), tree)]);
    let mut parts = Vec::new();
    while parts.len() + undivided.len() < MAX_INPUT_PARTS
        && let Some((bytes, digest)) = undivided.pop()
    {
        let mut rest = bytes;
        for (_, below) in subtrees[&digest].children() {
            let bytes = below.totals().bytes;
            let digest = below.digest();
            // Small and repeated subtrees count towards their parent.
            if bytes >= MIN_PART_BYTES && subtrees.insert(digest, below).is_none() {
                rest = rest.saturating_sub(bytes);
                undivided.push((bytes, digest));
            }
        }
        if rest >= MIN_PART_BYTES {
            parts.push((rest, digest));
        }
    }
    parts.extend(undivided);
    parts.sort_by(|a, b| b.cmp(a));
    parts.truncate(MAX_INPUT_PARTS);
    let part = |(bytes, digest)| InputPart { key: key(instance, digest), bytes };
    parts.into_iter().map(part).collect()
}

/// Prepends a part for the image or persistent worker called `name`, if any. A full list loses its
/// smallest part.
pub(super) fn with_named_part(
    parts: Arc<[InputPart]>,
    name: Option<&str>,
    bytes: u64,
) -> Arc<[InputPart]> {
    let Some(name) = name else { return parts };
    let digest = Digest::of(Function::Sha256, name.as_bytes());
    let key = digest.hash().first_chunk().copied().map_or(0, u64::from_le_bytes);
    [InputPart { key, bytes }]
        .into_iter()
        .chain(parts.iter().copied())
        .take(MAX_INPUT_PARTS)
        .collect()
}

/// A key for a directory that is the same on every node: FNV-1a of the instance name and the hash.
fn key(instance: &InstanceName, digest: Digest) -> u64 {
    const FNV_OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
    const FNV_PRIME: u64 = 0x0000_0100_0000_01b3;
    let bytes = instance.as_str().bytes().chain(digest.hash().iter().copied());
    bytes.fold(FNV_OFFSET_BASIS, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(FNV_PRIME))
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use bbb_reapi::{ToProto as _, proto::reapi};
    use bbb_store::{Cas as _, TreeCache, Trees};
    use prost::Message as _;

    use super::{super::tests::MemoryStore, *};

    const MIB: u64 = 1 << 20;

    /// Directories by name, with their file sizes and subdirectories.
    #[derive(Default)]
    struct TreePlan(HashMap<String, (Vec<u64>, Vec<String>)>);

    impl TreePlan {
        fn add(&mut self, name: &str, files_bytes: &[u64], below: &[&str]) {
            let below = below.iter().map(|below| (*below).to_owned()).collect();
            self.0.insert(name.to_owned(), (files_bytes.to_vec(), below));
        }

        /// Stores a directory, those below it first.
        fn store_directory(
            &self,
            name: &str,
            digests: &mut HashMap<String, reapi::Digest>,
            store: &MemoryStore,
        ) {
            let (files_bytes, below) = &self.0[name];
            let mut directory = reapi::Directory::default();
            for (index, bytes) in files_bytes.iter().enumerate() {
                let hash = Digest::of(Function::Sha256, name.as_bytes());
                let digest = Digest::from_raw(Function::Sha256, hash.hash(), *bytes).unwrap();
                directory.files.push(reapi::FileNode {
                    name: format!("f{index}"),
                    digest: Some(digest.to_proto()),
                    ..reapi::FileNode::default()
                });
            }
            for (index, below) in below.iter().enumerate() {
                if !digests.contains_key(below) {
                    self.store_directory(below, digests, store);
                }
                let name = format!("d{index}");
                let digest = Some(digests[below].clone());
                directory.directories.push(reapi::DirectoryNode { name, digest });
            }
            let bytes = directory.encode_to_vec();
            let digest = Digest::of(Function::Sha256, &bytes);
            futures::executor::block_on(store.put(digest, bytes.into())).unwrap();
            digests.insert(name.to_owned(), digest.to_proto());
        }

        /// Names and bytes of the parts.
        async fn parts(self, root: &str) -> Vec<(String, u64)> {
            let store = Arc::new(MemoryStore::default());
            let mut digests = HashMap::new();
            self.store_directory(root, &mut digests, &store);
            let instance = InstanceName::default();
            let digest = |wire| bbb_reapi::digest(Function::Sha256, wire).unwrap();
            let names: HashMap<u64, &str> = (digests.iter())
                .map(|(name, wire)| (key(&instance, digest(wire)), name.as_str()))
                .collect();
            let trees = Trees::new(instance.clone(), store, Arc::new(TreeCache::new(16 << 20)));
            let tree = trees.subtree(digest(&digests[root])).await.unwrap();
            let parts = largest_parts(&instance, &tree);
            parts.iter().map(|part| (names[&part.key].to_owned(), part.bytes)).collect()
        }
    }

    fn named(parts: &[(&str, u64)]) -> Vec<(String, u64)> {
        parts.iter().map(|(name, bytes)| ((*name).to_owned(), *bytes)).collect()
    }

    #[tokio::test]
    async fn small_trees_have_no_parts() {
        let mut trees = TreePlan::default();
        trees.add("root", &[1000, 2000], &["a"]);
        trees.add("a", &[3000], &[]);
        assert_eq!(trees.parts("root").await, []);
    }

    #[tokio::test]
    async fn large_directories_are_separate_parts() {
        let mut trees = TreePlan::default();
        trees.add("root", &[10], &["toolchain", "src", "tiny"]);
        trees.add("toolchain", &[MIB], &["bin", "lib"]);
        trees.add("bin", &[2 * MIB, MIB], &[]);
        trees.add("lib", &[5 * MIB], &[]);
        trees.add("src", &[MIB / 2], &[]);
        trees.add("tiny", &[1], &[]);
        let expected = [("lib", 5 * MIB), ("bin", 3 * MIB), ("toolchain", MIB), ("src", MIB / 2)];
        assert_eq!(trees.parts("root").await, named(&expected));
    }

    #[tokio::test]
    async fn parts_are_bounded_and_unique() {
        let mut trees = TreePlan::default();
        let names: Vec<_> = (0..20).map(|n| format!("d{n:02}")).collect();
        let mut below: Vec<_> = names.iter().map(String::as_str).collect();
        below.extend(["twice", "d00"]);
        trees.add("root", &[MIB], &below);
        for (n, name) in names.iter().enumerate() {
            trees.add(name, &[MIB * (n as u64 + 1)], &["shared"]);
        }
        trees.add("twice", &[], &["shared"]);
        trees.add("shared", &[MIB], &[]);
        let parts = trees.parts("root").await;
        assert_eq!(parts.len(), MAX_INPUT_PARTS);
        assert!(parts.is_sorted_by(|a, b| a.1 >= b.1), "{parts:?}");
        assert_eq!(parts.iter().map(|(name, _)| name).collect::<HashSet<_>>().len(), parts.len());
    }

    #[tokio::test]
    async fn handles_exponentially_large_trees() {
        let mut trees = TreePlan::default();
        trees.add("n0", &[1 << 40], &[]);
        for n in 1..500 {
            let below = format!("n{}", n - 1);
            trees.add(&format!("n{n}"), &[], &[&below, &below]);
        }
        assert!(!trees.parts("n499").await.is_empty());
    }
}
