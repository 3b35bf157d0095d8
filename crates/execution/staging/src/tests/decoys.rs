//! A clean-up job meets a folder that is being staged. `bbb-worker` tests the later moments.

use std::{
    fs, io,
    path::PathBuf,
    pin::pin,
    sync::{Arc, Barrier},
};

use bbb_reapi::OutputPath;

use super::fixture::{Fixture, until};
use crate::{
    ActionSpace, DELETED_BY_ANOTHER_PROGRAM, OverlayFolders, Sharing, StagingRequest,
    test_trees::NodeSpec,
};

/// Keeps the first poll of a staging from getting past the layout.
#[derive(Debug)]
struct HeldSpace {
    root: PathBuf,
    start: Barrier,
}

impl ActionSpace for HeldSpace {
    fn make_plain(&self) -> io::Result<PathBuf> {
        self.start.wait();
        Ok(self.root.clone())
    }

    fn make_overlay(&self) -> io::Result<OverlayFolders> {
        unreachable!()
    }

    fn downloads(&self) -> PathBuf {
        unreachable!()
    }
}

#[tokio::test]
async fn an_input_that_is_lost_beside_a_whole_decoy_fails_the_staging() {
    let (fixture, root) = (Fixture::new(1 << 30), tempfile::tempdir().unwrap());
    let space = Arc::new(HeldSpace { root: root.path().into(), start: Barrier::new(2) });
    let tree = NodeSpec::directory([("link", NodeSpec::symlink("target"))]);
    let request = StagingRequest {
        directories: vec![OutputPath::new("made_last").unwrap()],
        sharing: Sharing::Nothing,
        with_decoy: true,
        space: Arc::clone(&space) as _,
        ..fixture.request(&tree).await
    };
    let mut staging = pin!(fixture.staging.stage(request));
    assert!(futures::poll!(&mut staging).is_pending());
    space.start.wait();
    let exec_root = || {
        let folders = fs::read_dir(&root).unwrap().map(|entry| entry.unwrap().path());
        folders.filter(|folder| folder.join("made_last").exists()).nth(1)
    };
    until(|| exec_root().is_some()).await;
    fs::remove_file(exec_root().unwrap().join("link")).unwrap();
    assert_eq!(staging.await.unwrap_err().to_string(), DELETED_BY_ANOTHER_PROGRAM);
}
