//! What upkeep remembers about a build, in `summary.json`.

use std::collections::{BTreeSet, HashMap};

use bbb_digest::{Digest, InstanceName};
use serde::{Deserialize, Serialize};

use crate::{error::Error, keys::BuildKey, model::File, store::Store};

#[derive(Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Summary {
    pub stream: String,
    /// The time of the recorded row of the invocation.
    pub row_us: i64,
    /// Whether that row was made from all events.
    pub whole: bool,
    /// Whether the rows of targets and tests were recorded.
    pub closed: bool,
    /// The URIs of the blobs to renew.
    pub files: BTreeSet<String>,
}

impl Summary {
    pub(super) async fn read(store: &Store, key: &BuildKey) -> Result<Option<Self>, Error> {
        match store.get(&key.summary()).await {
            Err(error) if error.is_not_found() => Ok(None),
            bytes => Ok(serde_json::from_slice(&bytes?).ok()),
        }
    }

    pub(super) async fn write(&self, store: &Store, key: &BuildKey) -> Result<(), Error> {
        // Strings and numbers always serialize.
        let json = serde_json::to_vec(self).unwrap_or_default();
        // A failed write may still have happened, and a retry would then skip the rows.
        store.put_or_spool(&key.summary(), json.into()).await
    }

    pub(super) fn into_blobs(self) -> HashMap<InstanceName, Vec<Digest>> {
        let mut blobs = HashMap::<_, Vec<_>>::new();
        let files = self.files.into_iter().map(|uri| File { uri, ..File::default() });
        for (instance, digest) in files.filter_map(|file| file.blob()) {
            blobs.entry(instance).or_default().push(digest);
        }
        blobs
    }
}
