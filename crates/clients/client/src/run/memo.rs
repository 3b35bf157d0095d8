//! Remembers in the git folder what git has computed for earlier calls, such as packs. Each value
//! is a file that is named after the hash of all that it depends on, and may be deleted at any
//! time.

use std::{
    fs::{self, File},
    io::{self, Read as _},
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use bbb_digest::{Function, Hasher};

use super::state_file;

const FOLDER_NAME: &str = "bbb-memo-v1";

/// How long a value stays after its last use, for a caller who switches between branches.
const LIFETIME: Duration = Duration::from_secs(600);

pub(super) struct Memo(PathBuf);

impl Memo {
    pub(super) fn of(git_folder: &Path) -> Self {
        Self(git_folder.join(FOLDER_NAME))
    }

    /// The value for `key`. A failure to store it costs the next call some time, and nothing else.
    pub(super) fn get(
        &self,
        key: &[&str],
        compute: impl FnOnce() -> anyhow::Result<Vec<u8>>,
    ) -> anyhow::Result<Vec<u8>> {
        let mut hasher = Hasher::new(Function::Sha256, /* size_bytes */ 0);
        for part in key {
            hasher.update(&part.len().to_be_bytes());
            hasher.update(part.as_bytes());
        }
        let path = self.0.join(hasher.finish().hex().as_str());
        read(&path).or_else(|_| compute().inspect(|value| drop(self.add(&path, value))))
    }

    fn add(&self, path: &Path, value: &[u8]) -> io::Result<()> {
        fs::create_dir_all(&self.0)?;
        state_file::replace_synced(path, value)
    }

    /// Removes the values that no call has used lately.
    pub(super) fn prune(&self) {
        for path in fs::read_dir(&self.0).into_iter().flatten().flatten().map(|entry| entry.path())
        {
            if crate::age(&path).is_some_and(|age| age > LIFETIME) {
                let _ = fs::remove_file(path);
            }
        }
    }
}

fn read(path: &Path) -> io::Result<Vec<u8>> {
    let mut file = File::open(path)?;
    let mut value = Vec::new();
    file.read_to_end(&mut value)?;
    // In a read-only folder, nothing is pruned either.
    let _ = file.set_modified(SystemTime::now());
    Ok(value)
}
