//! The disk cache of `gocacheprog`, from which Go reads outputs: `actions/ID` describes an output,
//! and `blobs/HASH` is its content. Several processes may share the folder, because files are
//! renamed into place.

use std::{
    env,
    fs::{self, File},
    io::{Read, Write as _},
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use anyhow::Context as _;
use bbb_digest::{Digest, Function, Hasher};
use bbb_tool_wire::go::Output;

use crate::{
    age,
    destination::{cannot_write, temporary_beside},
};

/// As in Go's own cache, a file is removed after five days without use, and that is checked once a
/// day.
const MAX_UNUSED: Duration = Duration::from_hours(5 * 24);
const TRIM_EVERY: Duration = Duration::from_hours(24);
/// A file's time is its last use, to this precision.
const TOUCH_EVERY: Duration = Duration::from_hours(1);
/// How long after a failed call later Go commands use a short timeout and no retries.
const OUTAGE_TTL: Duration = Duration::from_mins(2);
const FOLDERS: [&str; 2] = ["actions", "blobs"];

pub(super) struct LocalCache(PathBuf);

/// A file whose time is that of a cluster's last outage. If it cannot be written, the next Go
/// command waits for the full timeout again.
pub(super) struct OutageMark(PathBuf);

impl OutageMark {
    pub(super) fn is_recent(&self) -> bool {
        age(&self.0).is_some_and(|age| age < OUTAGE_TTL)
    }

    /// Records an outage. A recent mark is not renewed: calls have a short timeout while it lasts,
    /// so a cluster that is only slow would never be used again.
    pub(super) fn set(&self) {
        if !self.is_recent() {
            let _waits_again = fs::write(&self.0, "\n");
        }
    }

    pub(super) fn clear(&self) {
        let _absent = fs::remove_file(&self.0);
    }
}

impl LocalCache {
    pub(super) fn open(folder: Option<PathBuf>) -> anyhow::Result<Self> {
        let variable = |name| env::var_os(name).filter(|it| !it.is_empty()).map(PathBuf::from);
        let caches = variable("XDG_CACHE_HOME").or_else(|| Some(variable("HOME")?.join(".cache")));
        let folder = folder.or_else(|| Some(caches?.join("buildbuildbuild/go")));
        let folder = std::path::absolute(folder.context("HOME is not set: give --dir")?)?;
        anyhow::ensure!(folder.to_str().is_some(), "--dir is not UTF-8");
        for name in FOLDERS {
            fs::create_dir_all(folder.join(name)).with_context(|| cannot_write(&folder))?;
        }
        Ok(Self(folder))
    }

    pub(super) fn outage_mark(&self, origin: &str) -> OutageMark {
        let hash = Digest::of(Function::Sha256, origin.as_bytes()).hex();
        OutageMark(self.0.join(format!("outage-{}", &hash.as_str()[..16])))
    }

    /// The output of an action, and its file.
    pub(super) fn get(&self, action: &str) -> Option<(Output, PathBuf)> {
        let path = self.0.join("actions").join(action);
        let output: Output = serde_json::from_slice(&fs::read(&path).ok()?).ok()?;
        let digest = output.blob.digest().ok()?;
        touch(&path);
        self.use_blob(digest).then(|| (output, self.blob_path(digest)))
    }

    /// Stores the description of an output whose blob is here, and returns the blob's file.
    pub(super) fn put(&self, output: &Output) -> anyhow::Result<PathBuf> {
        let path = self.0.join("actions").join(&output.action);
        let mut file = temporary_beside(&path)?;
        file.write_all(&serde_json::to_vec(output)?).with_context(|| cannot_write(&path))?;
        file.persist(&path).with_context(|| cannot_write(&path))?;
        Ok(self.blob_path(output.blob.digest()?))
    }

    pub(super) fn add_blob(&self, content: &mut dyn Read) -> anyhow::Result<Digest> {
        let failed = || cannot_write(&self.0);
        let mut file =
            tempfile::NamedTempFile::new_in(self.0.join("blobs")).with_context(failed)?;
        let mut hasher = Hasher::new(Function::Sha256, 0);
        let mut buffer = Vec::new();
        while content.take(256 << 10).read_to_end(&mut buffer)? > 0 {
            hasher.update(&buffer);
            file.write_all(&buffer).with_context(failed)?;
            buffer.clear();
        }
        let digest = hasher.finish();
        file.persist(self.blob_path(digest)).with_context(failed)?;
        Ok(digest)
    }

    /// Whether the blob is here. Counts as a use.
    pub(super) fn use_blob(&self, digest: Digest) -> bool {
        let path = self.blob_path(digest);
        touch(&path);
        path.metadata().is_ok_and(|metadata| metadata.len() == digest.size_bytes())
    }

    pub(super) fn blob_path(&self, digest: Digest) -> PathBuf {
        self.0.join("blobs").join(digest.hex().as_str())
    }

    /// Removes unused files. A failure only leaves them there.
    pub(super) fn trim(&self) {
        let mark = self.0.join("trimmed");
        if age(&mark).is_some_and(|age| age < TRIM_EVERY) || fs::write(mark, "\n").is_err() {
            return;
        }
        let folders = FOLDERS.iter().filter_map(|name| fs::read_dir(self.0.join(name)).ok());
        for path in folders.flatten().flatten().map(|entry| entry.path()) {
            if age(&path).is_some_and(|age| age > MAX_UNUSED) {
                let _stays = fs::remove_file(path);
            }
        }
    }
}

fn touch(path: &Path) {
    if age(path).is_some_and(|age| age > TOUCH_EVERY) {
        let _trimmed_early = File::open(path).and_then(|file| file.set_modified(SystemTime::now()));
    }
}
