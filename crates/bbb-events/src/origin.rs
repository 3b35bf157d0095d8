//! Finds out who built which sources, from the names that CI systems and other build event
//! services use.

use crate::model::{Build, Origin};

// Each list is in order of preference.
const USER: &[&str] = &["USER", "BUILD_USER", "USERNAME"];
const HOST: &[&str] = &["HOST", "BUILD_HOST", "HOSTNAME"];
const REPO: &[&str] = &[
    "REPO_URL",
    "BUILD_SCM_REMOTE",
    "GIT_URL",
    "BUILDKITE_REPO",
    "CI_PROJECT_URL",
    "CIRCLE_REPOSITORY_URL",
    "GITHUB_REPOSITORY",
];
const BRANCH: &[&str] = &[
    "BRANCH_NAME",
    "GIT_BRANCH",
    "BUILD_SCM_BRANCH",
    "BUILDKITE_BRANCH",
    "CI_COMMIT_REF_NAME",
    "CIRCLE_BRANCH",
    "GITHUB_HEAD_REF",
    "GITHUB_REF_NAME",
];
const COMMIT: &[&str] = &[
    "COMMIT_SHA",
    "GIT_COMMIT",
    "BUILD_SCM_REVISION",
    "BUILDKITE_COMMIT",
    "CI_COMMIT_SHA",
    "CIRCLE_SHA1",
    "GITHUB_SHA",
];
const GROUP: &[&str] =
    &["BUILD_URL", "BUILDKITE_BUILD_URL", "CI_PIPELINE_URL", "CIRCLE_BUILD_URL", "GITHUB_RUN_ID"];
const ROLE: &[&str] = &["ROLE"];
const CI: &[&str] = &["CI"];

/// The longest value. Every row of a test repeats some of them.
const MAX_VALUE_BYTES: usize = 512;

/// Whether the variable or metadata key `name` sets a part of the [`Origin`].
pub fn reads(name: &str) -> bool {
    [USER, HOST, REPO, BRANCH, COMMIT, GROUP, ROLE, CI].iter().any(|names| names.contains(&name))
}

pub(crate) fn of(build: &Build) -> Origin {
    let mut role = find(build, ROLE);
    if role.is_empty() && !matches!(&*find(build, CI).to_lowercase(), "" | "0" | "false") {
        role = "CI".into();
    }
    Origin {
        user: find(build, USER),
        host: find(build, HOST),
        repo: find(build, REPO),
        branch: find(build, BRANCH),
        commit: find(build, COMMIT),
        role,
        group: find(build, GROUP),
    }
}

fn find(build: &Build, names: &[&str]) -> String {
    let typed = [&build.metadata, &build.workspace_status].into_iter().flat_map(|pairs| {
        names.iter().filter_map(move |name| {
            let is_name = |key: &str| key.trim_start_matches("STABLE_").eq_ignore_ascii_case(name);
            pairs.iter().find(|(key, _)| is_name(key)).map(|(_, value)| value)
        })
    });
    let values = typed.chain(names.iter().filter_map(|name| build.environment.get(*name)));
    let value = values.map(|value| value.trim()).find(|value| !value.is_empty()).unwrap_or("");
    value[..value.floor_char_boundary(MAX_VALUE_BYTES)].to_owned()
}
