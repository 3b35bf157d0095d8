//! Answers "is it my change?" for a failed test, from its results in earlier builds.
//! `bbb_trends::failed_test` computes the clues; this file reads the results for it, and puts
//! each clue into a sentence.

use std::sync::Arc;
use std::time::Duration;

use bbb_build_events::{Test, TestStatus};
use bbb_html::{Tone, Url, format};
use bbb_rows::Timestamp;
use bbb_trends::failed_test::{
    self, FLAKY_DAYS, FailedTest, FailureClue, RecentFlakes, TestVerdict,
};
use tokio::time::{Instant, timeout_at};

use super::invocation::Invocation;
use crate::error::Result;
use crate::headline::{Headline, Sentence};
use crate::memo::DataVersion;
use crate::request::PageRequest;
use crate::site::Site;
use crate::urls;

/// How many results are read at first, and how many if those leave a question open.
const ROW_LIMITS: [usize; 2] = [60, 1000];
/// The longest wait for the earlier results. A slow bucket must not hold back the failure itself.
const MAX_WAIT: Duration = Duration::from_secs(2);
/// Clues are reused for up to this long, because the page of a running build refreshes every
/// second.
const CACHE_SECONDS: u64 = 10;
/// Test results recorded up to this long after this build's end are read too, because a build that
/// began earlier may end later.
const OVERLAP_MS: i64 = 15 * 60_000;

/// Empty unless the test failed or timed out. Also empty for a visitor who may not see the whole
/// cluster, because the sentences reveal other builds.
pub(super) async fn headlines(
    request: &PageRequest,
    build: &Invocation,
    test: &Test,
) -> Vec<Headline> {
    if request.is_restricted() || !matches!(test.status, TestStatus::Failed | TestStatus::Timeout) {
        return Vec::new();
    }
    let failed = failed_test(build, test);
    let key = format!("{} {} {}", build.id(), test.configuration, test.label);
    let version = DataVersion { number: request.now / CACHE_SECONDS, growing: false };
    let deadline = Instant::now() + MAX_WAIT;
    let before = Timestamp(build.summary.end_ms().saturating_add(OVERLAP_MS).saturating_mul(1000));
    let compute = async {
        let mut clues = Vec::new();
        for limit in ROW_LIMITS {
            let read = timeout_at(deadline, read(&request.site, &failed, before, limit)).await;
            let Ok(Ok((found, has_older))) = read else { break };
            clues = found;
            if !has_older || !failed_test::needs_older_rows(&clues) {
                break;
            }
        }
        Ok(clues)
    };
    let clues = request.site.build_memos.test_clues.get(&key, version, compute).await;
    let clues = clues.unwrap_or_else(|_| Arc::default());
    if clues.is_empty() {
        let text = Sentence::new("The earlier results of this test could not be read just now.");
        let url = Some(urls::target(&test.label));
        return vec![Headline { kind: "test_history_unavailable", tone: Tone::Neutral, text, url }];
    }
    clues.iter().map(|clue| headline(clue, &failed)).collect()
}

fn failed_test(build: &Invocation, test: &Test) -> FailedTest {
    let origin = &build.summary.origin;
    let failures = test.attempts.iter().filter(|attempt| attempt.status.is_failure());
    // With `--runs_per_test`, failures beside a pass are not failures in a row.
    let any_run_passed = test.runs > 1 && failures.clone().count() < test.attempts.len();
    let attempts = failures.map(|attempt| attempt.attempt as usize).max().unwrap_or(1);
    FailedTest {
        label: test.label.clone(),
        config: test.configuration.clone(),
        failed_attempts: if any_run_passed { 1 } else { attempts },
        build: failed_test::BuildOrigin {
            id: build.id().to_owned(),
            started: Timestamp(build.summary.start_ms.saturating_mul(1000)),
            repo: origin.repo.clone(),
            branch: origin.branch.clone(),
            commit: origin.commit.clone(),
            user: origin.user.clone(),
            is_ci: origin.role.eq_ignore_ascii_case("CI"),
        },
    }
}

/// The clues from the latest `limit` results, and whether there may be older ones.
async fn read(
    site: &Site,
    test: &FailedTest,
    before: Timestamp,
    limit: usize,
) -> Result<(Vec<FailureClue>, bool)> {
    let mut rows = site.index.test_history(&test.label, Some(before), limit).await?;
    let has_older = rows.len() == limit;
    if let Some(cut) = rows.last().filter(|_| has_older).map(|row| row.ts) {
        // The limit may have cut off the failed shard of the oldest result, which would then look
        // like a pass. So that result is dropped.
        rows.retain(|row| row.ts != cut);
    }
    let test = test.clone();
    Ok((site.index.read(move |db| failed_test::clues(db, &test, &rows)).await?, has_older))
}

fn headline(clue: &FailureClue, test: &FailedTest) -> Headline {
    let history = urls::target(&test.label);
    let result =
        |verdict: &TestVerdict| urls::test(&verdict.build.id, &test.label, &verdict.config);
    let (kind, tone, url) = match clue {
        FailureClue::PassedOnSameInputs(id) => {
            ("passed_on_same_inputs", Tone::Warn, urls::build(id))
        }
        FailureClue::Flaky(_) => {
            ("flaky", Tone::Warn, Url::new("/tests/flaky").with("q", &test.label))
        }
        FailureClue::Persistent(_) => ("fails_repeatedly", Tone::Bad, history),
        FailureClue::Failing { latest, .. } => {
            ("fails_on_default_branch", Tone::Warn, result(latest))
        }
        FailureClue::FailingInSomeConfigs(it) => {
            ("fails_in_some_configurations", Tone::Warn, result(it))
        }
        FailureClue::Fixed { failed, .. } => {
            ("fixed_on_default_branch", Tone::Info, result(failed))
        }
        FailureClue::Passed(pass) => ("passed_on_default_branch", Tone::Info, result(pass)),
        FailureClue::PassedHere(pass) => {
            ("passed_on_this_branch", Tone::Info, urls::compare(&pass.build.id, &test.build.id))
        }
        FailureClue::NoBaseline => ("no_baseline", Tone::Neutral, history),
    };
    Headline { kind, tone, text: sentence(clue, test), url: Some(url) }
}

fn sentence(clue: &FailureClue, test: &FailedTest) -> Sentence {
    let on = |words: &str, it: &TestVerdict| Sentence::new(words).name(&it.build.branch);
    let end = |start: Sentence, verdict: &TestVerdict| start.words(circumstances(verdict, test));
    match clue {
        FailureClue::PassedOnSameInputs(_) => {
            Sentence::new("Flaky: another build passed this test on the same inputs.")
        }
        FailureClue::Flaky(RecentFlakes { times, only_on_branch }) => {
            let times = if *times == 1 { "once".into() } else { format::plural(*times, "time") };
            let scope = if *only_on_branch { ", only on this branch" } else { "" };
            Sentence::new(format!(
                "Flaky: {times} in the {FLAKY_DAYS} days before this build{scope}."
            ))
        }
        FailureClue::Persistent(times) => Sentence::new(format!(
            "Failed {times} times in a row, so this may be more than a flake."
        )),
        FailureClue::Failing { latest, builds, since: Some(commit) } => {
            let start = on("Also fails on ", latest).words(" since ").name(format::short(commit));
            let count =
                if *builds > 1 { format!(" in {builds} builds, last") } else { String::new() };
            end(start.words(format!(". It failed there{count}")), latest)
        }
        FailureClue::Failing { latest, builds: 1, .. } => {
            end(on("Also failed in the latest build of ", latest).words(","), latest)
        }
        FailureClue::Failing { latest, builds, .. } => {
            let start = on(&format!("Also failed in the latest {builds} builds of "), latest);
            end(start.words(", last"), latest)
        }
        FailureClue::FailingInSomeConfigs(failure) => on("On ", failure).words(
            " it fails in some configurations and passes in others. This build has yet another.",
        ),
        FailureClue::Fixed { passed, .. } => {
            let start = on("Was broken on ", passed).words(", and passes there since ");
            end(start.name(format::short(&passed.build.commit)).words(","), passed)
                .words(" Check that you have that commit.")
        }
        FailureClue::Passed(pass) => end(at_commit(on("Passed on ", pass), pass), pass),
        FailureClue::PassedHere(pass) if pass.build.branch.is_empty() => {
            end(Sentence::new("Passed for ").name(&pass.build.user), pass)
        }
        FailureClue::PassedHere(pass) => end(Sentence::new("Passed on this branch"), pass),
        FailureClue::NoBaseline => Sentence::new(
            "Whether it also fails without your change is not known: no earlier result of CI on the default branch was found.",
        ),
    }
}

fn at_commit(start: Sentence, verdict: &TestVerdict) -> Sentence {
    match &*verdict.build.commit {
        "" => start,
        commit => start.words(" at ").name(format::short(commit)).words(","),
    }
}

/// The end of a sentence about an earlier result, such as ` 2 hours before this build (cached).`
fn circumstances(verdict: &TestVerdict, test: &FailedTest) -> String {
    let time = match test.build.started.micros_since(verdict.build.started) / 60_000_000 {
        0 => "less than a minute".to_owned(),
        minutes @ 1..120 => format::plural(minutes, "minute"),
        minutes @ 120..2880 => format::plural(minutes / 60, "hour"),
        minutes => format::plural(minutes / 1440, "day"),
    };
    let remark = match (verdict.cached, verdict.config == test.config) {
        (false, true) => "",
        (true, true) => " (cached)",
        (false, false) => " (with other build options)",
        (true, false) => " (cached, with other build options)",
    };
    format!(" {time} before this build{remark}.")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sentences_name_the_commit_the_time_and_what_differed() {
        let build = |minute: i64| failed_test::BuildOrigin {
            started: Timestamp(minute * 60_000_000),
            branch: "main".into(),
            commit: "0123456789".into(),
            ..Default::default()
        };
        let test = FailedTest {
            label: "//:a".into(),
            config: "a".into(),
            failed_attempts: 1,
            build: build(200),
        };
        let verdict = |minute, config: &str| TestVerdict {
            build: build(minute),
            config: config.into(),
            passed: true,
            cached: false,
        };
        let text = |clue| sentence(&clue, &test).to_string();
        assert_eq!(
            text(FailureClue::Passed(verdict(0, "b"))),
            "Passed on main at 01234567, 3 hours before this build (with other build options)."
        );
        assert_eq!(
            text(FailureClue::Failing {
                latest: verdict(199, "a"),
                builds: 2,
                since: Some("abc".into())
            }),
            "Also fails on main since abc. It failed there in 2 builds, last 1 minute before this build."
        );
    }
}
