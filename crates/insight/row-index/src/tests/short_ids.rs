//! Which texts count as the short id of a build.

use std::assert_matches;

use super::rig::*;
use crate::Error;

#[tokio::test(start_paused = true)]
async fn eight_digits_name_one_build_and_no_other_text_does() {
    let rig = Rig::new();
    let ids =
        ["0000000a-1", "0000000b-1", "0000000b-2", "build-123", "pants_run_2026_1_0000000cff"];
    rig.write(ids.map(|id| invocation(id, "ann", 0))).await;
    let index = rig.synced().await;
    for (typed, whole) in [
        ("0000000A", Some(ids[0])),
        ("0000000c", Some(ids[4])),
        ("0000000a~1728000000000", Some("0000000a-1~1728000000000")),
        ("0000000a-", None),
        ("build-12", None),
    ] {
        assert_eq!(index.whole_build_id(typed).await.unwrap().as_deref(), whole, "{typed}");
    }
    assert_matches!(index.whole_build_id("0000000b").await, Err(Error::Query(_)));
}
