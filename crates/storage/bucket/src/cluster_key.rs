//! The key of a cluster whose operator has given it none
//! (docs/adr/0151-the-cluster-keeps-its-key-in-the-bucket.md).
//!
//! ```text
//! <prefix>/cluster-key/v1/key                  the key, as a line of text
//! <prefix>/cluster-key/v1/rounds/ROUND-ID      a key that a node has proposed in a round
//! ```
//!
//! Nodes that start at once must agree on one key, and some stores have no conditional writes. So
//! they race through rounds, as in "Fast deterministic consensus in a noisy environment" (Aspnes,
//! 2000). A node adopts a key that is in its round already, and otherwise adds its own. If the
//! round before then has no other key, no other can enter this round any more, and the key is
//! decided. That needs only listings that show each completed write. No node waits for another.

use std::{sync::Arc, time::Duration};

use bbb_bucket_client::{
    BucketSettings, connect,
    retry::{Failure, unless_full},
    store::BucketClient,
};
use bbb_digest::{Digest, Function};
use bbb_store::Result;
use bbb_sync::Backoff;
use bytes::Bytes;
use futures::TryStreamExt as _;
use object_store::path::Path;
use tokio::time::sleep;

use super::{Bucket, bucket::unavailable};

const MAX_KEY_BYTES: u64 = 1024;
/// Two rounds are enough for a single node, and a few more for any number.
const MAX_ROUNDS: u32 = 100;
/// Nodes that keep pace with each other would race for ever without a random pause.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(2));

/// The objects of one bucket's key.
struct KeyFolder<'a> {
    store: &'a Arc<BucketClient>,
    root: Path,
}

impl Bucket {
    /// The folder of the cluster's key, relative to the prefix.
    pub const CLUSTER_KEY_FOLDER: &str = "cluster-key/v1";

    /// The cluster's key. If the bucket has none, it gets the `proposal` of this node or of
    /// another. `None` if the bucket is too full for that.
    ///
    /// # Errors
    /// `Error::Unavailable` on any fault.
    pub async fn cluster_key(&self, proposal: Bytes) -> Result<Option<Bytes>> {
        let agreed = KeyFolder::new(&self.store, &self.settings).agree(proposal).await;
        unless_full(agreed).map_err(|failure| unavailable("agreeing on the cluster's key", failure))
    }
}

/// The cluster's key, for a command that changes nothing. `None` if there is none, or the bucket
/// cannot be read.
pub async fn stored_cluster_key(settings: &BucketSettings) -> Option<Bytes> {
    let store = Arc::new(BucketClient::new(connect::connect(settings).ok()?, settings.deadline));
    KeyFolder::new(&store, settings).decided().await.ok()?
}

impl<'a> KeyFolder<'a> {
    fn new(store: &'a Arc<BucketClient>, settings: &BucketSettings) -> Self {
        let folder = Path::from(Bucket::CLUSTER_KEY_FOLDER);
        Self { store, root: settings.location.prefix().parts().chain(folder.parts()).collect() }
    }

    async fn agree(&self, mut preferred: Bytes) -> Result<Bytes, Failure> {
        for round in 1..=MAX_ROUNDS {
            if let Some(key) = self.decided().await? {
                return Ok(key);
            }
            match in_round(&self.proposals().await?, round).min() {
                Some(id) => preferred = self.read(round, id).await?,
                None => self.put(&self.proposal(round, &id_of(&preferred)), &preferred).await?,
            }
            let proposals = self.proposals().await?;
            let own_id = id_of(&preferred);
            if round > 1 && in_round(&proposals, round - 1).all(|id| id == own_id) {
                self.put(&self.root.clone().join("key"), &preferred).await?;
                return Ok(preferred);
            }
            if round > 1 {
                sleep(BACKOFF.jittered(round - 2)).await;
            }
        }
        Err(Failure::unknown("the bucket's listings do not show what was written"))
    }

    async fn decided(&self) -> Result<Option<Bytes>, Failure> {
        self.store.get_confirmed(&self.root.clone().join("key"), MAX_KEY_BYTES, None).await
    }

    /// The names of the objects of all rounds.
    async fn proposals(&self) -> Result<Vec<String>, Failure> {
        let objects = self.store.list(self.root.clone().join("rounds"));
        let names = objects.map_ok(|meta| meta.location.filename().unwrap_or_default().to_owned());
        names.try_collect().await
    }

    async fn read(&self, round: u32, id: &str) -> Result<Bytes, Failure> {
        let key = self.store.get_confirmed(&self.proposal(round, id), MAX_KEY_BYTES, None).await?;
        key.ok_or(Failure::Missing)
    }

    async fn put(&self, object: &Path, key: &Bytes) -> Result<(), Failure> {
        self.store.put(object, key.clone().into()).await
    }

    fn proposal(&self, round: u32, id: &str) -> Path {
        self.root.clone().join("rounds").join(format!("{round}-{id}"))
    }
}

/// Names a key without revealing it, because servers log the names of objects.
fn id_of(key: &[u8]) -> String {
    Digest::of(Function::Sha256, key).hex().as_str()[..32].to_owned()
}

/// The ids of the keys in `round`.
fn in_round(proposals: &[String], round: u32) -> impl Iterator<Item = &str> {
    let parts = proposals.iter().filter_map(|name| name.split_once('-'));
    parts.filter(move |(number, _)| number.parse() == Ok(round)).map(|(_, id)| id)
}
