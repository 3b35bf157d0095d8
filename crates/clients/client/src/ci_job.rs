//! Recognises the CI job that runs this process. The calls of one job share a runner. Jobs on one
//! machine share a home folder and a Bazel server, so each has its own stored credentials
//! (docs/adr/0091-a-job-has-its-own-login-and-waits-briefly.md).

use std::{env, path::PathBuf, time::Duration};

use bbb_digest::{Digest, Function};
use uuid::Uuid;

/// How long Bazel may reuse the credential helper's answer to a job. Its server keeps the answer
/// for the next job too.
pub(crate) const HELPER_RESPONSE_TTL: Duration = Duration::from_secs(2);

/// Variables that together name exactly one job. The first row applies whose first variable passes
/// [`names_one_job`].
const JOB_VARIABLES: [&[&str]; 11] = [
    OWN,
    GITHUB_WITH_TOKEN,
    // It ends with the leg of a matrix. GitHub's server decides whether a runner sets it.
    &["ACTIONS_ORCHESTRATION_ID", "GITHUB_RUN_ID", "GITHUB_RUN_ATTEMPT"],
    // GitHub's runner draws it for each job, but does not pass it into a container.
    &["RUNNER_TRACKING_ID"],
    GITLAB,
    BUILDKITE,
    // Each run of an Azure pipeline has the same job ids.
    &["SYSTEM_JOBID", "SYSTEM_JOBATTEMPT", "SYSTEM_STAGEATTEMPT", "SYSTEM_PLANID", "BUILD_BUILDID"],
    &["CIRCLE_WORKFLOW_JOB_ID", "CIRCLE_NODE_INDEX"],
    // A Jenkins pipeline draws it for each `node` block.
    &["JENKINS_NODE_COOKIE"],
    &["BUILD_TAG", "JENKINS_URL"],
    // TeamCity's `BUILD_NUMBER` need not be unique, and a step can change it.
    &["BUILD_URL"],
];

/// The same for the owner of a login. A login must outlast a step that changes the variables of
/// GitHub's runner. In the systems without a row, it is the user's, and serves all later jobs.
const LOGIN_VARIABLES: [&[&str]; 5] = [
    OWN,
    GITHUB_WITH_TOKEN,
    &["GITHUB_RUN_ID", "GITHUB_RUN_ATTEMPT", "GITHUB_JOB", "RUNNER_NAME"],
    GITLAB,
    BUILDKITE,
];

const OWN: &[&str] = &["BBB_JOB"];
const GITHUB_WITH_TOKEN: &[&str] =
    &["ACTIONS_ID_TOKEN_REQUEST_TOKEN", "ACTIONS_ID_TOKEN_REQUEST_URL"];
const GITLAB: &[&str] = &["CI_JOB_ID", "CI_SERVER_URL"];
const BUILDKITE: &[&str] = &["BUILDKITE_JOB_ID"];

/// These show a CI system that may not set `CI`: GitHub Actions in a container of the job's own,
/// Azure Pipelines, TeamCity and Jenkins.
const SYSTEM_VARIABLES: [&str; 4] =
    ["GITHUB_RUN_ID", "TF_BUILD", "TEAMCITY_VERSION", "JENKINS_NODE_COOKIE"];

const CHECKOUT_VARIABLES: [&str; 3] =
    ["GITHUB_WORKSPACE", "CI_PROJECT_DIR", "BUILDKITE_BUILD_CHECKOUT_PATH"];

/// A name that only this job has. `None` outside of CI, and in a CI whose jobs cannot be told
/// apart.
pub(crate) fn id() -> Option<String> {
    JOB_VARIABLES.into_iter().find(|names| names_one_job(names[0])).map(hash_of_values)
}

/// A name for the files of this job's login, or `None` if a login is the user's.
pub(crate) fn login_id() -> Option<String> {
    LOGIN_VARIABLES.into_iter().find(|names| variable(names[0]).is_some()).map(hash_of_values)
}

/// Whether a CI system runs this process.
pub(crate) fn is_ci() -> bool {
    variable("CI").is_some_and(|value| !matches!(&*value, "0" | "false"))
        || SYSTEM_VARIABLES.into_iter().any(|name| variable(name).is_some())
}

/// The folder of the job's sources, without symbolic links. It is the current folder if no variable
/// names it.
pub(crate) fn checkout() -> Option<PathBuf> {
    let named = CHECKOUT_VARIABLES.into_iter().find_map(variable);
    PathBuf::from(named.as_deref().unwrap_or(".")).canonicalize().ok()
}

fn names_one_job(name: &str) -> bool {
    let Some(value) = variable(name) else { return false };
    match name {
        // People replace these with a word such as `dontKillMe`, so that a daemon outlives its job.
        "RUNNER_TRACKING_ID" | "JENKINS_NODE_COOKIE" => {
            Uuid::try_parse(value.trim_start_matches("github_")).is_ok()
        }
        // The parallel branches of a pipeline share it.
        "BUILD_TAG" => {
            value.starts_with("jenkins-") && env::var_os("JENKINS_NODE_COOKIE").is_none()
        }
        "BUILD_URL" => variable("TEAMCITY_VERSION").is_some(),
        _ => true,
    }
}

/// An id is a hash, because one variable is a secret.
fn hash_of_values(names: &[&str]) -> String {
    let values: Vec<_> = names.iter().map(|name| variable(name).unwrap_or_default()).collect();
    Digest::of(Function::Sha256, values.join("\0").as_bytes()).hex().to_string()
}

fn variable(name: &str) -> Option<String> {
    env::var(name).ok().filter(|value| !value.trim().is_empty())
}
