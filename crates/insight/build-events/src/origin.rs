//! Derives a build's user, host, repository, branch and commit from its metadata, workspace status
//! and CI variables. The web UI and the rows show them, so redaction leaves these variables
//! visible.

use bbb_rows::spelling;

use crate::model::{Build, Origin, REDACTED};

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
/// The site to which `GITHUB_REPOSITORY` is relative.
const SERVER: &[&str] = &["GITHUB_SERVER_URL"];

/// The longest value. Every row of a test repeats some of them.
const MAX_VALUE_BYTES: usize = 512;

/// Whether the variable or metadata key `name` sets a part of the [`Origin`].
pub fn describes_origin(name: &str) -> bool {
    [USER, HOST, REPO, BRANCH, COMMIT, GROUP, ROLE, CI, SERVER]
        .iter()
        .any(|names| names.contains(&name))
}

pub(crate) fn of(build: &Build) -> Origin {
    let mut role = find(build, ROLE);
    if role.is_empty() && !matches!(&*find(build, CI).to_lowercase(), "" | "0" | "false") {
        role = "CI".into();
    }
    Origin {
        user: find(build, USER),
        host: find(build, HOST),
        repo: repository(build),
        branch: first(values(build, BRANCH).map(spelling::branch)),
        commit: find(build, COMMIT),
        role,
        group: find(build, GROUP),
    }
}

fn repository(build: &Build) -> String {
    let mut repo = find(build, REPO);
    let server = find(build, SERVER);
    let on_github = build.environment.get("GITHUB_REPOSITORY");
    // `GITHUB_REPOSITORY` is only `OWNER/NAME`, so the server's URL is prepended. A stored build
    // may have that URL redacted.
    if on_github == Some(&repo) && !server.is_empty() && !server.starts_with(REDACTED) {
        repo = format!("{}/{repo}", server.trim_end_matches('/'));
    }
    spelling::repository(&repo).into_owned()
}

fn find(build: &Build, names: &[&str]) -> String {
    first(values(build, names))
}

fn values<'a>(build: &'a Build, names: &'a [&str]) -> impl Iterator<Item = &'a str> {
    let explicit = [&build.metadata, &build.workspace_status].into_iter().flat_map(move |pairs| {
        names.iter().filter_map(move |name| {
            let is_name = |key: &str| key.trim_start_matches("STABLE_").eq_ignore_ascii_case(name);
            pairs.iter().find(|(key, _)| is_name(key)).map(|(_, value)| value)
        })
    });
    let inherited = names.iter().filter_map(|name| build.environment.get(*name));
    explicit.chain(inherited).map(|value| value.trim())
}

fn first<'a>(mut values: impl Iterator<Item = &'a str>) -> String {
    let value = values.find(|value| !value.is_empty()).unwrap_or("");
    value[..value.floor_char_boundary(MAX_VALUE_BYTES)].to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_workstation_and_github_actions_name_the_same_sources() {
        let pairs = |pairs: &[(&str, &str)]| {
            pairs.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect()
        };
        let remote = ("BUILD_SCM_REMOTE", "git@github.com:acme/app.git");
        let local = Build {
            workspace_status: pairs(&[remote, ("GIT_BRANCH", "refs/heads/main")]),
            ..Build::default()
        };
        let hosted = Build {
            workspace_status: pairs(&[("GIT_BRANCH", "HEAD")]),
            environment: pairs(&[
                ("GITHUB_SERVER_URL", "https://github.com"),
                ("GITHUB_REPOSITORY", "Acme/app"),
                ("GITHUB_REF_NAME", "main"),
            ]),
            ..Build::default()
        };
        for origin in [of(&local), of(&hosted)] {
            assert_eq!((&*origin.repo, &*origin.branch), ("https://github.com/acme/app", "main"));
        }
    }
}
