//! Chooses the name of a node without `--node_name`, and stores it in `--cache_dir`. The name
//! decides which blobs the node owns, so it should survive a restart.
//!
//! A copy of the folder at another path, or on a machine with another name or id, starts under a
//! new name: of two nodes with one name, only one is a member.

use std::{
    fs,
    path::{Path, PathBuf},
};

use bbb_digest::{Digest, Function};

use super::{machine::Machine, values};

/// Its two lines are the name, and a hash of the host name, machine id and folder for which it was
/// chosen.
const FILE: &str = "default_node_name";

/// The name of a node without `--node_name`, and the file that records it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct DefaultName {
    pub(super) name: String,
    /// Whether an earlier start has chosen it.
    pub(super) is_remembered: bool,
    path: PathBuf,
    location_hash: String,
}

impl DefaultName {
    /// The remembered name, or else a new one. `cache_dir` need not exist.
    pub(super) fn of(cache_dir: &Path, machine: &Machine) -> Self {
        let folder: PathBuf = cache_dir.components().collect();
        let location_hash = format!("{}\n{}\n{}", machine.host_name, machine.id, folder.display());
        let location_hash =
            Digest::of(Function::Sha256, location_hash.as_bytes()).hex().to_string();
        let path = cache_dir.join(FILE);
        let text = fs::read_to_string(&path).unwrap_or_default();
        let remembered = text.strip_suffix(&format!("\n{location_hash}\n"));
        let remembered = remembered.and_then(|name| values::name(name).ok());
        let is_remembered = remembered.is_some();
        Self {
            name: remembered.unwrap_or_else(|| machine.node_name()),
            is_remembered,
            path,
            location_hash,
        }
    }

    /// Keeps the name for later starts. The store must be open, so that the folder is this node's.
    pub(super) fn remember(&self) {
        if !self.is_remembered
            && let Err(error) =
                fs::write(&self.path, format!("{}\n{}\n", self.name, self.location_hash))
        {
            tracing::info!(%error, "Failed to store the node's name; the next start chooses another");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_lasts_in_its_folder_but_not_in_a_copy() {
        let [folder, copy] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let name = |folder: &Path, host: &str, id: &str, name_suffix: &str| {
            let [host_name, id, name_suffix] = [host, id, name_suffix].map(str::to_owned);
            DefaultName::of(folder, &Machine { host_name, id, name_suffix, ..Machine::default() })
        };
        name(folder.path(), "a", "1", "first").remember();
        fs::copy(folder.path().join(FILE), copy.path().join(FILE)).unwrap();
        assert_eq!(name(folder.path(), "a", "1", "new").name, "a-first");
        assert_eq!(name(copy.path(), "a", "1", "new").name, "a-new");
        assert_eq!(name(folder.path(), "b", "1", "new").name, "b-new");
        assert_eq!(name(folder.path(), "a", "2", "new").name, "a-new");
    }
}
