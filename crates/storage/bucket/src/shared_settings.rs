//! Small objects that all nodes of a bucket obey, and that never expire: the settings, stored as
//! `<prefix>/v1/meta/<name>`, and folders such as that of the tokens. A node that cannot read the
//! bucket reads them through its peers.

use std::sync::Arc;

use bbb_bucket_client::peer_reads::BucketPeers;
use bbb_store::Result;
use bbb_sync::lock;
use bytes::Bytes;
use futures::{TryFutureExt as _, TryStreamExt as _};
use object_store::{
    GetResult, ObjectMeta, ObjectStore, ObjectStoreExt as _, path::Path, prefix::PrefixStore,
};

use super::{Bucket, bucket::unavailable};

/// The largest value that is read.
const MAX_VALUE_BYTES: u64 = 4096;
/// The largest object that is read for a peer. A session with a person's claims is the largest.
const MAX_OBJECT_BYTES: u64 = 1 << 20;

impl Bucket {
    /// The folder of the settings, relative to the prefix.
    pub const SETTINGS_FOLDER: &str = "v1/meta";

    /// Reads a shared setting, or returns `None` if there is none. `name` consists of letters,
    /// digits and `-`.
    ///
    /// # Errors
    /// `Error::Unavailable` on any fault.
    pub async fn read_setting(&self, name: &'static str) -> Result<Option<Bytes>> {
        let previous = lock(&self.last_read_settings).get(name).cloned();
        let key = self.keys.meta(name);
        let own = self.store.get_confirmed(&key, MAX_VALUE_BYTES, previous);
        let read = self.peers.get(&format!("{}/{name}", Self::SETTINGS_FOLDER), own).await;
        let value = read.map_err(|failure| unavailable("reading a setting", failure))?;
        if let Some(value) = &value {
            lock(&self.last_read_settings).insert(name, value.clone());
        }
        Ok(value)
    }

    /// Replaces a shared setting. The last writer wins.
    ///
    /// # Errors
    /// `Error::Unavailable` on any fault. The value may have been written.
    pub async fn write_setting(&self, name: &str, value: Bytes) -> Result<()> {
        let written = self.store.put(&self.keys.meta(name), value.into()).await;
        written.map_err(|failure| unavailable("writing a setting", failure))
    }

    /// The objects in the folder `root`. As for [`Self::objects`], requests are not counted.
    pub fn shared_folder(&self, root: &'static str) -> Arc<dyn ObjectStore> {
        self.peers.around(Arc::new(PrefixStore::new(self.objects(), self.key(root))), root)
    }

    /// Has reads of settings and of shared folders fall back on `peers`. Only the first call has an
    /// effect.
    pub fn set_peers(&self, peers: Box<dyn BucketPeers>) {
        self.peers.set(peers);
    }

    /// Answers [`BucketPeers::get`] from the bucket alone.
    ///
    /// # Errors
    /// `Error::Unavailable` on any fault.
    pub async fn read_for_peer(&self, name: &str) -> Result<Option<Bytes>> {
        let read = self.store.get_confirmed(&self.key(name), MAX_OBJECT_BYTES, None).await;
        read.map_err(|failure| unavailable("reading for a peer", failure))
    }

    /// Answers [`BucketPeers::poll_leader`]. As for [`Self::objects`], requests are not
    /// counted.
    ///
    /// # Errors
    /// The store's.
    pub async fn poll_for_peer(&self, name: &str) -> object_store::Result<Option<Bytes>> {
        let read = async {
            match self.objects().get(&self.key(name)).and_then(GetResult::bytes).await {
                Err(object_store::Error::NotFound { .. }) => Ok(None),
                read => read.map(Some),
            }
        };
        self.peers.recent(name, read).await
    }

    /// Answers [`BucketPeers::list`] from the bucket alone.
    ///
    /// # Errors
    /// `Error::Unavailable` on any fault.
    pub async fn list_for_peer(&self, folder: &str) -> Result<Vec<String>> {
        let folder = self.key(folder);
        let name = |meta: ObjectMeta| {
            Path::from_iter(meta.location.parts().skip(folder.parts().count())).to_string()
        };
        let names = self.store.list(folder.clone()).map_ok(name).try_collect().await;
        names.map_err(|failure| unavailable("listing for a peer", failure))
    }
}
