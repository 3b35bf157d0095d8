//! Resolves a reference from its record in the store, and asks the registry if that is missing or stale.

use std::{
    pin::pin,
    sync::{Arc, Mutex},
    time::{Duration, SystemTime},
};

use bbb_assets::Document;
use bbb_digest::{Digest, Function, InstanceName};
use bbb_lifecycle::TaskGroup;
use bbb_store::{Instances, Namespace, RecordName, Records};
use bbb_sync::{SharedCall, SingleFlight, lock, wall_clock, with_causes};
use bytes::Bytes;
use http::Method;
use quick_cache::unsync::Cache;
use tokio::{
    sync::Semaphore,
    time::{self, Instant},
};

use crate::{
    Image, Manifest, Pull, Reference, Resolved, Settings, Version,
    failure::Failure,
    parse_entrypoint, parse_environment,
    patience::repeated,
    record::{Audience, Audiences, ImageRecord},
    reference::parse_sha256,
    remote::{Remote, Servers},
    repository::{Repository, oci_digest},
};

/// How many references are looked up at registries at once. Each may hold a document of 4 MiB.
const ASKED_AT_ONCE: usize = 32;

/// How many confirmations may continue after their callers have gone on with the stale tag.
const MAX_IN_BACKGROUND: usize = 64;

/// How many indexes may lie above a manifest.
const MAX_INDEX_DEPTH: usize = 3;

/// The limit on the documents in a record. Those of common images have under 30 KiB.
const MAX_RECORDED_DOCUMENT_BYTES: usize = 512 << 10;

/// For so long after a tag could not be confirmed, nobody waits for the next attempt.
const OUTAGE_REMEMBERED_FOR: Duration = Duration::from_secs(120);
const MAX_OUTAGES: usize = 1024;

/// How long an unconfirmed tag is used before the next attempt.
const UNCONFIRMED_FOR: Duration = Duration::from_secs(10);

type RecordKey = (InstanceName, RecordName);
type Refreshed = Result<ImageRecord, Arc<Failure>>;

pub(crate) struct Resolver {
    instances: Arc<Instances>,
    remote: Arc<Remote>,
    settings: Settings,
    tasks: TaskGroup,
    audiences: Audiences,
    refreshes: SingleFlight<RecordKey, Refreshed>,
    /// When and why stale tags could not be confirmed.
    outages: Mutex<Cache<RecordKey, (Instant, String)>>,
    asking: Semaphore,
    in_background: Arc<Semaphore>,
}

/// One reference that is being resolved.
struct Lookup {
    reference: Reference,
    architecture: String,
    servers: Servers,
    audience: Audience,
    records: Arc<dyn Records>,
    key: RecordKey,
}

impl Resolver {
    pub(crate) fn new(
        instances: Arc<Instances>,
        remote: Arc<Remote>,
        settings: Settings,
        tasks: TaskGroup,
    ) -> Self {
        Self {
            instances,
            remote,
            settings,
            tasks,
            audiences: Audiences::new(),
            refreshes: SingleFlight::default(),
            outages: Mutex::new(Cache::new(MAX_OUTAGES)),
            asking: Semaphore::new(ASKED_AT_ONCE),
            in_background: Arc::new(Semaphore::new(MAX_IN_BACKGROUND)),
        }
    }

    /// Resolves `reference`, which is that of `pull`.
    pub(crate) async fn resolve(
        self: &Arc<Self>,
        pull: &Pull,
        reference: &Reference,
    ) -> Result<Resolved, Arc<Failure>> {
        let (lookup, known) = self.read_record(pull, reference).await?;
        let Settings { tag_fresh_for, tag_stale_for, .. } = self.settings;
        let resolved = |record: &ImageRecord, unconfirmed, valid_for| Resolved {
            image: Arc::new(record.image(reference, unconfirmed)),
            expires: Instant::now() + valid_for,
        };
        let fresh_for = |record: &ImageRecord| match reference.version() {
            Version::Tag(_) => tag_fresh_for.saturating_sub(age(record.confirmed)),
            // A digest never goes stale, but reading its record keeps that from expiring.
            Version::Digest(_) => tag_fresh_for.max(UNCONFIRMED_FOR),
        };
        let current = match known {
            Some(known) if !fresh_for(&known).is_zero() => known,
            Some(stale) if age(stale.confirmed) < tag_fresh_for + tag_stale_for => {
                match self.confirm(lookup, stale.clone()).await {
                    Err(failure) if failure.is_outage() => {
                        let valid_for = UNCONFIRMED_FOR.min(tag_fresh_for);
                        return Ok(resolved(&stale, Some(failure.to_string()), valid_for));
                    }
                    confirmed => confirmed?,
                }
            }
            known => self.refresh(lookup, known).0.await?,
        };
        Ok(resolved(&current, None, fresh_for(&current)))
    }

    /// Resolves `reference` at its registry, and renews the record.
    pub(crate) async fn resolve_now(
        self: &Arc<Self>,
        pull: &Pull,
        reference: &Reference,
    ) -> Result<Image, Arc<Failure>> {
        let (lookup, known) = self.read_record(pull, reference).await?;
        Ok(self.refresh(lookup, known).0.await?.image(reference, None))
    }

    async fn read_record(
        &self,
        pull: &Pull,
        reference: &Reference,
    ) -> Result<(Lookup, Option<ImageRecord>), Failure> {
        let servers = self.remote.servers(reference, pull.login.as_ref()).await;
        let audience = self.audiences.of(pull, reference, servers.login()).await?;
        let name = audience.record_name(reference, &pull.architecture);
        let records = self.instances.get(&pull.instance).records;
        let known = records.get(Namespace::Images, &name).await?;
        let lookup = Lookup {
            reference: reference.clone(),
            architecture: pull.architecture.clone(),
            servers,
            audience,
            records,
            key: (pull.instance.clone(), name),
        };
        let mut known = known.as_ref().and_then(ImageRecord::decode);
        if let Some(known) = known.as_mut().filter(|known| known.documents.is_none()) {
            self.complete(&lookup, known).await;
        }
        Ok((lookup, known))
    }

    /// Tries briefly to replace a record that lacks the entry point and the documents. Most actions
    /// need neither, so a registry that is down, or has deleted the image, changes nothing.
    async fn complete(&self, lookup: &Lookup, known: &mut ImageRecord) {
        let read = |repository: Arc<Repository>| async move {
            lookup.read_image(&repository, wall_clock()).await
        };
        let reading = async {
            let _permit = self.asking.acquire().await;
            self.remote.ask(&lookup.servers, &read).await
        };
        if let Ok(Ok(record)) = time::timeout(self.settings.confirm_within, reading).await {
            let _repeated_by_the_next_lookup = lookup.store(&record, Some(known)).await;
            *known = record;
        }
    }

    /// Refreshes a stale tag in the background. Waits for that briefly, and not at all during an outage.
    async fn confirm(self: &Arc<Self>, lookup: Lookup, stale: ImageRecord) -> Refreshed {
        let outage = lock(&self.outages).get(&lookup.key).cloned();
        let outage = outage.filter(|(since, _)| since.elapsed() < OUTAGE_REMEMBERED_FOR);
        let (refresh, is_joined) = self.refresh(lookup, Some(stale));
        let permit = Arc::clone(&self.in_background).try_acquire_owned();
        if !is_joined && let Ok(permit) = permit {
            let refresh = refresh.clone();
            let stop = self.tasks.stop();
            self.tasks.spawn("confirm tag", async move {
                let _permit = permit;
                stop.until_requested(refresh).await;
            });
        }
        let why = match outage {
            Some((_, why)) => why,
            None => match time::timeout(self.settings.confirm_within, refresh).await {
                Ok(refreshed) => return refreshed,
                Err(_) => self.too_slow(),
            },
        };
        Err(Arc::new(Failure::Unavailable(why, Duration::ZERO)))
    }

    /// Starts or joins the call that asks the registry and updates the record. The flag is true for a joined call.
    fn refresh(
        self: &Arc<Self>,
        lookup: Lookup,
        known: Option<ImageRecord>,
    ) -> (SharedCall<Refreshed>, bool) {
        let this = Arc::clone(self);
        self.refreshes.join_or_start(lookup.key.clone(), async move {
            let asked = match &known {
                Some(known) => this.ask_again(&lookup, known).await,
                None => this.ask(&lookup, None).await,
            };
            let written = match &asked {
                Ok(record) => lookup.store(record, known.as_ref()).await,
                // A later outage must not bring back a tag that was deleted, or a login that was revoked.
                Err(failure) if known.is_some() && !failure.is_outage() => {
                    lookup.records.delete(Namespace::Images, &lookup.key.1).await
                }
                Err(_) => Ok(()),
            };
            if let Err(error) = written {
                let error = with_causes(&error);
                tracing::warn!(image = %lookup.reference, error, "Failed to update an image's record; its registry will be asked again");
            }
            asked.map_err(Arc::new)
        })
    }

    /// Like [`Self::ask`], and notes whether the registry has an outage.
    async fn ask_again(
        &self,
        lookup: &Lookup,
        known: &ImageRecord,
    ) -> Result<ImageRecord, Failure> {
        let mut asking = pin!(self.ask(lookup, Some(known)));
        let asked = match time::timeout(self.settings.confirm_within, &mut asking).await {
            Ok(asked) => asked,
            Err(_) => {
                self.note_outage(lookup, self.too_slow());
                asking.await
            }
        };
        match &asked {
            Err(failure) if failure.is_outage() => self.note_outage(lookup, failure.to_string()),
            _ => drop(lock(&self.outages).remove(&lookup.key)),
        }
        asked
    }

    fn note_outage(&self, lookup: &Lookup, why: String) {
        let mut outages = lock(&self.outages);
        if outages.get(&lookup.key).is_none() {
            tracing::warn!(image = %lookup.reference, why, "Failed to confirm a tag; using the image that it last named");
        }
        outages.insert(lookup.key.clone(), (Instant::now(), why));
    }

    fn too_slow(&self) -> String {
        format!("the registry did not answer within {:?}", self.settings.confirm_within)
    }

    async fn ask(
        &self,
        lookup: &Lookup,
        known: Option<&ImageRecord>,
    ) -> Result<ImageRecord, Failure> {
        // The semaphore is never closed.
        let _permit = self.asking.acquire().await;
        let ask = |repository: Arc<Repository>| async move {
            let confirmed = wall_clock();
            match known {
                Some(known) if lookup.is_unchanged(&repository, known).await? => {
                    Ok(ImageRecord { confirmed, ..known.clone() })
                }
                _ => lookup.read_image(&repository, confirmed).await,
            }
        };
        let Settings { tag_fresh_for, tag_stale_for, patience, .. } = self.settings;
        let round = || self.remote.ask(&lookup.servers, &ask);
        // During an outage, actions go on with a stale record.
        if known.is_some_and(|known| age(known.confirmed) < tag_fresh_for + tag_stale_for) {
            return round().await;
        }
        repeated(patience, || 0, round).await
    }
}

impl Lookup {
    /// Asks by HEAD, which Docker Hub does not count as a pull.
    async fn is_unchanged(
        &self,
        repository: &Repository,
        known: &ImageRecord,
    ) -> Result<bool, Failure> {
        match repository.manifest(Method::HEAD, self.reference.version()).await {
            Ok(head) => Ok(stated_hash(&head) == Some(known.target)),
            Err(failure @ Failure::Unavailable(..)) => Err(failure),
            // Some servers do not support HEAD.
            Err(_) => Ok(false),
        }
    }

    /// Reads the indexes, the manifest and the configuration.
    async fn read_image(
        &self,
        repository: &Repository,
        confirmed: SystemTime,
    ) -> Result<ImageRecord, Failure> {
        let mut documents = Vec::new();
        let (mut digest, mut manifest) =
            read_manifest(repository, self.reference.version(), &mut documents).await?;
        let target = sha256(digest);
        for _ in 0..MAX_INDEX_DEPTH {
            let Manifest::Index(index) = manifest else { break };
            let chosen = Version::Digest(sha256(index.choose(&self.architecture)?));
            (digest, manifest) = read_manifest(repository, &chosen, &mut documents).await?;
        }
        let Manifest::Image { config, layers } = manifest else {
            let why = format!("the image has more than {MAX_INDEX_DEPTH} nested indexes");
            return Err(Failure::Unusable(why));
        };
        let body = repository.configuration(config).await?.body;
        verify(repository, "configuration", Digest::of(Function::Sha256, &body), sha256(config))?;
        let environment = parse_environment(&body, &self.architecture)?;
        documents.push(body.clone());
        if documents.iter().map(Bytes::len).sum::<usize>() > MAX_RECORDED_DOCUMENT_BYTES {
            documents.clear();
        }
        Ok(ImageRecord {
            target,
            manifest: digest,
            layers,
            environment,
            entrypoint: parse_entrypoint(&body),
            documents: Some(documents),
            confirmed,
        })
    }

    /// Writes the record. That of a tag is also written for its digest, so that pinning the tag needs no registry.
    async fn store(
        &self,
        record: &ImageRecord,
        known: Option<&ImageRecord>,
    ) -> bbb_store::Result<()> {
        let pinned = self.reference.pinned(record.target);
        let is_new = known.is_none_or(|known| known.target != record.target);
        let mut names = vec![self.key.1.clone()];
        if is_new {
            tracing::info!(image = %self.reference, digest = %pinned.version(), "Resolved an image");
            if pinned != self.reference {
                names.push(self.audience.record_name(&pinned, &self.architecture));
            }
        }
        let stored = record.encode();
        let put = |name| self.records.put(Namespace::Images, name, stored.clone());
        futures::future::try_join_all(names.iter().map(put)).await.map(drop)
    }
}

/// Reads an index or a manifest, and adds its text to `documents`.
async fn read_manifest(
    repository: &Repository,
    version: &Version,
    documents: &mut Vec<Bytes>,
) -> Result<(Digest, Manifest), Failure> {
    let document = repository.manifest(Method::GET, version).await?;
    let digest = Digest::of(Function::Sha256, &document.body);
    let expected = match version {
        Version::Digest(hash) => Some(*hash),
        Version::Tag(_) => stated_hash(&document),
    };
    let manifest = Manifest::parse(&document.body);
    // The digest of a schema 1 manifest leaves out its signature, so it never matches.
    if let Some(expected) = expected
        && !matches!(manifest, Err(crate::ManifestError::Schema1))
    {
        verify(repository, "manifest", digest, expected)?;
    }
    documents.push(document.body);
    Ok((digest, manifest?))
}

fn verify(
    repository: &Repository,
    what: &str,
    found: Digest,
    expected: [u8; 32],
) -> Result<(), Failure> {
    if sha256(found) == expected {
        return Ok(());
    }
    Err(Failure::Faulty(format!(
        "{} sends a {what} with the digest {} instead of {}",
        repository.access.server,
        oci_digest(found),
        Version::Digest(expected)
    )))
}

fn stated_hash(document: &Document) -> Option<[u8; 32]> {
    parse_sha256(document.headers.get("docker-content-digest")?.to_str().ok()?)
}

/// The hash of a SHA-256 digest.
fn sha256(digest: Digest) -> [u8; 32] {
    digest.hash().try_into().unwrap_or_default()
}

/// A time in the future, from a node whose clock is ahead, is as uncertain as one equally far in the past.
fn age(time: SystemTime) -> Duration {
    wall_clock().duration_since(time).unwrap_or_else(|ahead| ahead.duration())
}
