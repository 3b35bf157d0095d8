//! Tests of the critical path: matching Bazel's steps with recorded actions, and the estimate
//! without a profile.

use bbb_build_events::Profile;
use bbb_rows::{ActionRow, Outcome};

use crate::fixtures::{SECOND, action_set, ran, span};
use crate::span_match::action_of_span;
use crate::{ActionConverter, BuildSummary, Progress, Timeline};

fn ran_in_seconds(name: &str, start: i64, end: i64) -> ActionRow {
    ran(name, start * SECOND, end * SECOND)
}

fn targets_on_path(timeline: &Timeline) -> Vec<&str> {
    let actions = timeline.critical_path.steps.iter().map(|step| step.action.as_ref());
    actions.map(|action| action.map_or("", |action| &action.target)).collect()
}

/// Descriptions as the rule sets write them, with the target, the source and the first output.
const STEPS: [(&str, &str, &str, &str); 13] = [
    ("Compiling a/util.cc", "//a:a", "a/util.cc", "bin/a/_objs/a/util.pic.d"),
    ("Compiling b/util.cc", "//b:b", "b/util.cc", "bin/b/_objs/b/util.pic.d"),
    ("Compiling c/old.cc [for tool]", "//c:c", "", "bin/c/_objs/c/old.d"),
    ("Linking a/server", "//a:server", "", "bin/a/server"),
    ("Building j/libcart.jar (2 source files)", "//j:cart", "", "bin/j/libcart-native-header.jar"),
    ("Building j/libtax.jar (1 source file)", "//j:tax", "", "bin/j/libtax-gensrc.jar"),
    (
        "Compiling Java headers j/libfee-hjar.jar (1 source file)",
        "//j:fee",
        "",
        "bin/j/libfee-hjar.jar",
    ),
    ("Compiling Rust rlib parser v0.1.0 (3 files)", "//r:parser", "", "bin/r/libparser-1234.rlib"),
    ("GoCompilePkg g/store.a", "//g:lib", "", "bin/g/store.a"),
    ("KotlinCompile //k:ui { kt: 2, java: 0, srcjars: 0 } for k8", "//k:ui", "", "bin/k/ui-kt.jar"),
    (
        "Transpiling & type-checking TypeScript project @@//w:app [tsc -p w]",
        "//w:app",
        "",
        "bin/w/x.js",
    ),
    ("Generating C++ proto_library //p:api", "//p:api", "p/order.proto", "bin/p/order.pb.cc"),
    ("Executing genrule //:version [for tool]", "//:version", "", "bin/stamp.h"),
];

#[test]
fn links_the_steps_of_common_rule_sets_among_actions_of_the_same_time() {
    let actions = action_set(STEPS.map(|(name, target, source, output)| ActionRow {
        target: target.into(),
        source: source.into(),
        output: output.into(),
        ..ran_in_seconds(name, 0, 2)
    }));
    let found = |name| action_of_span(&span("", name, 0, 2 * SECOND), 0, &actions);
    for (name, target, ..) in STEPS {
        assert_eq!(found(name).map(|action| &*action.target), Some(target), "{name}");
    }
    for local in ["Compiling d/util.cc", "Building j/libcar.jar", "Executing genrule //d:parser"] {
        assert!(found(local).is_none(), "{local}");
    }
}

#[test]
fn a_short_neighbour_with_the_same_stem_does_not_take_a_step() {
    let javac =
        ActionRow { output: "j/liba-native-header.jar".into(), ..ran_in_seconds("javac", 0, 2) };
    let next = ActionRow { output: "j/liba.txt".into(), ..ran("next", 2 * SECOND, 2_100_000) };
    let actions = action_set([javac, next]);
    let found = action_of_span(&span("", "Building j/liba.jar", 0, 2 * SECOND), 0, &actions);
    assert_eq!(&*found.unwrap().target, "//:javac");
}

#[test]
fn finds_the_actions_of_bazels_critical_path_whatever_the_clients_clock() {
    let actions = action_set([
        ran_in_seconds("a", 100, 103),
        ran_in_seconds("x", 100, 103),
        ran_in_seconds("b", 103, 105),
    ]);
    let steps =
        [("Compiling src/a.cc", 0, 3), ("Writing a manifest", 3, 3), ("Testing //:b", 3, 5)];
    let steps = steps.map(|(name, start, end)| span("", name, start * SECOND, end * SECOND));
    let profile = Profile { critical_path: steps.into(), ..Profile::default() };
    // The client's clock is right, a minute ahead, or a minute behind. A corrected clock gets a
    // note.
    for (start_ms, notes) in [(100_000, 0), (160_000, 1), (40_000, 1)] {
        let build = BuildSummary { start_ms, duration_ms: 5000, ..BuildSummary::default() };
        let timeline = Timeline::new(&build, &actions, &profile, 0).unwrap();
        assert_eq!(targets_on_path(&timeline), ["//:a", "", "//:b"], "start at {start_ms}");
        assert_eq!(timeline.notes.len(), notes);
        assert_eq!(timeline.workers[0].slots, 2);
    }
}

#[test]
fn estimates_the_critical_path_without_a_profile() {
    let lookup = ActionRow { outcome: Outcome::Miss, ..ran_in_seconds("e", 10, 10) };
    let runs = [
        ran_in_seconds("a", 0, 2),
        ran_in_seconds("b", 0, 4),
        ran_in_seconds("c", 2, 5),
        ran_in_seconds("d", 4, 9),
    ];
    let actions = action_set(runs.into_iter().chain([lookup]));
    let timeline =
        Timeline::new(&BuildSummary::default(), &actions, &Profile::default(), 0).unwrap();
    assert!(timeline.critical_path.is_estimated);
    assert_eq!(targets_on_path(&timeline), ["//:b", "//:d"]);
}

#[test]
fn the_path_of_a_running_build_ends_in_its_oldest_unfinished_action() {
    let lookup = ActionRow {
        outcome: Outcome::Miss,
        ts: bbb_rows::Timestamp(2 * SECOND),
        ..ran_in_seconds("slow", 2, 2)
    };
    let finished =
        action_set([ran_in_seconds("before", 0, 2), ran_in_seconds("quick", 2, 3), lookup]);
    let unfinished = [ran_in_seconds("slow", 2, 30), ran_in_seconds("young", 20, 30)].map(|row| {
        let action = ActionConverter::new(1).convert(ActionRow { exec_us: 0, ..row }).unwrap();
        crate::Action { progress: Some(Progress::Running), ..action }
    });
    let actions = finished.with_unfinished(&unfinished);
    // The unfinished `slow` replaces its lookup.
    assert_eq!(actions.all.len(), 4);
    let build = BuildSummary { duration_ms: 29_000, ..BuildSummary::default() };
    let timeline = Timeline::new(&build, &actions, &Profile::default(), 0).unwrap();
    assert_eq!(targets_on_path(&timeline), ["//:before", "//:slow"]);
    // Two bars each: on the critical path, in progress, and finished on the worker.
    assert_eq!((timeline.bar_count, &timeline.notes[..]), (6, &[][..]));
    assert!(timeline.time_spent.is_none());
}
