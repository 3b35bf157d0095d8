//! Makes a call a build of its own: gives it an id, tells the cluster where it comes from, and
//! prints its link.
//!
//! A call can also fail before the cluster knows of it, or after its command has passed. So a file
//! in the git folder notes how the latest call has ended here, for `report` and `log`.

use std::{
    env, fs,
    path::{Path, PathBuf},
    sync::Mutex,
};

use bbb_rows::{CALL_ORIGIN_HEADER, Timestamp};
use bbb_sync::lock;
use http::{HeaderMap, HeaderName, HeaderValue};
use serde::{Deserialize, Serialize};

use super::{OWN_FAILURE, git::Checkout, job::Job, state_file};
use crate::{ci_job, warn};

/// Holds a [`LocalCall`] as JSON. One that cannot be read counts as absent.
const FILE: &str = "bbb-call.json";

/// So many digits of a job's id name it in the list of builds.
const JOB_DIGITS: usize = 16;

/// A longer value is left out of the header.
const MAX_VALUE_BYTES: usize = 512;

/// What this machine knows of a call.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct LocalCall {
    pub(crate) id: String,
    /// See [`job_name`].
    job: String,
    /// That of `HEAD`; empty before the first commit.
    pub(crate) commit: String,
    /// Its arguments are not kept, because they may have secrets.
    pub(crate) program: String,
    /// Whether the cluster has accepted the call, and so lists it.
    pub(crate) is_accepted: bool,
    /// When it ended, or else when it began, in Unix milliseconds.
    pub(crate) latest_ms: i64,
    /// That of `run`; `None` while that runs, and if it was killed.
    pub(crate) exit_code: Option<i32>,
    /// The message of a failure of ours.
    pub(crate) failure: String,
}

/// The record of the call that this process makes.
pub(super) struct CallRecord {
    id: String,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    call: LocalCall,
    /// `None` until the checkout is known.
    file: Option<PathBuf>,
    link: String,
}

impl CallRecord {
    pub(super) fn new(command: &[String]) -> Self {
        let id = uuid::Uuid::new_v4().to_string();
        let program = command.first().cloned().unwrap_or_default();
        let call = LocalCall { id: id.clone(), program, ..LocalCall::default() };
        Self { id, state: Mutex::new(State { call, ..State::default() }) }
    }

    /// A UUID. It is the invocation id of the call.
    pub(super) fn id(&self) -> &str {
        &self.id
    }

    /// Makes this the job's latest call. It comes before all that may fail.
    pub(super) fn begin(&self, git_folder: &Path, commit: Option<&str>, job: &Job) {
        let mut state = lock(&self.state);
        state.call.job = job_name(job);
        state.call.commit = commit.unwrap_or_default().to_owned();
        state.file = Some(git_folder.join(FILE));
        state.save();
    }

    /// The header for `Execute`. Browsers reach the cluster at `origin`.
    pub(super) fn headers(&self, checkout: &Checkout, origin: &str) -> anyhow::Result<HeaderMap> {
        let mut state = lock(&self.state);
        state.link = format!("{origin}/i/{}", self.id);
        let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
        let pairs = [
            ("BUILD_URL", Some(state.call.job.clone())),
            ("REPO_URL", checkout.repository.clone()),
            ("BRANCH_NAME", checkout.branch()),
            ("COMMIT_SHA", checkout.commit.clone()),
            ("USER", env::var("USER").ok()),
            ("HOST", Some(host)),
            ("ROLE", ci_job::is_ci().then(|| "CI".to_owned())),
        ];
        let pairs =
            pairs.map(|(key, value)| (key, value.filter(|text| text.len() <= MAX_VALUE_BYTES)));
        let value = HeaderValue::try_from(serde_urlencoded::to_string(pairs)?)?;
        Ok(HeaderMap::from_iter([(HeaderName::from_static(CALL_ORIGIN_HEADER), value)]))
    }

    /// Notes that the cluster has answered `Execute`, and prints the link once.
    pub(super) fn accepted(&self) {
        let mut state = lock(&self.state);
        if !std::mem::replace(&mut state.call.is_accepted, true) {
            warn(&format!("this call is {}", state.link));
            state.update();
        }
    }

    /// Notes the exit code of `run`, or its own failure.
    pub(super) fn end(&self, ended: &anyhow::Result<i32>) {
        match ended {
            Ok(code) => self.end_with(*code, String::new()),
            Err(error) => self.end_with(OWN_FAILURE, format!("{error:#}")),
        }
    }

    fn end_with(&self, exit_code: i32, failure: String) {
        let mut state = lock(&self.state);
        state.call.exit_code = Some(exit_code);
        state.call.failure = failure;
        state.update();
    }
}

/// Notes that this process exits because its command line is invalid. If that is a `run`, `report`
/// would otherwise show the call before it, which may have passed.
pub fn record_usage_error(exit_code: i32) {
    if env::args_os().nth(1).is_some_and(|word| word == "run")
        && let Ok(Checkout { git_folder, commit, .. }) = Checkout::here()
    {
        let record = CallRecord::new(&["…".to_owned()]);
        record.begin(&git_folder, commit.as_deref(), &Job::here(&git_folder));
        // The parser's message may quote a secret.
        record.end_with(exit_code, "its command line is invalid".to_owned());
    }
}

impl State {
    /// Saves the call, unless a later one has begun in this checkout.
    fn update(&mut self) {
        if self.file.as_deref().and_then(read).is_some_and(|saved| saved.id == self.call.id) {
            self.save();
        }
    }

    /// If that fails, as on a full disk, the file goes, so that no earlier call counts as the
    /// latest.
    fn save(&mut self) {
        let Some(path) = &self.file else { return };
        self.call.latest_ms = Timestamp::now().0 / 1000;
        let json = serde_json::to_vec(&self.call).ok();
        if json.is_none_or(|json| state_file::replace(path, &json).is_err()) {
            let _read_only = fs::remove_file(path);
        }
    }
}

impl LocalCall {
    /// The job's latest call from the checkout with this git folder.
    pub(crate) fn latest(git_folder: &Path, job: &Job) -> Option<Self> {
        read(&git_folder.join(FILE)).filter(|call| call.job == job_name(job))
    }
}

/// The group of a job's calls in the list of builds.
pub(crate) fn job_name(job: &Job) -> String {
    format!("job-{}", job.id.get(..JOB_DIGITS).unwrap_or(&job.id))
}

fn read(path: &Path) -> Option<LocalCall> {
    serde_json::from_slice(&fs::read(path).ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_call_that_began_last_stays_the_latest_of_its_job() {
        let folder = tempfile::tempdir().unwrap();
        let mut job = Job::here(folder.path());
        let [first, second] = ["first", "second"].map(|it| CallRecord::new(&[it.into()]));
        first.begin(folder.path(), None, &job);
        second.begin(folder.path(), None, &job);
        second.end(&Err(anyhow::anyhow!("no node")));
        first.end(&Ok(0));
        let latest = LocalCall::latest(folder.path(), &job).unwrap();
        assert_eq!((&*latest.id, latest.exit_code), (second.id(), Some(OWN_FAILURE)));
        assert_eq!((&*latest.failure, latest.is_accepted), ("no node", false));
        job.id = "another".into();
        assert_eq!(LocalCall::latest(folder.path(), &job), None);
    }
}
