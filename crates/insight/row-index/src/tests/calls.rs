//! How the index counts the calls of `run`.

use bbb_rows::{ActionRow, BuildStatus, CALL_TOOL, InvocationRow, Outcome, Timestamp};

use super::rig::*;

fn call(id: &str, exit_code: i64) -> ActionRow {
    ActionRow { tool: CALL_TOOL.into(), exit_code: Some(exit_code), ..action(id, 1) }
}

#[tokio::test(start_paused = true)]
async fn a_call_is_no_miss_and_fails_with_its_command_or_after_it() {
    let rig = Rig::new();
    let late_failure =
        ActionRow { outcome: Outcome::Unknown, exit_code: None, status: 10, ..call("late", 0) };
    // Release 0.6.0 has recorded no events of a call.
    rig.write([call("passed", 0), call("failed", 1), late_failure, call("late", 0)]).await;
    rig.write([InvocationRow { tool: CALL_TOOL.into(), ..invocation("late", "ann", 0) }]).await;
    let index = rig.synced().await;
    for (id, status) in [
        ("passed", BuildStatus::Passed),
        ("failed", BuildStatus::Failed),
        ("late", BuildStatus::Failed),
    ] {
        let build = index.build(id).await.unwrap().unwrap();
        assert_eq!((build.row.status, build.totals.misses()), (status, 0), "{id}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_last_hour_counts_calls_apart_from_builds() {
    let rig = Rig::new();
    let now = Timestamp::now();
    let row = |id: &str, tool: &str, identity: &str| InvocationRow {
        ts: now,
        started: now,
        build_id: "call".into(),
        tool: tool.into(),
        identity: identity.into(),
        ..invocation(id, "ann", 0)
    };
    let inner = InvocationRow { status: BuildStatus::Failed, ..row("inner", "bazel", "ann") };
    rig.write([row("call", CALL_TOOL, "ann"), inner, row("other", "bazel", "bob")]).await;
    rig.write([ActionRow { ts: now, ..action("inner", 1) }]).await;
    let hour = rig.synced().await.last_hour().await.unwrap();
    assert_eq!(
        (hour.builds(), hour.calls(), hour.failed(), hour.sum(|it| it.executed)),
        (2, 1, 1, 1)
    );
}

#[tokio::test(start_paused = true)]
async fn the_last_hour_has_the_time_of_calls_and_of_each_attempt() {
    let rig = Rig::new();
    let ago = |seconds: i64| Timestamp(Timestamp::now().0 - seconds * 1_000_000);
    for (age_s, exec_us) in [(4000, 100), (60, 20), (30, 3)] {
        let (started, ts) = (ago(age_s), ago(age_s - 10));
        let attempt =
            InvocationRow { started, ts, wall_us: 10_000_000, ..invocation("a", "ann", 0) };
        rig.write([InvocationRow { command: "build".into(), ..attempt }]).await;
        rig.write([ActionRow { ts: ago(age_s - 5), exec_us, ..action("a", 1) }]).await;
    }
    rig.write([ActionRow { ts: ago(1), exec_us: 7, ..call("call", 0) }]).await;
    let hour = rig.synced().await.last_hour().await.unwrap();
    assert_eq!((hour.sum(|it| it.exec_us), hour.sum(|it| it.call_us)), (23, 7));
}
