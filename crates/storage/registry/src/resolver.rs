//! Resolves an image reference to its manifest and layers: from the stored record while that is
//! fresh, otherwise at the registry. A stale tag is revalidated, and is still used if the registry
//! is slow or down, so that builds survive a registry outage.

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
    ANY_ARCHITECTURE, Image, ImageRequest, ImageResolution, Manifest, ManifestError, Reference,
    Settings, Version,
    failure::RegistryError,
    parse_entrypoint, parse_environment,
    record::{CredentialsId, CredentialsIds, ImageRecord},
    reference::parse_sha256,
    remote::{RegistryClient, Servers},
    repository::{Repository, oci_digest},
    retry::retry_during_outage,
};

/// How many references are looked up at registries at once. Each may hold a document of 4 MiB.
const MAX_CONCURRENT_QUERIES: usize = 32;

/// How many revalidations may continue after their callers have proceeded with the stale tag.
const MAX_IN_BACKGROUND: usize = 64;

/// How many indexes may lie above a manifest.
const MAX_INDEX_DEPTH: usize = 3;

/// The limit on the raw documents (indexes, manifest and configuration) in a record. Those of
/// common images have under 30 KiB.
const MAX_RECORDED_DOCUMENT_BYTES: usize = 512 << 10;

/// For this long after a failed revalidation, callers use the stale tag at once, and do not wait
/// for the registry.
const OUTAGE_REMEMBERED_FOR: Duration = Duration::from_secs(120);
const MAX_OUTAGES: usize = 1024;

/// How long an unconfirmed tag is used before the next attempt.
const UNCONFIRMED_FOR: Duration = Duration::from_secs(10);

#[derive(Clone, PartialEq, Eq, Hash)]
struct RecordKey {
    instance: InstanceName,
    name: RecordName,
}

type Refreshed = Result<ImageRecord, Arc<RegistryError>>;

pub(crate) struct Resolver {
    instances: Arc<Instances>,
    remote: Arc<RegistryClient>,
    settings: Settings,
    tasks: TaskGroup,
    credentials_ids: CredentialsIds,
    refreshes: SingleFlight<RecordKey, Refreshed>,
    /// When and why stale tags could not be confirmed.
    outages: Mutex<Cache<RecordKey, (Instant, String)>>,
    query_permits: Semaphore,
    in_background: Arc<Semaphore>,
}

/// One reference that is being resolved.
struct Lookup {
    reference: Reference,
    architecture: String,
    servers: Servers,
    credentials_id: CredentialsId,
    records: Arc<dyn Records>,
    key: RecordKey,
}

impl Resolver {
    pub(crate) fn new(
        instances: Arc<Instances>,
        remote: Arc<RegistryClient>,
        settings: Settings,
        tasks: TaskGroup,
    ) -> Self {
        Self {
            instances,
            remote,
            settings,
            tasks,
            credentials_ids: CredentialsIds::new(),
            refreshes: SingleFlight::default(),
            outages: Mutex::new(Cache::new(MAX_OUTAGES)),
            query_permits: Semaphore::new(MAX_CONCURRENT_QUERIES),
            in_background: Arc::new(Semaphore::new(MAX_IN_BACKGROUND)),
        }
    }

    /// Resolves `reference`, the parsed reference of `pull`.
    pub(crate) async fn resolve(
        self: &Arc<Self>,
        pull: &ImageRequest,
        reference: &Reference,
    ) -> Result<ImageResolution, Arc<RegistryError>> {
        let (lookup, known) = self.read_record(pull, reference).await?;
        let Settings { tag_fresh_for, tag_stale_for, .. } = self.settings;
        let resolved = |record: &ImageRecord, unconfirmed, valid_for| ImageResolution {
            image: Arc::new(record.image(reference, unconfirmed)),
            expires: Instant::now() + valid_for,
        };
        let fresh_for = |record: &ImageRecord| match reference.version() {
            Version::Tag(_) => tag_fresh_for.saturating_sub(age(record.confirmed)),
            // A digest never goes stale, but its record must be read now and then so that it does
            // not expire.
            Version::Digest(_) => tag_fresh_for.max(UNCONFIRMED_FOR),
        };
        let current = match known {
            Some(known) if !fresh_for(&known).is_zero() => known,
            Some(stale) if age(stale.confirmed) < tag_fresh_for + tag_stale_for => {
                match self.revalidate(lookup, stale.clone()).await {
                    Err(failure) if failure.is_outage() => {
                        let valid_for = UNCONFIRMED_FOR.min(tag_fresh_for);
                        return Ok(resolved(&stale, Some(failure.to_string()), valid_for));
                    }
                    confirmed => confirmed?,
                }
            }
            known => {
                let (refresh, _) = self.refresh(lookup, known);
                refresh.await?
            }
        };
        Ok(resolved(&current, None, fresh_for(&current)))
    }

    /// Resolves `reference` at its registry, and renews the record.
    pub(crate) async fn resolve_now(
        self: &Arc<Self>,
        pull: &ImageRequest,
        reference: &Reference,
    ) -> Result<Image, Arc<RegistryError>> {
        let (lookup, known) = self.read_record(pull, reference).await?;
        let (refresh, _) = self.refresh(lookup, known);
        Ok(refresh.await?.image(reference, None))
    }

    async fn read_record(
        &self,
        pull: &ImageRequest,
        reference: &Reference,
    ) -> Result<(Lookup, Option<ImageRecord>), RegistryError> {
        let servers = self.remote.servers(reference, pull.credentials.as_ref()).await;
        let credentials_id =
            self.credentials_ids.of(pull, reference, servers.credentials()).await?;
        let name = credentials_id.record_name(reference, &pull.architecture);
        let records = self.instances.get(&pull.instance).records;
        let known = records.get(Namespace::Images, &name).await?;
        let lookup = Lookup {
            reference: reference.clone(),
            architecture: pull.architecture.clone(),
            servers,
            credentials_id,
            records,
            key: RecordKey { instance: pull.instance.clone(), name },
        };
        let mut known = known.as_ref().and_then(ImageRecord::decode);
        if let Some(known) = known.as_mut().filter(|known| known.documents.is_none()) {
            self.upgrade_old_record(&lookup, known).await;
        }
        Ok((lookup, known))
    }

    /// Tries briefly to replace a stored record that lacks the entry point and the documents. Most
    /// actions need neither, so the record stays in use if the registry is down or has deleted the
    /// image.
    async fn upgrade_old_record(&self, lookup: &Lookup, known: &mut ImageRecord) {
        let read = |repository: Arc<Repository>| async move {
            lookup.read_image(&repository, wall_clock()).await
        };
        let reading = async {
            let _permit = self.query_permits.acquire().await;
            self.remote.try_servers(&lookup.servers, &read).await
        };
        if let Ok(Ok(record)) = time::timeout(self.settings.confirm_within, reading).await {
            let _repeated_by_the_next_lookup = lookup.store(&record, Some(known)).await;
            *known = record;
        }
    }

    /// Refreshes a stale tag in the background. Waits for that briefly, and not at all during an
    /// outage.
    async fn revalidate(self: &Arc<Self>, lookup: Lookup, stale: ImageRecord) -> Refreshed {
        let outage = lock(&self.outages).get(&lookup.key).cloned();
        let outage = outage.filter(|(since, _)| since.elapsed() < OUTAGE_REMEMBERED_FOR);
        let (refresh, is_joined) = self.refresh(lookup, Some(stale));
        let permit = Arc::clone(&self.in_background).try_acquire_owned();
        // A task keeps a new refresh running after this caller has stopped waiting.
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
        Err(Arc::new(RegistryError::Unavailable(why, Duration::ZERO)))
    }

    /// Starts or joins the call that asks the registry and updates the record. The flag is true for
    /// a joined call.
    fn refresh(
        self: &Arc<Self>,
        lookup: Lookup,
        known: Option<ImageRecord>,
    ) -> (SharedCall<Refreshed>, bool) {
        let this = Arc::clone(self);
        self.refreshes.join_or_start(lookup.key.clone(), async move {
            let outcome = match &known {
                Some(known) => this.query_and_track_outage(&lookup, known).await,
                None => this.query_registry(&lookup, None).await,
            };
            let written = match &outcome {
                Ok(record) => lookup.store(record, known.as_ref()).await,
                // A later outage must not bring back a deleted tag or revoked credentials.
                Err(failure) if known.is_some() && !failure.is_outage() => {
                    lookup.records.delete(Namespace::Images, &lookup.key.name).await
                }
                Err(_) => Ok(()),
            };
            if let Err(error) = written {
                let error = with_causes(&error);
                tracing::warn!(
                    id = "image_record_failed", image = %lookup.reference, error,
                    "Failed to update an image's record; its registry will be asked again. Check the bucket or the disk"
                );
            }
            outcome.map_err(Arc::new)
        })
    }

    /// Like [`Self::query_registry`], and records whether the registry has an outage.
    async fn query_and_track_outage(
        &self,
        lookup: &Lookup,
        known: &ImageRecord,
    ) -> Result<ImageRecord, RegistryError> {
        let mut query = pin!(self.query_registry(lookup, Some(known)));
        let outcome = match time::timeout(self.settings.confirm_within, &mut query).await {
            Ok(outcome) => outcome,
            Err(_) => {
                self.record_outage(lookup, self.too_slow());
                query.await
            }
        };
        match &outcome {
            Err(failure) if failure.is_outage() => self.record_outage(lookup, failure.to_string()),
            _ => drop(lock(&self.outages).remove(&lookup.key)),
        }
        outcome
    }

    fn record_outage(&self, lookup: &Lookup, why: String) {
        let mut outages = lock(&self.outages);
        if outages.get(&lookup.key).is_none() {
            tracing::warn!(
                id = "tag_unconfirmed", image = %lookup.reference, why,
                "Failed to confirm a tag; using the image that it last named, for up to a day. Check the registry, or name the image by its digest"
            );
        }
        outages.insert(lookup.key.clone(), (Instant::now(), why));
    }

    fn too_slow(&self) -> String {
        format!("the registry did not answer within {:?}", self.settings.confirm_within)
    }

    async fn query_registry(
        &self,
        lookup: &Lookup,
        known: Option<&ImageRecord>,
    ) -> Result<ImageRecord, RegistryError> {
        // The semaphore is never closed.
        let _permit = self.query_permits.acquire().await;
        let query_registry = |repository: Arc<Repository>| async move {
            let confirmed = wall_clock();
            match known {
                Some(known) if lookup.is_unchanged(&repository, known).await? => {
                    Ok(ImageRecord { confirmed, ..known.clone() })
                }
                _ => lookup.read_image(&repository, confirmed).await,
            }
        };
        let Settings { tag_fresh_for, tag_stale_for, outage_timeout, .. } = self.settings;
        let round = || self.remote.try_servers(&lookup.servers, &query_registry);
        // Do not retry through an outage if actions can use the stale record.
        if known.is_some_and(|known| age(known.confirmed) < tag_fresh_for + tag_stale_for) {
            return round().await;
        }
        retry_during_outage(outage_timeout, /* received */ || 0, round).await
    }
}

impl Lookup {
    /// Checks the reference's digest with HEAD, which Docker Hub does not count as a pull.
    async fn is_unchanged(
        &self,
        repository: &Repository,
        known: &ImageRecord,
    ) -> Result<bool, RegistryError> {
        match repository.manifest(Method::HEAD, self.reference.version()).await {
            Ok(head) => Ok(stated_hash(&head) == Some(known.target)),
            Err(failure @ RegistryError::Unavailable(..)) => Err(failure),
            // Some servers do not support HEAD, so let the caller try GET.
            Err(_) => Ok(false),
        }
    }

    /// Reads the indexes, the manifest and the configuration.
    async fn read_image(
        &self,
        repository: &Repository,
        confirmed: SystemTime,
    ) -> Result<ImageRecord, RegistryError> {
        let is_for_any = self.architecture == ANY_ARCHITECTURE;
        let parse = if is_for_any { Manifest::parse_any } else { Manifest::parse };
        let mut documents = Vec::new();
        let named =
            read_manifest(repository, self.reference.version(), parse, &mut documents).await;
        let (digest, mut manifest) = named.map_err(|failure| match failure {
            RegistryError::Lacking(why) => RegistryError::Absent(why),
            failure => failure,
        })?;
        let mut record = ImageRecord {
            target: sha256(digest),
            manifest: digest,
            layers: Vec::new(),
            environment: Vec::new(),
            entrypoint: None,
            documents: None,
            confirmed,
        };
        while !is_for_any && let Manifest::Index(index) = &manifest {
            if documents.len() > MAX_INDEX_DEPTH {
                let why = format!("the image has more than {MAX_INDEX_DEPTH} nested indexes");
                return Err(RegistryError::Unusable(why));
            }
            let chosen = Version::Digest(sha256(index.choose(&self.architecture)?));
            (record.manifest, manifest) =
                read_manifest(repository, &chosen, parse, &mut documents).await?;
        }
        if let Manifest::Image { config, layers } = manifest {
            let body = repository.configuration(config).await?.body;
            verify(
                repository,
                "configuration",
                Digest::of(Function::Sha256, &body),
                sha256(config),
            )?;
            if !is_for_any {
                record.environment = parse_environment(&body, &self.architecture)?;
                record.entrypoint = parse_entrypoint(&body);
            }
            record.layers = layers;
            documents.push(body);
        }
        if documents.iter().map(Bytes::len).sum::<usize>() > MAX_RECORDED_DOCUMENT_BYTES {
            documents.clear();
        }
        Ok(ImageRecord { documents: Some(documents), ..record })
    }

    /// Writes the record. A tag's new image is also recorded under its digest, so that a later
    /// reference by digest needs no request to the registry.
    async fn store(
        &self,
        record: &ImageRecord,
        known: Option<&ImageRecord>,
    ) -> bbb_store::Result<()> {
        let by_digest = self.reference.with_digest(record.target);
        let is_new = known.is_none_or(|known| known.target != record.target);
        let mut names = vec![self.key.name.clone()];
        if is_new {
            tracing::info!(image = %self.reference, digest = %by_digest.version(), "Resolved an image");
            if by_digest != self.reference {
                names.push(self.credentials_id.record_name(&by_digest, &self.architecture));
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
    parse: fn(&[u8]) -> Result<Manifest, ManifestError>,
    documents: &mut Vec<Bytes>,
) -> Result<(Digest, Manifest), RegistryError> {
    let document = repository.manifest(Method::GET, version).await?;
    let digest = Digest::of(Function::Sha256, &document.body);
    let expected = match version {
        Version::Digest(hash) => Some(*hash),
        Version::Tag(_) => stated_hash(&document),
    };
    let manifest = parse(&document.body);
    // The digest of a schema 1 manifest leaves out its signature, so it never matches.
    if let Some(expected) = expected
        && !matches!(manifest, Err(ManifestError::Schema1))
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
) -> Result<(), RegistryError> {
    if sha256(found) == expected {
        return Ok(());
    }
    Err(RegistryError::Faulty(format!(
        "{} sends a {what} with the digest {} instead of {}",
        repository.endpoint.server,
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

/// The distance of `time` from now. A time in the future, from a node whose clock is ahead, is as
/// uncertain as one equally far in the past.
fn age(time: SystemTime) -> Duration {
    wall_clock().duration_since(time).unwrap_or_else(|ahead| ahead.duration())
}
