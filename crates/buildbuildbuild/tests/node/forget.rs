//! The subcommand `forget` and its guards, on a node without a bucket.

use std::{fs, process::Command, sync::Arc};

use bbb_row_archive::{RowArchive, RowWriter, Segment, decode_rows};
use bbb_rows::{AnyRow, InvocationRow, Recorder, RowTable, Timestamp};
use object_store::local::LocalFileSystem;

use crate::rig::Node;

const KEY: &str = "--header=x-key=right";

/// Returns the standard output, or the standard error if the command fails.
fn forget(node: &Node, arguments: &[&str]) -> Result<String, String> {
    let output = Command::new(env!("CARGO_BIN_EXE_buildbuildbuild"))
        .args(["forget", &format!("--server=grpc://{}", node.address())])
        .args(arguments)
        .output()
        .unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    if output.status.success() { Ok(text(output.stdout)) } else { Err(text(output.stderr)) }
}

#[tokio::test]
async fn removes_rows_and_events_for_permitted_clients_only() {
    let node = Node::start(&["--sandbox=none", "--client_results=false"]).await;
    let root = node.actions().with_file_name("insight/v1");
    let events = |id: &str| root.join(format!("inv/{id}/alive"));
    let ts = Timestamp::now();
    let row = |(id, user): (&str, &str)| {
        AnyRow::from(InvocationRow {
            ts,
            invocation: id.into(),
            user_name: user.into(),
            ..Default::default()
        })
    };
    let builds = [("a", "ci"), ("b", "dev 1&"), ("c", "ci")];
    for (id, _) in builds {
        fs::create_dir_all(events(id).parent().unwrap()).unwrap();
        fs::write(events(id), "").unwrap();
    }
    let store = RowArchive::new(Arc::new(LocalFileSystem::new_with_prefix(&root).unwrap()));
    let row_writer = RowWriter::new(store.clone(), Recorder::off(), usize::MAX);
    row_writer.append(builds.map(row).into()).await;
    row_writer.flush().await.unwrap();
    assert!(forget(&node, &["--build=c"]).unwrap_err().contains("--client_results=false"));

    let node = node.restart(&["--sandbox=none", "--required_header=x-key=right"]).await;
    assert!(forget(&node, &["--build=c"]).unwrap_err().contains("401"));
    assert!(forget(&node, &[KEY, "--user= "]).unwrap_err().contains("user=NAME"));
    assert!(forget(&node, &[KEY, "--user=dev2"]).unwrap_err().contains("no user"));
    let from_page = [KEY, "--header=origin=null", "--build=c"];
    assert!(forget(&node, &from_page).unwrap_err().contains("browsers"));
    forget(&node, &[KEY, "--build=a"]).unwrap();
    forget(&node, &[KEY, "--user=Dev 1&"]).unwrap();

    assert!(node.log().contains("Removed recorded data on request client=127.0.0.1"));

    let mut rows = Vec::new();
    for segment in Segment::list(&store, None).await.unwrap() {
        let content = segment.fetch(&store).await.unwrap();
        rows.extend(decode_rows(&content, RowTable::Invocations, None).unwrap());
    }
    // Forgetting the build `a` removes its row. Forgetting the user of `b` only removes the name.
    // Both lose their events.
    assert_eq!(rows, [("b", "<forgotten>"), ("c", "ci")].map(row));
    assert_eq!(builds.map(|(id, _)| events(id).exists()), [false, false, true]);
}
