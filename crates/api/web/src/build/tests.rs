//! Tests of what a build's pages derive from action rows: its list of actions, and its differences
//! from another build. The suite `tests/e2e/builds` tests the pages themselves.

use bbb_build_events::{Build, Test, TestAttempt};
use bbb_digest::{Digest, Function};
use bbb_rows::{ActionRow, Outcome, Timestamp};
use bbb_timeline::{ActionConverter, ActionSet};

use super::differences::{self, ActionPair};
use crate::addressed_blob::digest_text;

const SECOND: i64 = 1_000_000;

/// An execution for the target `//:NAME` between two times in seconds. Its digest depends on `end`.
fn ran(name: char, start: i64, end: i64) -> ActionRow {
    let duration_us = (end * SECOND).abs_diff(start * SECOND);
    ActionRow {
        ts: Timestamp(end * SECOND),
        target: format!("//:{name}"),
        output: format!("out/{name}.pic.o"),
        shape: name.into(),
        digest_function: "sha256".into(),
        action: digest_text(&Digest::of(Function::Sha256, format!("{name}{end}").as_bytes())),
        outcome: Outcome::Executed,
        exec_us: duration_us,
        total_us: duration_us,
        ..ActionRow::default()
    }
}

fn hit(name: char) -> ActionRow {
    ActionRow { outcome: Outcome::Hit, ..ran(name, 0, 0) }
}

fn miss(row: ActionRow) -> ActionRow {
    ActionRow { outcome: Outcome::Miss, shape: 0, output: String::new(), exec_us: 0, ..row }
}

fn action_set<const N: usize>(rows: [ActionRow; N]) -> ActionSet {
    let mut converter = ActionConverter::new(N as u64);
    ActionSet::new(rows.map(|row| converter.convert(row).unwrap()).into())
}

#[test]
fn converts_no_rows_beyond_the_limit() {
    let mut converter = ActionConverter::new(1);
    assert!(converter.convert(hit('a')).is_some());
    assert!(converter.convert(hit('b')).is_none());
}

#[test]
fn lists_a_lookup_only_if_nothing_ran_for_it() {
    let actions = action_set([miss(ran('a', 0, 1)), ran('a', 0, 1), miss(ran('b', 0, 2))]);
    let listed: Vec<_> =
        actions.all.iter().map(|action| (&*action.target, action.outcome)).collect();
    assert_eq!(listed, [("//:a", Outcome::Executed), ("//:b", Outcome::Miss)]);
}

#[test]
fn a_local_run_without_times_lasts_from_its_lookup_to_its_upload() {
    let upload = ActionRow { outcome: Outcome::Uploaded, ..ran('a', 7, 7) };
    let lookup = ActionRow { ts: Timestamp(2 * SECOND), ..miss(upload.clone()) };
    let actions = action_set([lookup, upload]);
    assert_eq!((actions.all[0].exec_start_us, actions.all[0].busy_us()), (2 * SECOND, 5_000_000));
}

#[test]
fn pairs_each_miss_with_its_counterpart_in_the_other_build() {
    let before = action_set([hit('a'), hit('b'), hit('c'), ran('d', 0, 2), ran('e', 0, 50)]);
    let after = action_set([
        hit('a'),
        ran('b', 0, 1),
        miss(ran('c', 0, 1)),
        ran('d', 0, 3),
        ran('e', 0, 52),
        ran('f', 0, 1),
    ]);
    let changes = differences::actions(&before, &after);
    let names =
        |pairs: &[ActionPair<'_>]| pairs.iter().map(|pair| pair.before.name()).collect::<Vec<_>>();
    assert_eq!(names(&changes.lost_hits), ["//:b", "//:c"]);
    assert_eq!(names(&changes.ran_again), ["//:e", "//:d"]);
    // `e` lost 2 of 50 seconds, less than the tenth that counts as slower.
    assert_eq!(names(&changes.slower), ["//:d"]);
    assert_eq!(changes.added.iter().map(|action| action.name()).collect::<Vec<_>>(), ["//:f"]);
}

#[test]
fn a_cached_test_is_never_slower() {
    let build = |duration_ms, cached_remotely| {
        let attempts = vec![TestAttempt { duration_ms, cached_remotely, ..TestAttempt::default() }];
        let tests = vec![Test { label: "//:a".into(), duration_ms, attempts, ..Test::default() }];
        Build { tests, ..Build::default() }
    };
    // The arguments say whether the result of each build came from the cache.
    let slower =
        |before, after| differences::slower_tests(&build(1000, before), &build(5000, after)).len();
    assert_eq!([slower(false, false), slower(false, true), slower(true, false)], [1, 0, 0]);
}
