//! Results whose output folders do not fit into the memory that write-back has for trees.

use prost::Message as _;

use super::*;

/// A result with a folder of so many names for `file` that write-back cannot list it.
async fn result_with_large_folder(rig: &Rig, file: Digest) -> ActionResult {
    let wire = |digest| result_of(digest, 0).output_files.remove(0).digest;
    let node = |number| reapi::FileNode {
        name: format!("{number:0126}"),
        digest: wire(file),
        ..reapi::FileNode::default()
    };
    let files = (0..20_000).map(node).collect();
    let bytes = reapi::Directory { files, ..reapi::Directory::default() }.encode_to_vec();
    let root = Digest::of(Function::Sha256, &bytes);
    rig.cas.put(root, bytes::Bytes::from(bytes).into()).await.unwrap();
    let folder = reapi::OutputDirectory {
        path: "out".to_owned(),
        root_directory_digest: wire(root),
        ..reapi::OutputDirectory::default()
    };
    ActionResult { output_directories: vec![folder], ..ActionResult::default() }
}

#[tokio::test(flavor = "multi_thread")]
async fn large_result_waits_for_earlier_blobs_but_not_for_later_ones() {
    let rig = rig().await;
    rig.remote.max_blob_bytes.store(8 << 20, Ordering::SeqCst);
    rig.remote.pause_calls();
    let file = rig.put(100).await;
    let result = result_with_large_folder(&rig, file).await;
    rig.results.put(action("early"), result.clone()).await.unwrap();
    // This blob stays pending, as some blob always does on a busy node.
    let refused = rig.put(9 << 20).await;
    rig.results.put(action("late"), result).await.unwrap();
    rig.remote.resume_calls();
    until(|| rig.remote.result(action("early")).is_some() && rig.remote.has(file)).await;
    until(|| rig.tiers.pending_counts().set_aside == 1).await;
    assert!(rig.remote.result(action("late")).is_none());
    rig.remote.max_blob_bytes.store(usize::MAX, Ordering::SeqCst);
    until_written(&rig.tiers).await;
    assert!(rig.remote.has(refused) && rig.remote.result(action("late")).is_some());
}
