//! Keeps this node's copy of the cluster's tokens, signing keys and distrusted writers
//! ([entries](crate::entries)) in step with the bucket, as a [`SyncedList`].
//!
//! A node that changes an entry also rewrites one small object, the change stamp. Every node polls
//! the stamp, and lists the entries when it has changed, because a bucket bills a listing like
//! twelve reads. While the store does not answer, the last copy stays in force.
//!
//! Entries that another program deletes are reported to the operator. A distrusted writer and a
//! revocation are stored again. A token is not, because deleting its object is a way to revoke it.

mod expiry;
mod keys;
mod revocations;
mod rules;

use std::{
    collections::{BTreeMap, HashMap},
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bbb_sync::{Backoff, lock, with_causes};
use bbb_synced_list::{ObjectFolder, SyncedList};
use object_store::ObjectStore;
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep, timeout},
};

use self::rules::{CHANGE_STAMP, EntryList, EntryRules, is_revoked};
use crate::{
    Error,
    entries::{
        AccessEntry, DistrustedWriter, StoredToken, TokenHash, TokenKind, WriterKind, now,
        random_hex,
    },
    identity::qualified_name,
    signed_token::SigningKey,
};

/// How often the stamp is polled. The answer may be 4 seconds old, so a change takes up to 5.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The least time between two reads of it, however many unknown tokens arrive.
const MIN_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The objects are listed this often in any case: a node may have died before it wrote the stamp.
const LIST_INTERVAL: Duration = Duration::from_mins(5);
/// How long a request with an unknown token waits for a listing.
const MAX_WAIT: Duration = Duration::from_secs(5);
/// How often the first listing is retried. The store itself does not retry, and a single fault must
/// not keep a node from starting.
const START_RETRIES: u32 = 8;
const START_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(4));
/// The most messages about deleted entries that wait for `take_losses`.
const MAX_LOSSES: usize = 1024;

/// The entries at one time.
#[derive(Default)]
pub(crate) struct AccessSnapshot {
    pub(crate) tokens: HashMap<TokenHash, StoredToken>,
    pub(crate) revoked: HashMap<TokenHash, StoredToken>,
    /// The signing keys. Nodes that start at the same time each create one; the first signs, and
    /// all are accepted.
    pub(crate) keys: Vec<SigningKey>,
    pub(crate) distrusted: Vec<DistrustedWriter>,
}

/// The stored entries, with an in-memory snapshot from which requests are answered.
pub(crate) struct AccessStore {
    store: ObjectFolder,
    /// The time of the last listing, and the stamp that was read before it.
    last_listing: Mutex<Option<(Instant, Option<Vec<u8>>)>>,
    /// Stays locked from a request to the store until `snapshot` reflects its outcome, so that a
    /// slow listing cannot undo a newer change.
    objects: tokio::sync::Mutex<EntryList>,
    snapshot: Mutex<Arc<AccessSnapshot>>,
    /// Grows after each change of `snapshot`.
    version: AtomicU64,
    /// The start and the outcome of the last attempt to catch up.
    last_poll: watch::Sender<(Instant, Result<(), Error>)>,
    poll_requested: Notify,
    losses: Mutex<Vec<String>>,
}

impl AccessStore {
    /// Reads all entries, and stores a signing key if there is none.
    pub(crate) async fn open(
        store: Arc<dyn ObjectStore>,
        disk: Option<Arc<dyn ObjectStore>>,
    ) -> Result<Self, Error> {
        let access_store = Self::new(store, disk);
        let mut retries = 0;
        while let Err(error) = access_store.list().await {
            if retries == START_RETRIES {
                return Err(error);
            }
            sleep(START_BACKOFF.jittered(retries)).await;
            retries += 1;
        }
        access_store.ensure_signing_key().await;
        Ok(access_store)
    }

    /// An empty copy. `disk` keeps copies of entries, if `store` is a bucket.
    pub(crate) fn new(store: Arc<dyn ObjectStore>, disk: Option<Arc<dyn ObjectStore>>) -> Self {
        Self {
            store: ObjectFolder(Arc::clone(&store)),
            last_listing: Mutex::default(),
            objects: SyncedList::new(EntryRules, store, disk).into(),
            snapshot: Mutex::default(),
            version: AtomicU64::new(0),
            last_poll: watch::Sender::new((Instant::now(), Ok(()))),
            poll_requested: Notify::new(),
            losses: Mutex::default(),
        }
    }

    /// A lowercase message for each entry that was found deleted since the last call.
    pub(crate) fn take_losses(&self) -> Vec<String> {
        std::mem::take(&mut lock(&self.losses))
    }

    pub(crate) fn snapshot(&self) -> Arc<AccessSnapshot> {
        Arc::clone(&lock(&self.snapshot))
    }

    pub(crate) fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// Polls the store for changes. Never returns.
    pub(crate) async fn run(&self) {
        let mut was_ok = true;
        loop {
            sleep(MIN_CHECK_INTERVAL).await;
            let requested = self.poll_requested.notified();
            let outcome = if timeout(CHECK_INTERVAL - MIN_CHECK_INTERVAL, requested).await.is_ok() {
                let started = Instant::now();
                let outcome = self.list_if_changed().await;
                self.last_poll.send_modify(|last| *last = (started, outcome.clone()));
                outcome
            } else {
                self.poll().await
            };
            if std::mem::replace(&mut was_ok, outcome.is_ok())
                && let Err(error) = outcome
            {
                tracing::warn!(
                    id = "tokens_unreadable", %error,
                    "Failed to read the stored tokens; keeping the known ones, so new tokens fail and revoked ones still work. Check access to the bucket"
                );
            }
        }
    }

    /// Waits until the copy has all that the store holds now. Needs [`Self::run`].
    pub(crate) async fn catch_up(&self) -> Result<Arc<AccessSnapshot>, Error> {
        let requested_at = Instant::now();
        self.poll_requested.notify_one();
        let mut last_poll = self.last_poll.subscribe();
        match timeout(MAX_WAIT, last_poll.wait_for(|(started, _)| *started >= requested_at)).await {
            Ok(Ok(last_poll)) => {
                let (_, outcome) = &*last_poll;
                outcome.clone().map(|()| self.snapshot())
            }
            _ => Err(no_answer()),
        }
    }

    pub(crate) async fn put(&self, name: String, entry: AccessEntry) -> Result<(), Error> {
        let mut objects = self.objects.lock().await;
        objects.put(name, entry).await.map_err(unavailable)?;
        self.publish(&mut objects);
        self.write_stamp().await
    }

    pub(crate) async fn put_distrusted(&self, distrusted: DistrustedWriter) -> Result<(), Error> {
        // A number instead of a time orders the entries, because the nodes' clocks may differ.
        let number_of =
            |name: &String| name.strip_prefix("distrust-")?.split('-').next()?.parse::<u64>().ok();
        let last = {
            let objects = self.objects.lock().await;
            objects.entries().keys().chain(objects.unreadable()).filter_map(number_of).max()
        };
        let number = last.map_or(0, |last| last + 1);
        self.put(
            format!("distrust-{number:010}-{}.json", random_hex::<4>()),
            AccessEntry::Distrust(distrusted),
        )
        .await
    }

    async fn write_stamp(&self) -> Result<(), Error> {
        self.store.put(CHANGE_STAMP, random_hex::<16>().into()).await.map_err(unavailable)
    }

    /// Reads the stamp, and lists the objects if that is due.
    pub(crate) async fn list_if_changed(&self) -> Result<(), Error> {
        self.list_if_due(self.store.get(CHANGE_STAMP).await.map_err(unavailable)?).await
    }

    /// As [`Self::list_if_changed`], with a read of the stamp that all nodes share.
    async fn poll(&self) -> Result<(), Error> {
        self.list_if_due(self.store.poll(CHANGE_STAMP).await.map_err(unavailable)?).await
    }

    async fn list_if_due(&self, stamp: Option<Vec<u8>>) -> Result<(), Error> {
        let is_due = lock(&self.last_listing)
            .as_ref()
            .is_none_or(|(at, known)| *known != stamp || at.elapsed() > LIST_INTERVAL);
        if is_due {
            self.list().await?;
            let is_done = self.ensure_signing_key().await;
            *lock(&self.last_listing) = is_done.then(|| (Instant::now(), stamp));
        }
        Ok(())
    }

    /// Reloads all entries, then repairs the store: writes back deleted entries that must stay in
    /// force, and deletes revoked tokens that a backup has brought back.
    async fn list(&self) -> Result<(), Error> {
        let mut objects = self.objects.lock().await;
        let pulled = objects.pull().await;
        self.publish(&mut objects);
        self.record_losses(&objects).await;
        pulled.map_err(unavailable)?;
        if objects.restore().await.map_err(unavailable)? {
            self.write_stamp().await?;
        }
        self.delete_revived(&mut objects).await?;
        objects.update_copies().await;
        Ok(())
    }

    async fn delete(&self, objects: &mut EntryList, names: Vec<String>) -> Result<(), Error> {
        if names.is_empty() {
            return Ok(());
        }
        let deleted = objects.delete(names).await;
        self.publish(objects);
        deleted.map_err(unavailable)?;
        self.write_stamp().await
    }

    /// Queues a message for each entry that has vanished without being revoked or expiring.
    async fn record_losses(&self, objects: &EntryList) {
        for (name, entry) in objects.gone() {
            let loss = match (entry, TokenHash::of_object(name)) {
                (AccessEntry::Token(token), _) if token.has_expired(now()) => continue,
                (
                    AccessEntry::Token(token @ StoredToken { kind: TokenKind::Named, .. }),
                    Some(hash),
                ) => {
                    // A listing can miss a revocation that is written while it runs, so look for
                    // one before reporting the token as lost.
                    if let Ok(Some(_)) = self.store.get(&hash.revocation_name()).await {
                        continue;
                    }
                    format!("the token {} is gone, and is refused", token.name)
                }
                (AccessEntry::Token(token), _) if objects.entries().contains_key(name) => {
                    format!(
                        "the revocation of {} was deleted, and stays in force",
                        token.identity()
                    )
                }
                (AccessEntry::Token(_), _) => continue,
                (AccessEntry::Secret(_), _) if keys::is_replaced(objects, name) => continue,
                (AccessEntry::Secret(_), _) => {
                    "a key for sessions and share links is gone".to_owned()
                }
                (AccessEntry::Distrust(writer), _) => format!(
                    "the distrust of the {} {} was deleted, and stays in force",
                    writer.kind, writer.name
                ),
            };
            let mut losses = lock(&self.losses);
            if losses.len() < MAX_LOSSES {
                losses.push(loss);
            }
        }
    }

    /// Rebuilds the snapshot, if the entries have changed.
    fn publish(&self, objects: &mut EntryList) {
        if !objects.take_change() {
            return;
        }
        let mut snapshot = AccessSnapshot::default();
        let mut distrusted = BTreeMap::new();
        for (name, entry) in objects.entries() {
            match entry {
                AccessEntry::Token(token) => {
                    let hash =
                        TokenHash::of_object(name).filter(|hash| !is_revoked(objects, *hash));
                    snapshot.tokens.extend(hash.map(|hash| (hash, token.clone())));
                    let revoked = TokenHash::of_revocation(name);
                    snapshot.revoked.extend(revoked.map(|hash| (hash, token.clone())));
                }
                AccessEntry::Secret(secret) => {
                    snapshot.keys.push(SigningKey::derive(secret.as_bytes()));
                }
                AccessEntry::Distrust(writer) => {
                    let mut writer = writer.clone();
                    if writer.kind == WriterKind::Identity {
                        // A stored name of a token may lack `token:`.
                        writer.name = qualified_name(&writer.name);
                    }
                    distrusted.insert((writer.kind, writer.name.clone()), writer);
                }
            }
        }
        // Each writer's last entry has won. A cutoff of 0 there withdraws the distrust.
        snapshot.distrusted = distrusted.into_values().filter(|it| it.before_ns > 0).collect();
        *lock(&self.snapshot) = Arc::new(snapshot);
        self.version.fetch_add(1, Ordering::Release);
    }
}

fn unavailable(error: bbb_synced_list::Error) -> Error {
    if matches!(error, bbb_synced_list::Error::Timeout(_)) {
        return no_answer();
    }
    tracing::info!(error = with_causes(&error), "A request to the store of tokens failed");
    // The cause can name the bucket, and unauthenticated clients get this error, so the cause is
    // only logged.
    Error::Unavailable("the store of tokens is unavailable".to_owned())
}

fn no_answer() -> Error {
    Error::Unavailable("the store of tokens did not answer in time".to_owned())
}

#[cfg(test)]
mod tests {
    use futures::{StreamExt as _, TryStreamExt as _};
    use object_store::memory::InMemory;

    use super::*;

    fn token(name: &str) -> AccessEntry {
        let (name, created_by) = (name.to_owned(), String::new());
        AccessEntry::Token(StoredToken {
            kind: TokenKind::Named,
            name,
            created: 1,
            created_by,
            expires: None,
            person: None,
        })
    }

    #[tokio::test]
    async fn deleted_entries_are_reported_and_a_distrusted_writer_is_stored_again() {
        let store = Arc::new(InMemory::new());
        let access_store = AccessStore::open(store.clone(), None).await.unwrap();
        let writer = DistrustedWriter { kind: WriterKind::Node, name: "w".into(), before_ns: 1 };
        access_store.put_distrusted(writer.clone()).await.unwrap();
        access_store.put(TokenHash::of("ci").object_name(), token("ci")).await.unwrap();
        let all = store.list(None).map_ok(|meta| meta.location).boxed();
        store.delete_stream(all).try_collect::<Vec<_>>().await.unwrap();
        access_store.list_if_changed().await.unwrap();
        let expected = [
            "the distrust of the node w was deleted, and stays in force",
            "a key for sessions and share links is gone",
            "the token ci is gone, and is refused",
        ];
        assert_eq!(access_store.take_losses(), expected);
        assert_eq!(
            (access_store.snapshot().keys.len(), access_store.snapshot().tokens.len()),
            (1, 0)
        );
        assert_eq!(AccessStore::open(store, None).await.unwrap().snapshot().distrusted, [writer]);
    }

    #[tokio::test]
    async fn a_disk_shows_what_was_deleted_while_no_node_ran() {
        let [store, emptied, disk] = [(); 3].map(|()| Arc::new(InMemory::new()));
        let access_store = AccessStore::open(store.clone(), Some(disk.clone())).await.unwrap();
        let writer = DistrustedWriter { kind: WriterKind::Node, name: "w".into(), before_ns: 1 };
        let withdrawal = DistrustedWriter { before_ns: 0, ..writer.clone() };
        for entry in [&writer, &withdrawal, &writer] {
            access_store.put_distrusted(entry.clone()).await.unwrap();
        }
        access_store.put(TokenHash::of("ci").object_name(), token("ci")).await.unwrap();
        access_store.list_if_changed().await.unwrap();
        let restarted = AccessStore::open(store, Some(disk.clone())).await.unwrap();
        assert_eq!((restarted.snapshot().tokens.len(), restarted.take_losses()), (1, vec![]));
        let without_bucket = AccessStore::open(Arc::new(disk.fork()), None).await.unwrap();
        assert_eq!(without_bucket.snapshot().tokens.len(), 0);

        let restarted = AccessStore::open(emptied.clone(), Some(disk)).await.unwrap();
        let expected = [
            "the distrust of the node w was deleted, and stays in force",
            "the token ci is gone, and is refused",
        ];
        assert_eq!(restarted.take_losses(), expected);
        assert_eq!(restarted.snapshot().tokens.len(), 0);
        let new = AccessStore::open(emptied, None).await.unwrap();
        assert_eq!(new.snapshot().distrusted, [writer]);
        new.put_distrusted(withdrawal).await.unwrap();
        assert_eq!(new.snapshot().distrusted, []);
    }
}
