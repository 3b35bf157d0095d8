//! Tests of the builds that a node writes for calls of `run`.

use std::sync::Arc;

use bbb_digest::{Digest, Function};
use bbb_rows::{AnyRow, BuildStatus};
use object_store::memory::InMemory;

use super::rig::{HOUR, ID, Node};
use crate::{CallEnd, CallStart, RecordedCall};

fn begin(node: &Node) -> RecordedCall {
    node.ingest.record_call(CallStart {
        id: ID.into(),
        instance: "team".parse().unwrap(),
        sender: None,
        command: vec!["sh".into(), "-c".into(), "exit 8".into()],
        origin: vec![("BRANCH_NAME".into(), "fix".into()), ("OTHER".into(), "dropped".into())],
    })
}

#[tokio::test(start_paused = true)]
async fn a_call_gets_the_row_of_its_end_and_names_its_output_only_privately() {
    let output = Digest::of(Function::Sha256, b"printed");
    for (end, status, exit_code) in [
        (CallEnd::Exited(0), BuildStatus::Passed, Some(0)),
        (CallEnd::Exited(8), BuildStatus::Failed, Some(8)),
        (CallEnd::Cancelled, BuildStatus::Cancelled, Some(130)),
        (CallEnd::TimedOut { is_own: true }, BuildStatus::Failed, Some(124)),
        (CallEnd::TimedOut { is_own: false }, BuildStatus::Failed, Some(125)),
        (CallEnd::Failed, BuildStatus::Failed, Some(125)),
    ] {
        let node = Node::start(&Arc::new(InMemory::new()), None);
        begin(&node).end(end, String::new(), &[("stdout", output)]);
        tokio::time::sleep(HOUR).await;
        let build = node.build().await.unwrap();
        assert_eq!(build.call_output[0].blob(), Some(("team".parse().unwrap(), output)));
        assert_eq!((build.all_files().count(), build.metadata.len()), (0, 1));
        let rows = node.host.rows.lock().unwrap();
        let Some(AnyRow::Invocation(row)) = rows.last() else { panic!("{rows:?}") };
        assert_eq!((row.status, row.exit_code), (status, exit_code));
        let facts = [&row.tool, &row.command, &row.pattern, &row.branch, &row.instance];
        assert_eq!(facts, ["run", "sh", "-c 'exit 8'", "fix", "team"]);
    }
}

#[tokio::test(start_paused = true)]
async fn another_node_ends_a_call_whether_or_not_the_first_does() {
    for is_first_alive in [false, true] {
        let bucket = Arc::new(InMemory::new());
        let [first, second] = [(); 2].map(|()| Node::start(&bucket, None));
        let call = begin(&first);
        tokio::time::sleep(std::time::Duration::from_secs(20)).await;
        let resumed = second.ingest.resume_call(ID.into(), "team".parse().unwrap(), None);
        for call in [resumed].into_iter().chain(is_first_alive.then_some(call)) {
            call.end(CallEnd::Exited(8), String::new(), &[]);
        }
        tokio::time::sleep(HOUR).await;
        let build = second.build().await.unwrap();
        assert!(build.complete && build.command == "sh", "{build:?}");
        let rows = [&first, &second].map(|node| node.host.rows.lock().unwrap().clone()).concat();
        let has_end =
            |row: &AnyRow| matches!(row, AnyRow::Invocation(it) if it.exit_code == Some(8));
        assert!(rows.iter().any(has_end), "{rows:?}");
    }
}
