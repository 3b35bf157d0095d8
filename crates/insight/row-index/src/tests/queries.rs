//! Tests that queries return the same rows before and after compaction, and whatever happens to the
//! SQLite file.

use std::{assert_matches, fs, sync::Arc, time::Duration};

use bbb_lifecycle::TaskGroup;
use bbb_row_archive::{Day, ForgetSubject};
use bbb_rows::{BuildStatus, EvictionRow, InvocationRow, TargetRow, Timestamp};
use bbb_test_bucket::Op;

use super::{faults::connect, rig::*};
use crate::{BuildFilter, Compactor, Error, IndexSettings, RowIndex};

#[tokio::test(start_paused = true)]
async fn finds_rows_across_row_groups_and_segments() {
    let rig = Rig::new();
    let id = |number: u64| if number % 500 < 2 { "a" } else { "b" };
    let rows: Vec<_> = (0..8600).map(|number| action(id(number), number)).collect();
    let old = rows[..8400].iter().cloned().map(Into::into);
    Compactor::new(rig.archive.clone()).import(Day::of(rows[0].ts), old).await.unwrap();
    rig.write(rows[8400..].to_vec()).await;
    let evicted = EvictionRow {
        ts: rows[0].ts,
        digest: "ab12".into(),
        never_read: true,
        ..Default::default()
    };
    rig.write([evicted.clone()]).await;
    for _ in ["segments", "compacted"] {
        let index = rig.synced().await;
        let of_a: Vec<_> = rows.iter().filter(|row| row.invocation == "a").cloned().collect();
        assert_eq!(index.actions_of("a").await.unwrap(), of_a);
        assert_eq!(index.map_actions_of("a", Some).await.unwrap().len(), of_a.len());
        // A row group holds 8192 rows.
        for at in [0, 8191, 8192, 8599] {
            assert_eq!(
                index.action_requests(&rows[at].action.to_uppercase(), None, 9).await.unwrap(),
                rows[at..=at]
            );
        }
        assert_eq!(index.action_requests(&rows[0].action[..20], None, 9).await.unwrap(), []);
        // `action` gives the shape 6 to the numbers that end in 05.
        let earlier = [8405, 8305, 8205, 8105].map(|at| rows[at].clone());
        assert_eq!(index.of_shape(6, Some(rows[8505].ts), 4).await.unwrap(), earlier);
        assert_eq!(index.target_actions(&rows[8599].target, None, 1).await.unwrap(), rows[8599..]);
        assert_eq!(index.evictions("ab12/5", None, 9).await.unwrap().first(), Some(&evicted));
        rig.compact().await;
    }
}

#[tokio::test(start_paused = true)]
async fn hides_the_digests_that_an_earlier_release_has_stored_for_a_call() {
    let rig = Rig::new();
    let call = |number| bbb_rows::ActionRow {
        tool: "run".into(),
        action: format!("{}/140", "ab".repeat(32)),
        stdout: "cd/1".into(),
        ..action("call", number)
    };
    let day = Day::of(call(0).ts);
    Compactor::new(rig.archive.clone()).import(day, [call(0).into()].into_iter()).await.unwrap();
    rig.write([call(1)]).await;
    let rows = rig.synced().await.actions_of("call").await.unwrap();
    let is_hidden =
        Vec::from_iter(rows.iter().map(|row| row.is_private() && row.stdout.is_empty()));
    assert_eq!(is_hidden, [true, true]);
}

#[tokio::test(start_paused = true)]
async fn lists_builds_by_each_filter() {
    let rig = Rig::new();
    let failed = InvocationRow {
        status: BuildStatus::Failed,
        commit_sha: "abc123".into(),
        command: "test".into(),
        build_group: "job".into(),
        pattern: "//a/... //b".into(),
        role: "ci".into(),
        ..invocation("c", "dev1", 1)
    };
    let target = action("a", 0).target;
    rig.write([TargetRow {
        ts: failed.ts,
        invocation: "c".into(),
        target: target.clone(),
        ..Default::default()
    }])
    .await;
    rig.write([
        invocation("b", "ci", 1),
        failed,
        invocation("d", "ci", 1),
        invocation("e", "ci", 2),
    ])
    .await;
    rig.write([action("a", 0), action("b", 1), action("e", 7)]).await;
    let all = BuildFilter::default;
    let text = |text: &str| Some(text.to_owned());
    let day = |day| Some(Timestamp(START_US + day * DAY_US));
    for _ in ["segments", "compacted"] {
        for (filter, ids) in [
            (BuildFilter { user: text(" "), ..all() }, "edcba"),
            (BuildFilter { user: text(" CI "), ..all() }, "edb"),
            (BuildFilter { user: text("' OR 1 --"), ..all() }, ""),
            (BuildFilter { branch: text("dev1/fix"), ..all() }, "c"),
            (BuildFilter { commit: text("ABC"), ..all() }, "c"),
            (BuildFilter { commit: text("%"), ..all() }, ""),
            (BuildFilter { command: text("test"), ..all() }, "c"),
            (BuildFilter { pattern: text("//a/... //b"), ..all() }, "c"),
            (BuildFilter { pattern: text("//a/..."), ..all() }, ""),
            (BuildFilter { in_ci: Some(true), ..all() }, "c"),
            (BuildFilter { in_ci: Some(false), ..all() }, "edba"),
            (BuildFilter { group: text("job"), ..all() }, "c"),
            // `invocation` names the host `dev1-laptop`.
            (BuildFilter { text: text("1-Lap"), ..all() }, "c"),
            (BuildFilter { status: Some(BuildStatus::Failed), ..all() }, "c"),
            (BuildFilter { since: day(1), until: day(2), ..all() }, "dcb"),
            (BuildFilter { target: text(&target), ..all() }, "eca"),
            (BuildFilter { target: text(&target), user: text("ci"), ..all() }, "e"),
        ] {
            assert_eq!(rig.ids(filter.clone()).await, ids, "{filter:?}");
        }
        rig.compact().await;
    }
    assert_matches!(rig.index.builds(&all(), Some("x"), 1).await, Err(Error::Query(_)));
}

#[tokio::test(start_paused = true)]
async fn synthesises_a_build_across_midnight_until_its_events_arrive() {
    let rig = Rig::new();
    rig.write([action("a", 0), action("a", DAY_US as u64)]).await;
    let build = rig.synced().await.build("A").await.unwrap().unwrap();
    assert_eq!((build.synthesised, build.row.actions, build.row.wall_us), (true, 2, DAY_US as u64));
    let running = InvocationRow { status: BuildStatus::Running, ..invocation("a", "ci", 2) };
    rig.write([invocation("a", "ci", 1), running]).await;
    let build = rig.synced().await.build("a").await.unwrap().unwrap();
    assert_eq!(
        (build.synthesised, build.row, build.totals.executed),
        (false, invocation("a", "ci", 1), 2)
    );
}

#[tokio::test(start_paused = true)]
async fn follows_a_file_that_was_replaced_since_the_last_listing() {
    let rig = Rig::new();
    rig.write(actions("a", 0..3)).await;
    rig.compact().await;
    rig.synced().await;
    rig.write(actions("a", 3..6)).await;
    rig.compact().await;
    assert_eq!(rig.index.actions_of("a").await.unwrap(), actions("a", 0..6));
}

#[tokio::test(start_paused = true)]
async fn rebuilds_after_any_of_its_files_is_deleted() {
    let rig = Rig::new();
    rig.write(actions("a", 0..3)).await;
    assert_eq!(fs::read_dir(rig.folder.path()).unwrap().count(), 0);
    rig.synced().await;
    for name in ["index.sqlite", "index.sqlite-wal", "index.sqlite-shm", ""] {
        let path = rig.folder.path().join(name);
        fs::remove_file(&path).or_else(|_| fs::remove_dir_all(&path)).unwrap();
        assert_eq!(rig.index.actions_of("a").await.unwrap(), actions("a", 0..3), "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn reuses_its_file_after_a_restart_unless_it_is_damaged() {
    let rig = Rig::new();
    rig.write(actions("a", 0..3)).await;
    let settings = IndexSettings { folder: rig.folder.path().into(), max_bytes: u64::MAX };
    // Building the index reads the one segment. Listings are not counted.
    for (is_damaged, reads) in [(false, 1), (false, 0), (true, 1)] {
        if is_damaged {
            fs::write(settings.folder.join("index.sqlite"), [7; 9000]).unwrap();
        }
        let tasks = TaskGroup::new("run");
        let (client, archive) = connect(&rig.objects);
        let index = RowIndex::start(archive, &settings, &tasks);
        index.sync().await.unwrap();
        assert_eq!(index.actions_of("a").await.unwrap(), actions("a", 0..3));
        assert_eq!(client.received(Op::Get), reads);
        tasks.shut_down(Duration::from_secs(600)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn leaves_out_old_days_that_do_not_fit_and_says_so() {
    // With no room, the index gives up every day before today. Day 1 is 2024-10-05, and day 80,000
    // is in the future.
    let rig = Rig::on(Arc::default(), 0);
    rig.write([invocation("a", "ci", 0), invocation("b", "ci", 1), invocation("c", "ci", 80_000)])
        .await;
    assert_eq!(rig.ids(BuildFilter::default()).await, "c");
    assert!(rig.index.status().error.unwrap().contains("before 2024-10-06"));
    assert_eq!(rig.index.builds_of(ForgetSubject::build("c")).await.unwrap(), ["c"]);
    assert!(rig.index.builds_of(ForgetSubject::build("a")).await.is_err());
    assert!(rig.index.builds_of(ForgetSubject::user("ci")).await.is_err());
}
