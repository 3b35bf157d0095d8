//! Recognises the CI job that runs this process. Jobs on one runner share a home folder and a Bazel
//! server, so each has its own stored credentials
//! (docs/adr/0091-a-job-has-its-own-login-and-waits-briefly.md).

use std::{env, path::PathBuf, time::Duration};

use bbb_digest::{Digest, Function};

/// How long Bazel may reuse the credential helper's answer to a job. Its server keeps the answer
/// for the next job too.
pub(crate) const HELPER_RESPONSE_TTL: Duration = Duration::from_secs(2);

/// Variables that together name a job. The first row whose first variable is set applies.
const JOB_ID_VARIABLES: [&[&str]; 5] = [
    &["BBB_JOB"],
    &["ACTIONS_ID_TOKEN_REQUEST_TOKEN", "ACTIONS_ID_TOKEN_REQUEST_URL"],
    &["GITHUB_RUN_ID", "GITHUB_RUN_ATTEMPT", "GITHUB_JOB", "RUNNER_NAME"],
    &["CI_JOB_ID", "CI_SERVER_URL"],
    &["BUILDKITE_JOB_ID"],
];
const CHECKOUT_VARIABLES: [&str; 3] =
    ["GITHUB_WORKSPACE", "CI_PROJECT_DIR", "BUILDKITE_BUILD_CHECKOUT_PATH"];

/// A name for the files of this job, or `None` outside of CI. It is a hash, because one variable is
/// a secret.
pub(crate) fn id() -> Option<String> {
    let names = JOB_ID_VARIABLES.into_iter().find(|names| variable(names[0]).is_some())?;
    let values: Vec<_> = names.iter().map(|name| variable(name).unwrap_or_default()).collect();
    Some(Digest::of(Function::Sha256, values.join("\0").as_bytes()).hex().to_string())
}

/// Whether the variable `CI` says so, which most CI systems set.
pub(crate) fn is_ci() -> bool {
    variable("CI").is_some_and(|value| !matches!(&*value, "0" | "false"))
}

/// The folder of the job's sources, without symbolic links. It is the current folder if no variable
/// names it.
pub(crate) fn checkout() -> Option<PathBuf> {
    let named = CHECKOUT_VARIABLES.into_iter().find_map(variable);
    PathBuf::from(named.as_deref().unwrap_or(".")).canonicalize().ok()
}

fn variable(name: &str) -> Option<String> {
    env::var(name).ok().filter(|value| !value.trim().is_empty())
}
