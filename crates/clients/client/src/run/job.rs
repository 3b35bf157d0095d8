//! Names the *job* of a call, whose calls share a runner: the CI job, or else this checkout on this
//! machine. Small files in the git folder remember the checkout and the job's latest call, and show
//! whether a call is running.

use std::{
    fs::{self, File, TryLockError},
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use bbb_digest::{Digest, Function};

use super::state_file;
use crate::{age, boot_id, ci_job};

/// Holds a random number, which tells apart two containers that look the same.
const CHECKOUT_FILE: &str = "bbb-checkout";

/// Has a file for each job, with the id of its latest call. A running step of a CI job locks it.
const JOBS_FOLDER: &str = "bbb-jobs";

/// No CI job pauses for so long.
const MAX_JOB_AGE: Duration = Duration::from_hours(7 * 24);

pub(crate) struct Job {
    /// A hash.
    pub(crate) id: String,
    /// Whether it is a CI job that its variables name.
    pub(crate) is_ci: bool,
    /// Names this checkout on this machine. Nobody can derive it from `id`.
    pub(super) checkout: String,
    git_folder: PathBuf,
}

impl Job {
    /// The job of the checkout whose own git folder is at this absolute path.
    pub(crate) fn here(git_folder: &Path) -> Self {
        let checkout = checkout_id(git_folder);
        let of_ci = ci_job::id();
        let is_ci = of_ci.is_some();
        let id = of_ci.unwrap_or_else(|| hash(checkout.as_bytes()));
        Self { id, is_ci, checkout, git_folder: git_folder.to_owned() }
    }

    /// Refuses a call in CI that could miss the files of an earlier step, or find those of another
    /// job. The call counts as running until the returned file is closed.
    pub(super) fn begin_step(&self) -> anyhow::Result<Option<File>> {
        anyhow::ensure!(
            self.is_ci || !ci_job::is_ci(),
            "no variable tells this CI job from other jobs; set BBB_JOB to a value that only this \
             job has, and that all its steps share. Outside of CI, unset CI, and give the command \
             --env=CI=true"
        );
        // A read-only git folder, or one without locks, cannot show another call.
        let Some(file) = self.open_file().filter(|_| self.is_ci) else { return Ok(None) };
        anyhow::ensure!(
            !matches!(file.try_lock(), Err(TryLockError::WouldBlock)),
            "another call of this job is running, and a job's steps share one runner; wait for that \
             call, or make this one a job of its own with another BBB_JOB"
        );
        Ok(Some(file))
    }

    /// Also removes the files of old jobs.
    fn open_file(&self) -> Option<File> {
        let folder = self.git_folder.join(JOBS_FOLDER);
        fs::create_dir_all(&folder).ok()?;
        for path in fs::read_dir(folder).ok()?.flatten().map(|entry| entry.path()) {
            if age(&path).is_some_and(|age| age > MAX_JOB_AGE) {
                let _absent = fs::remove_file(path);
            }
        }
        File::options().append(true).create(true).open(self.path()).ok()
    }

    fn path(&self) -> PathBuf {
        self.git_folder.join(JOBS_FOLDER).join(&self.id)
    }

    /// The id of the job's latest call from this checkout whose command has started.
    pub(crate) fn previous_call(&self) -> Option<String> {
        fs::read_to_string(self.path()).ok().filter(|id| !id.is_empty())
    }

    /// Makes `call` the next one's [`Self::previous_call`]. In a read-only git folder, the next
    /// call counts as the job's first.
    pub(super) fn remember(&self, call: &str) {
        // The file is written in place, because it carries the lock.
        let _read_only = fs::write(self.path(), call);
    }
}

/// A copy of the checkout, also one in an image, has the same random number. So the folder's place
/// and the running kernel count too.
fn checkout_id(git_folder: &Path) -> String {
    let path = git_folder.join(CHECKOUT_FILE);
    if !path.exists() {
        // Of two first calls, both read the file that was written first.
        let _exists = state_file::create(&path, &rand::random::<[u8; 16]>());
    }
    let place = git_folder.metadata().map(|found| [found.dev(), found.ino()]).unwrap_or_default();
    let parts = [
        &*fs::read(path).unwrap_or_default(),
        boot_id().as_bytes(),
        place.map(u64::to_be_bytes).as_flattened(),
        git_folder.as_os_str().as_encoded_bytes(),
    ]
    .concat();
    hash(&parts)
}

fn hash(bytes: &[u8]) -> String {
    Digest::of(Function::Sha256, bytes).hex().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_checkout_keeps_its_id_and_a_copy_or_a_new_clone_gets_another() {
        let [original, copy] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let first = checkout_id(original.path());
        assert_eq!(checkout_id(original.path()), first);
        fs::rename(original.path().join(CHECKOUT_FILE), copy.path().join(CHECKOUT_FILE)).unwrap();
        assert_ne!(checkout_id(copy.path()), first);
        assert_ne!(checkout_id(original.path()), first);
    }

    #[test]
    fn only_the_same_job_has_a_previous_call() {
        let folder = tempfile::tempdir().unwrap();
        let job = |id: &str| Job { id: id.into(), ..Job::here(folder.path()) };
        for (id, call) in [("12", "call"), ("13", "other")] {
            job(id).open_file().unwrap();
            job(id).remember(call);
        }
        assert_eq!(job("12").previous_call().as_deref(), Some("call"));
        assert_eq!(job("1").previous_call(), None);
    }
}
