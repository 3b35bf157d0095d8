//! `replay` runs an action in a local folder.

use std::fs;

use bbb_reapi::proto::reapi::{Directory, FileNode, SymlinkNode};
use prost::Message as _;

use super::client::{BuildStep, command};
use crate::rig::Node;

#[tokio::test]
async fn runs_with_the_inputs_environment_and_directory_of_the_action() {
    let node = Node::start(&[]).await;
    let mut step = BuildStep::new("out/copy");
    let tool = "#!/bin/sh\ncp b/c/d/deep.h out/copy; echo \"$1 $WORD $HOME\"; exit 7\n";
    step.files.insert("a/tool".into(), (tool.into(), true));
    step.command.arguments = vec!["./tool".into(), "an argument".into()];
    step.command.working_directory = "a".into();
    step.env("WORD", "word");
    step.upload_inputs(&node).await;
    let node = node.restart(&["--required_header=x-team=a"]).await;

    let folder = tempfile::tempdir().unwrap();
    let arguments =
        ["replay", &step.id(), "--dir", folder.path().to_str().unwrap(), "--header=x-team=a"];
    let error = |arguments| String::from_utf8(command(&node, arguments).stderr).unwrap();
    assert!(error(&arguments[..4]).contains("x-team"));
    let ran = command(&node, &arguments);
    assert_eq!(
        (ran.status.code(), &*ran.stdout),
        (Some(7), &b"an argument word \n"[..]),
        "{ran:?}"
    );
    assert_eq!(fs::read_to_string(folder.path().join("a/out/copy")).unwrap(), "one\ntwo\n");
    assert!(error(&arguments).contains("not empty"));
}

#[tokio::test]
async fn download_writes_nothing_outside_its_folder() {
    let node = Node::start(&[]).await;
    let mut step = BuildStep::new("link/made/out");
    let digest = Some(step.upload(&node, b"content".into()).await);
    let files = vec![FileNode { name: "../file".into(), digest, ..Default::default() }];
    let symlinks =
        vec![SymlinkNode { name: "link".into(), target: "..".into(), ..Default::default() }];
    for (root, is_valid) in [
        (Directory { files, ..Default::default() }, false),
        (Directory { symlinks, ..Default::default() }, true),
    ] {
        step.action.input_root_digest = Some(step.upload(&node, root.encode_to_vec()).await);
        step.upload_inputs(&node).await;
        let folder = tempfile::tempdir().unwrap();
        let dir = format!("--dir={}/inside", folder.path().display());
        let ran = command(&node, &["replay", &step.id(), &dir, "--download_only"]);
        assert_eq!(ran.status.success(), is_valid, "{ran:?}");
        assert!(
            fs::read_dir(folder.path())
                .unwrap()
                .all(|entry| entry.unwrap().file_name() == "inside")
        );
    }
}
