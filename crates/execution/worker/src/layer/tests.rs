//! Tests of `Layer` against an in-memory model of an overlay.

use std::collections::BTreeMap;

use bbb_reapi::NodeProperties;
use proptest::prelude::*;

use super::*;
use crate::test_trees::NodeSpec;

/// A node in the model of a layer or overlay.
#[derive(Clone, Debug, PartialEq, Eq)]
enum ModelNode {
    /// The flag says whether the file is executable.
    File(Digest, bool, NodeProperties),
    Symlink(String, NodeProperties),
    Directory(NodeProperties, BTreeMap<String, ModelNode>),
    Whiteout,
}

/// Builds the model of a layer and counts its entries.
fn model_of(layer: &Layer) -> (Option<ModelNode>, u64) {
    let mut entries = 0;
    let mut root: Option<ModelNode> = None;
    for (index, planned) in layer.directories.iter().enumerate() {
        let mut nodes = BTreeMap::new();
        let mut add = |name: &FileName, node: ModelNode| {
            entries += 1;
            assert!(nodes.insert(name.as_str().to_owned(), node).is_none(), "{name:?} twice");
        };
        for blob in &layer.blobs {
            for (_, position) in blob.positions.iter().filter(|position| position.0 == index) {
                let file = &planned.directory.files[*position];
                assert_eq!(file.digest, blob.digest);
                add(&file.name, ModelNode::File(file.digest, file.is_executable, file.properties));
            }
        }
        for link in planned.symlinks() {
            add(&link.name, ModelNode::Symlink(link.target.clone(), link.properties));
        }
        planned.whiteouts.iter().for_each(|name| add(name, ModelNode::Whiteout));
        let directory = ModelNode::Directory(planned.directory.properties, nodes);
        let Some(mut parent) = root.as_mut() else {
            assert_eq!(planned.path, "");
            root = Some(directory);
            continue;
        };
        entries += 1;
        let (above, name) = planned.path.rsplit_once('/').unwrap_or(("", &planned.path));
        for segment in above.split('/').filter(|segment| !segment.is_empty()) {
            let ModelNode::Directory(_, nodes) = parent else { panic!("{above} is no directory") };
            parent = nodes.get_mut(segment).unwrap();
        }
        let ModelNode::Directory(_, nodes) = parent else { panic!("{above} is no directory") };
        assert!(nodes.insert(name.to_owned(), directory).is_none());
    }
    (root, entries)
}

/// What an overlay shows of two layers.
fn overlaid(upper: ModelNode, lower: &ModelNode) -> ModelNode {
    let (ModelNode::Directory(properties, mut nodes), ModelNode::Directory(_, below)) =
        (upper.clone(), lower)
    else {
        return upper;
    };
    for (name, lower) in below {
        match nodes.remove(name) {
            None => nodes.insert(name.clone(), lower.clone()),
            Some(upper) => nodes.insert(name.clone(), overlaid(upper, lower)),
        };
    }
    ModelNode::Directory(properties, nodes)
}

/// Removes whiteouts recursively.
fn without_whiteouts(shown: ModelNode) -> ModelNode {
    match shown {
        ModelNode::Directory(properties, nodes) => {
            let nodes = nodes.into_iter().filter(|(_, node)| *node != ModelNode::Whiteout);
            let nodes = nodes.map(|(name, node)| (name, without_whiteouts(node))).collect();
            ModelNode::Directory(properties, nodes)
        }
        other => other,
    }
}

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().build().unwrap()
}

fn spec() -> impl Strategy<Value = NodeSpec> {
    let file = ("[xyz]", any::<bool>(), 0..3_u64).prop_map(|(content, is_executable, time)| {
        let file = NodeSpec::file(&content);
        let NodeSpec::File { content, properties, .. } =
            (if time > 0 { file.changed_at(time) } else { file })
        else {
            unreachable!()
        };
        NodeSpec::File { content, is_executable, properties }
    });
    let link = "[xyz]".prop_map(|target| NodeSpec::symlink(&target));
    let leaf = prop_oneof![4 => file, 1 => link];
    leaf.prop_recursive(4, 40, 6, |node| {
        (prop::collection::btree_map("[a-f]", node, 0..6), 0..2_u64).prop_map(|(nodes, time)| {
            let properties = NodeProperties::default();
            let directory = NodeSpec::Directory { nodes, properties };
            if time > 0 { directory.changed_at(time) } else { directory }
        })
    })
}

fn root() -> impl Strategy<Value = NodeSpec> {
    prop::collection::btree_map("[a-f]", spec(), 0..6)
        .prop_map(|nodes| NodeSpec::Directory { nodes, properties: NodeProperties::default() })
}

/// A tree and one that differs from it in a node somewhere.
fn pair() -> impl Strategy<Value = (NodeSpec, NodeSpec)> {
    let changed = |(spec, path, node): (NodeSpec, Vec<prop::sample::Index>, Option<NodeSpec>)| {
        let mut other = spec.clone();
        change(&mut other, &path, node);
        (spec, other)
    };
    let path = prop::collection::vec(any::<prop::sample::Index>(), 1..4);
    let similar = (root(), path, prop::option::of(spec())).prop_map(changed);
    prop_oneof![(root(), root()), similar]
}

/// Replaces or removes the node that `path` selects.
fn change(at: &mut NodeSpec, path: &[prop::sample::Index], node: Option<NodeSpec>) {
    let NodeSpec::Directory { nodes, .. } = at else { return };
    let Some((first, rest)) = path.split_first() else { return };
    if nodes.is_empty() {
        return;
    }
    let name = nodes.keys().nth(first.index(nodes.len())).unwrap().clone();
    match (rest.is_empty(), node) {
        (false, node) if matches!(nodes[&name], NodeSpec::Directory { .. }) => {
            change(nodes.get_mut(&name).unwrap(), rest, node);
        }
        (_, Some(node)) => drop(nodes.insert(name, node)),
        (_, None) => drop(nodes.remove(&name)),
    }
}

proptest! {
    #[test]
    fn a_layer_above_another_tree_shows_the_tree((base, tree) in pair()) {
        let (base, tree) = runtime().block_on(async { (base.build().await, tree.build().await) });
        let (lower, all) = model_of(&Layer::whole(&base));
        prop_assert_eq!(all, base.totals().nodes);
        prop_assert_eq!(Layer::whole(&base).entries(), all);
        let layer = Layer::above(&base, &tree, u64::MAX).unwrap();
        let (upper, entries) = model_of(&layer);
        prop_assert_eq!(layer.entries(), entries);
        let lower = lower.unwrap();
        let shown = upper.map_or(lower.clone(), |upper| overlaid(upper, &lower));
        let (wanted, _) = model_of(&Layer::whole(&tree));
        prop_assert_eq!(without_whiteouts(shown), wanted.unwrap());
        // The limit is exact.
        prop_assert!(Layer::above(&base, &tree, entries).is_some());
        if entries > 0 {
            prop_assert!(Layer::above(&base, &tree, entries - 1).is_none());
        }
        prop_assert!(entries <= base.totals().nodes + tree.totals().nodes);
    }
}

/// Directories of 100 files each. One file has the content `changed`.
fn wide(directories: usize, changed: &str) -> NodeSpec {
    let files = |directory: usize| {
        (0..100)
            .map(move |file| (format!("f{file}"), NodeSpec::file(&format!("{directory} {file}"))))
    };
    let directories = (0..directories).map(|directory| {
        let mut nodes: BTreeMap<_, _> = files(directory).collect();
        if directory == 7 {
            nodes.insert("f5".into(), NodeSpec::file(changed));
        }
        (
            format!("d{directory}"),
            NodeSpec::Directory { nodes, properties: NodeProperties::default() },
        )
    });
    NodeSpec::Directory { nodes: directories.collect(), properties: NodeProperties::default() }
}

#[tokio::test]
async fn changed_file_stages_only_itself_and_its_parents() {
    for directories in [10, 100] {
        let base = wide(directories, "old").build().await;
        let tree = wide(directories, "new");
        let layer = Layer::above(&base, &tree.build().await, 2).unwrap();
        let paths: Vec<_> = layer.directories.iter().map(|planned| &*planned.path).collect();
        assert_eq!(paths, ["", "d7"]);
        assert_eq!((layer.entries(), layer.blobs.len()), (2, 1));
    }
}

#[tokio::test]
async fn equal_trees_need_no_layer() {
    let spec = wide(10, "same");
    let layer = Layer::above(&spec.build().await, &spec.build().await, 0).unwrap();
    assert!(layer.is_empty() && layer.entries() == 0);
}

#[tokio::test]
async fn each_blob_is_laid_out_once_with_all_its_positions() {
    let below = || NodeSpec::directory([("f", NodeSpec::file("x"))]);
    let root = NodeSpec::directory([
        ("f", NodeSpec::file("x")),
        ("g", NodeSpec::file("y")),
        ("a", below()),
        ("b", below()),
    ]);
    let layer = Layer::whole(&root.build().await);
    let paths: Vec<_> = layer.directories.iter().map(|planned| &*planned.path).collect();
    assert_eq!(paths, ["", "a", "b"]);
    let positions: Vec<_> = layer.blobs.iter().map(|blob| blob.positions.clone()).collect();
    // A position is (index in `paths`, index of the file in that directory). The blob "x" comes first.
    assert_eq!(positions, [vec![(0, 0), (1, 0), (2, 0)], vec![(0, 1)]]);
}
