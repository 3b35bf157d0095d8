//! Tools keep their inodes from action to action, and are private copies nonetheless.

use std::{
    fs::{self, File, Permissions},
    os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _},
};

use bbb_disk::input_mtime;
use bbb_reapi::NodeProperties;

use super::{Fixture, NodeSpec, host_path, is_same, open};
use crate::{Staging, StagingChoice};

fn fixture_and_tree() -> (Fixture, NodeSpec) {
    let mut fixture = Fixture::new(1 << 30);
    fixture.staging = Staging::new(StagingChoice::COPIES);
    fixture
        .staging
        .link_tools(fixture.disk.scratch().join("tools"), fixture.disk.external_entries())
        .unwrap();
    let file = |start: &str| NodeSpec::File {
        content: start.repeat(50_000),
        is_executable: true,
        properties: NodeProperties::default(),
    };
    (fixture, NodeSpec::directory([("tool", file("#!")), ("data", file("ab"))]))
}

#[tokio::test]
async fn a_tool_goes_to_one_action_at_a_time_until_it_is_evicted() {
    let (fixture, tree) = fixture_and_tree();
    let tool = open(&*fixture.stage(&tree).await, "tool");
    tool.set_modified(std::time::SystemTime::now()).unwrap();
    let second = fixture.stage(&tree).await;
    assert!(is_same(&tool, &second, "tool"));
    assert_eq!(open(&second, "data").metadata().unwrap().nlink(), 1);
    // The action could still write through a descriptor.
    fs::remove_file(host_path(&second, "tool")).unwrap();
    assert!(!is_same(&tool, &*fixture.stage(&tree).await, "tool"));
    fixture.disk.external_entries().evict(1 << 30).await.unwrap();
    // A cleaner deletes the folder, which must be empty by now.
    fs::remove_dir(fixture.disk.scratch().join("tools")).unwrap();
    let tool = open(&*fixture.stage(&tree).await, "tool");
    assert!(is_same(&tool, &*fixture.stage(&tree).await, "tool"));
}

#[tokio::test]
async fn a_changed_tool_reaches_neither_the_store_nor_the_next_action() {
    let (fixture, tree) = fixture_and_tree();
    let changes: [fn(&File) -> std::io::Result<()>; 2] = [
        |file| file.write_all_at(b"x", 9).and_then(|()| file.set_modified(input_mtime())),
        |file| file.set_permissions(Permissions::from_mode(0o700)),
    ];
    for change in changes {
        let inputs = fixture.stage(&tree).await;
        let tool = File::options().write(true).open(host_path(&inputs, "tool")).unwrap();
        change(&tool).unwrap();
        drop(inputs);
        assert!(!is_same(&tool, &*fixture.stage(&tree).await, "tool"));
        assert_eq!(fixture.disk.stats().externals, 1);
    }
}
