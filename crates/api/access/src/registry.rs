//! This node's copy of the [entries](crate::entries) that all nodes share.
//!
//! Each entry is an object of its own, so concurrent changes need no conditional writes and cannot undo each other.
//! After each change its node rewrites the *stamp*. Every node reads the stamp every few seconds, and lists the objects
//! if it has changed: a bucket bills a listing like twelve reads. While the store does not answer, the last copy stays
//! in force.
//!
//! Objects that somebody else deletes are reported as *losses*. A distrusted writer is stored again. A token is not,
//! because deleting its object is a way to revoke it.

use std::{
    collections::{BTreeMap, HashMap},
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bbb_sync::{lock, with_causes};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use object_store::{ObjectStore, ObjectStoreExt as _, path::Path};
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep, timeout},
};

use crate::{
    entries::{Distrusted, Entry, StoredToken, TokenHash, TokenKind, random_hex},
    error::Error,
    token::TokenKey,
};

/// The name of the stamp, which holds random digits.
const STAMP: &str = "changed";
/// How often the stamp is read.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The least time between two reads of it, however many unknown tokens arrive.
const MIN_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The objects are listed this often in any case: a node may have died before it wrote the stamp.
const LIST_INTERVAL: Duration = Duration::from_mins(5);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a request with an unknown token waits for a listing.
const MAX_WAIT: Duration = Duration::from_secs(5);
const CONCURRENT_READS: usize = 32;
/// The most losses that wait to be taken.
const MAX_LOSSES: usize = 1024;

/// The entries at one time.
#[derive(Default)]
pub(crate) struct Contents {
    pub(crate) tokens: HashMap<TokenHash, StoredToken>,
    /// Nodes that start at once each make one. The first signs, and all are accepted.
    pub(crate) keys: Vec<TokenKey>,
    pub(crate) distrusted: Vec<Distrusted>,
}

/// By object name; `None` for an object that this release cannot read.
type Objects = BTreeMap<String, Option<Entry>>;

pub(crate) struct Registry {
    store: Arc<dyn ObjectStore>,
    /// Locked from a request to the publication of its outcome, so that a slow listing cannot undo a newer change.
    objects: tokio::sync::Mutex<Objects>,
    contents: Mutex<Arc<Contents>>,
    /// Grows after each change of `contents`.
    version: AtomicU64,
    /// The start and the outcome of the last attempt to catch up.
    listed: watch::Sender<(Instant, Result<(), Error>)>,
    listing_wanted: Notify,
    losses: Mutex<Vec<String>>,
}

impl Registry {
    /// Reads all entries, and stores a secret if there is none.
    pub(crate) async fn open(store: Arc<dyn ObjectStore>) -> Result<Self, Error> {
        let registry = Self {
            store,
            objects: tokio::sync::Mutex::default(),
            contents: Mutex::default(),
            version: AtomicU64::new(0),
            listed: watch::Sender::new((Instant::now(), Ok(()))),
            listing_wanted: Notify::new(),
            losses: Mutex::default(),
        };
        registry.list().await?;
        registry.ensure_secret().await?;
        Ok(registry)
    }

    async fn ensure_secret(&self) -> Result<(), Error> {
        if self.contents().keys.is_empty() {
            let name = format!("secret-{}.json", random_hex::<8>());
            self.put(name, Entry::Secret(random_hex::<32>())).await?;
        }
        Ok(())
    }

    /// What was found deleted since the last call, in lowercase words for the operator.
    pub(crate) fn take_losses(&self) -> Vec<String> {
        std::mem::take(&mut lock(&self.losses))
    }

    pub(crate) fn contents(&self) -> Arc<Contents> {
        Arc::clone(&lock(&self.contents))
    }

    pub(crate) fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// Follows the store. Never returns.
    pub(crate) async fn run(&self) {
        let mut last_listing = None;
        loop {
            sleep(MIN_CHECK_INTERVAL).await;
            let _ =
                timeout(CHECK_INTERVAL - MIN_CHECK_INTERVAL, self.listing_wanted.notified()).await;
            let started = Instant::now();
            let outcome = self.list_if_changed(&mut last_listing).await;
            let (_, before) = self.listed.send_replace((started, outcome.clone()));
            if let (Ok(()), Err(error)) = (before, outcome) {
                tracing::warn!(%error, "Failed to read the stored tokens; keeping the known ones");
            }
        }
    }

    /// Waits until the copy has all that the store holds now. Needs [`Self::run`].
    pub(crate) async fn catch_up(&self) -> Result<Arc<Contents>, Error> {
        let asked = Instant::now();
        self.listing_wanted.notify_one();
        let mut listed = self.listed.subscribe();
        match timeout(MAX_WAIT, listed.wait_for(|(started, _)| *started >= asked)).await {
            Ok(Ok(listed)) => listed.1.clone().map(|()| self.contents()),
            _ => Err(no_answer()),
        }
    }

    pub(crate) async fn put(&self, name: String, entry: Entry) -> Result<(), Error> {
        let mut objects = self.objects.lock().await;
        self.write(&name, &entry).await?;
        objects.insert(name, Some(entry));
        self.publish(&objects);
        self.write_stamp().await
    }

    pub(crate) async fn put_distrusted(&self, distrusted: Distrusted) -> Result<(), Error> {
        // A number instead of a time orders the entries, because the nodes' clocks may differ.
        let number = self.objects.lock().await.keys().filter(|name| is_distrust(name)).count();
        self.put(
            format!("distrust-{number:010}-{}.json", random_hex::<4>()),
            Entry::Distrust(distrusted),
        )
        .await
    }

    pub(crate) async fn delete_token(&self, hash: TokenHash) -> Result<(), Error> {
        let name = hash.object_name();
        let mut objects = self.objects.lock().await;
        if let Some(Some(entry @ Entry::Token(StoredToken { kind: TokenKind::Named, .. }))) =
            objects.get(&name).cloned()
        {
            self.write(&hash.revocation_name(), &entry).await?;
            objects.insert(hash.revocation_name(), Some(entry));
        }
        answered(self.store.delete(&Path::from(&*name))).await?;
        objects.remove(&name);
        self.publish(&objects);
        self.write_stamp().await
    }

    async fn write(&self, name: &str, entry: &Entry) -> Result<(), Error> {
        let json = serde_json::to_vec(entry).map_err(|error| Error::Invalid(error.to_string()))?;
        answered(self.store.put(&name.into(), json.into())).await?.map(drop).ok_or_else(no_answer)
    }

    async fn write_stamp(&self) -> Result<(), Error> {
        answered(self.store.put(&STAMP.into(), random_hex::<16>().into())).await.map(drop)
    }

    /// `last` is the time of the last listing, and the stamp that was read before it.
    async fn list_if_changed(
        &self,
        last: &mut Option<(Instant, Option<Vec<u8>>)>,
    ) -> Result<(), Error> {
        let stamp = self.get(STAMP).await?;
        if last.as_ref().is_none_or(|(at, known)| *known != stamp || at.elapsed() > LIST_INTERVAL) {
            self.list().await?;
            self.ensure_secret().await?;
            *last = Some((Instant::now(), stamp));
        }
        Ok(())
    }

    async fn get(&self, name: &str) -> Result<Option<Vec<u8>>, Error> {
        answered(async { Ok(self.store.get(&name.into()).await?.bytes().await?.into()) }).await
    }

    async fn list(&self) -> Result<(), Error> {
        let mut objects = self.objects.lock().await;
        let listing = self.store.list(None).map_ok(|meta| meta.location.to_string());
        let mut names: Vec<_> = answered(listing.try_collect()).await?.unwrap_or_default();
        names.sort_unstable();
        let gone = objects.iter().filter(|(name, _)| names.binary_search(name).is_err());
        let gone: Vec<_> =
            gone.filter_map(|(name, entry)| Some((name.clone(), entry.clone()?))).collect();
        let known = objects.len();
        // A missing object brings no distrusted results back: an unmounted share looks the same.
        objects.retain(|name, _| is_distrust(name) || names.binary_search(name).is_ok());
        if objects.len() < known {
            self.publish(&objects);
        }
        let handled = self.handle_gone(gone).await;
        names.retain(|name| name != STAMP && !objects.contains_key(name));
        let reads = stream::iter(names).map(|name| self.read(name));
        let new: Vec<_> = reads.buffer_unordered(CONCURRENT_READS).try_collect().await?;
        if !new.is_empty() {
            objects.extend(new.into_iter().flatten());
            self.publish(&objects);
        }
        handled
    }

    /// Notes the losses among the entries that a listing lacked, and stores those again that must stay.
    async fn handle_gone(&self, gone: Vec<(String, Entry)>) -> Result<(), Error> {
        for (name, entry) in &gone {
            let loss = match (entry, TokenHash::of_object(name)) {
                (Entry::Token(token @ StoredToken { kind: TokenKind::Named, .. }), Some(hash)) => {
                    if let Ok(Some(_)) = self.get(&hash.revocation_name()).await {
                        continue;
                    }
                    format!("the token {} is gone, and is refused", token.name)
                }
                (Entry::Token(_), _) => continue,
                (Entry::Secret(_), _) => "a key for sessions and share links is gone".to_owned(),
                (Entry::Distrust(writer), _) => format!(
                    "the distrust of the {} {} was deleted, and stays in force",
                    writer.kind, writer.name
                ),
            };
            let mut losses = lock(&self.losses);
            if losses.len() < MAX_LOSSES {
                losses.push(loss);
            }
        }
        for (name, entry) in gone.iter().filter(|(name, _)| is_distrust(name)) {
            self.write(name, entry).await?;
            self.write_stamp().await?;
        }
        Ok(())
    }

    /// `None` if the object was deleted after the listing.
    async fn read(&self, name: String) -> Result<Option<(String, Option<Entry>)>, Error> {
        let Some(bytes) = self.get(&name).await? else { return Ok(None) };
        let entry = serde_json::from_slice(&bytes).ok();
        if entry.is_none() {
            tracing::warn!(name, "An object among the stored tokens is unreadable; ignoring it");
        }
        Ok(Some((name, entry)))
    }

    fn publish(&self, objects: &Objects) {
        let mut contents = Contents::default();
        let mut distrusted = BTreeMap::new();
        for (name, entry) in objects {
            match entry {
                Some(Entry::Token(token)) => {
                    let hash = TokenHash::of_object(name)
                        .filter(|hash| objects.get(&hash.revocation_name()) != Some(entry));
                    contents.tokens.extend(hash.map(|hash| (hash, token.clone())));
                }
                Some(Entry::Secret(secret)) => {
                    contents.keys.push(TokenKey::derive(secret.as_bytes()));
                }
                Some(Entry::Distrust(writer)) => {
                    distrusted.insert((writer.kind, &writer.name), writer);
                }
                None => {}
            }
        }
        contents.distrusted =
            distrusted.into_values().filter(|it| it.before_ns > 0).cloned().collect();
        *lock(&self.contents) = Arc::new(contents);
        self.version.fetch_add(1, Ordering::Release);
    }
}

fn is_distrust(name: &str) -> bool {
    name.starts_with("distrust-")
}

/// The outcome of a request to the store; `None` if its object does not exist.
async fn answered<T>(
    request: impl Future<Output = object_store::Result<T>>,
) -> Result<Option<T>, Error> {
    match timeout(REQUEST_TIMEOUT, request).await.map_err(|_| no_answer())? {
        Ok(value) => Ok(Some(value)),
        Err(object_store::Error::NotFound { .. }) => Ok(None),
        Err(error) => {
            tracing::info!(error = with_causes(&error), "A request to the store of tokens failed");
            // The cause can name the bucket, and clients without a credential get this message.
            Err(Error::Unavailable("the store of tokens is unavailable".to_owned()))
        }
    }
}

fn no_answer() -> Error {
    Error::Unavailable("the store of tokens did not answer in time".to_owned())
}

#[cfg(test)]
mod tests {
    use object_store::memory::InMemory;

    use super::*;
    use crate::WriterKind;

    fn token(name: &str) -> Entry {
        let (name, created_by) = (name.to_owned(), String::new());
        Entry::Token(StoredToken {
            kind: TokenKind::Named,
            name,
            created: 1,
            created_by,
            expires: None,
            person: None,
        })
    }

    #[tokio::test]
    async fn a_revocation_is_no_loss_and_outlasts_a_restored_backup() {
        let store = Arc::new(InMemory::new());
        let hash = TokenHash::of("leaked");
        let first = Registry::open(store.clone()).await.unwrap();
        first.put(hash.object_name(), token("leaked")).await.unwrap();
        let second = Registry::open(store.clone()).await.unwrap();
        first.delete_token(hash).await.unwrap();
        second.list().await.unwrap();
        assert_eq!((second.contents().tokens.len(), second.take_losses()), (0, vec![]));
        first.write(&hash.object_name(), &token("leaked")).await.unwrap();
        assert_eq!(Registry::open(store).await.unwrap().contents().tokens.len(), 0);
    }

    #[tokio::test]
    async fn deleted_entries_are_reported_and_a_distrusted_writer_is_stored_again() {
        let store = Arc::new(InMemory::new());
        let registry = Registry::open(store.clone()).await.unwrap();
        let writer = Distrusted { kind: WriterKind::Node, name: "w".into(), before_ns: 1 };
        registry.put_distrusted(writer.clone()).await.unwrap();
        registry.put(TokenHash::of("ci").object_name(), token("ci")).await.unwrap();
        let all = store.list(None).map_ok(|meta| meta.location).boxed();
        store.delete_stream(all).try_collect::<Vec<_>>().await.unwrap();
        registry.list_if_changed(&mut None).await.unwrap();
        let expected = [
            "the distrust of the node w was deleted, and stays in force",
            "a key for sessions and share links is gone",
            "the token ci is gone, and is refused",
        ];
        assert_eq!(registry.take_losses(), expected);
        assert_eq!((registry.contents().keys.len(), registry.contents().tokens.len()), (1, 0));
        assert_eq!(Registry::open(store).await.unwrap().contents().distrusted, [writer]);
    }
}
