//! The layers of an image change nothing outside of their tree.

#![no_main]

use std::fs;

use bbb_images::{FlatTree, TreeLimits};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    let folder = tempfile::tempdir().unwrap();
    let parent = folder.path().join("parent");
    fs::create_dir(&parent).unwrap();
    let mut tree =
        FlatTree::create(&parent.join("tree"), TreeLimits { bytes: 1 << 20, entries: 200 }, Ok)
            .unwrap();
    // The second time, the layer meets its own links and folders.
    let _refused = tree.apply(bytes).and_then(|()| tree.apply(bytes));
    assert!([folder.path(), &parent].iter().all(|path| fs::read_dir(path).unwrap().count() == 1));
});
