//! recc (`executioncontext.cpp`, and `CASClient` of buildbox). By default it never calls
//! `GetCapabilities`.

use bbb_reapi::proto::reapi::{ActionResult, OutputFile};

use super::{
    action::{ShellAction, content, digest},
    client::Client,
};
use crate::rig::Node;

#[tokio::test]
async fn batches_exceed_the_announced_size_in_both_directions() {
    let node = Node::start(&[]).await;
    let recc = Client::new(&node, "recc", "");
    // Just below recc's own limit of 4 MiB - 64 KiB.
    let headers: Vec<_> = (0..41).map(|seed| content(seed, 100_000)).collect();
    let mut action = ShellAction::new("cat ../*.h >x.o", &["x.o"]).in_directory("src");
    for (number, header) in headers.iter().enumerate() {
        action = action.with_input(&format!("{number:02}.h"), header);
    }
    let result = recc.build(&action).await;
    assert!(recc.outputs(&result).await == [headers.concat()]);
}

/// `RECC_CACHE_ONLY` with `RECC_CACHE_UPLOAD_LOCAL_BUILD`
#[tokio::test]
async fn local_results_may_have_outputs_outside_the_working_directory() {
    let node = Node::start(&[]).await;
    let recc = Client::new(&node, "recc", "");
    for path in ["../obj/x.o", "./x.o", "a/../../x.o"] {
        let action = ShellAction::new("cc -c x.c", &[path]).in_directory("src");
        assert_eq!(recc.cached(&action).await, None);
        recc.upload_batch(&[b"object".into()]).await;
        let file =
            OutputFile { path: path.into(), digest: Some(digest(b"object")), ..Default::default() };
        let result = ActionResult { output_files: vec![file], ..Default::default() };
        recc.cache(&action, result.clone()).await;
        assert_eq!(recc.cached(&action).await, Some(result));
    }
}
