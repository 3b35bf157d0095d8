//! The images that the Docker daemon of one action pulls. They come from the cluster's
//! [`ImageSource`], so its cache, its registry credentials and the operator's rules apply.

use std::{
    collections::{BTreeSet, HashMap, HashSet},
    sync::{Arc, Mutex},
};

use bbb_digest::{Digest, Function};
use bbb_images::{ARCHITECTURE, registry_credentials_for};
use bbb_registry::{
    ANY_ARCHITECTURE, Image, ImageRequest, ImageSource, Manifest, PullError, Reference, Version,
};
use bbb_store::ReadOptions;
use bbb_sync::{lock, with_causes};
use bbb_worker::{LoadedAction, Note};
use bytes::Bytes;
use futures::{Stream, TryStreamExt as _};
use tokio::sync::{Semaphore, SetOnce, watch};

/// How many images one action may pull, and how many foreign entries of their indexes.
const MAX_IMAGES: usize = 128;

/// The limits on the refusals in the response's message, and on the absent images.
const MAX_FAILURES: usize = 16;
const MAX_FAILURE_BYTES: usize = 1 << 10;

/// One more than Docker's parallel downloads. A node drops an external worker that asks too much
/// at once.
const MAX_CONCURRENT_CALLS: usize = 4;

/// Compose tries to pull an image before it builds it, and Docker Hub answers 401 for a repository
/// that does not exist. That answer can also hide a private image, so it counts as a refusal.
const COMPOSE_REMEDY: &str = "a refused pull keeps the result from the cache; if Compose builds \
                              that image itself, give its service `pull_policy: build`";

pub(crate) struct Pulls {
    source: Arc<dyn ImageSource>,
    action: Arc<LoadedAction>,
    calls: Semaphore,
    state: Mutex<PullState>,
    storage_fault: SetOnce<String>,
}

#[derive(Default)]
struct PullState {
    /// The answers of the source, by what Docker has asked for.
    images: HashMap<Reference, PulledImage>,
    /// Their manifests and indexes. A tag means one image for the whole action.
    manifests: HashMap<Reference, Bytes>,
    /// The attestations and images for other platforms that those indexes list.
    foreign_entries: HashSet<Version>,
    /// The blobs of those images. The action can read no other blob of the CAS.
    blobs: HashMap<[u8; 32], ImageBlob>,
    refusals: BTreeSet<String>,
    absences: BTreeSet<String>,
    /// The calls to the source that still wait, or that Docker has given up.
    unanswered: usize,
}

#[derive(Clone)]
struct PulledImage {
    image: Arc<Image>,
    /// The worker's, or [`ANY_ARCHITECTURE`] for a foreign entry of an index.
    architecture: &'static str,
}

/// A part of an image.
#[derive(Clone)]
pub(crate) enum ImageBlob {
    Configuration(Bytes),
    Layer(Layer),
}

#[derive(Clone)]
pub(crate) struct Layer {
    pub(crate) digest: Digest,
    of: PulledImage,
}

impl Pulls {
    pub(crate) fn new(source: Arc<dyn ImageSource>, action: Arc<LoadedAction>) -> Self {
        let calls = Semaphore::new(MAX_CONCURRENT_CALLS);
        Self { source, action, calls, state: Mutex::default(), storage_fault: SetOnce::new() }
    }

    /// The index or manifest that `reference` names. The image's other parts can be read
    /// afterwards.
    pub(crate) async fn manifest(&self, reference: &Reference) -> Result<Bytes, PullError> {
        if let Some(known) = lock(&self.state).manifests.get(reference) {
            return Ok(known.clone());
        }
        let resolving = async {
            let architecture = lock(&self.state).admit(reference)?;
            let pull = self.image_request_of(&reference.to_string(), architecture);
            let image = self.source.resolve(&pull).await?;
            lock(&self.state).insert(reference, PulledImage { image, architecture })
        };
        self.call(resolving).await.inspect_err(|error| match error {
            PullError::Absent(why) => add_note(
                &mut lock(&self.state).absences,
                format!("Docker found no image, and a result stays cached when it appears: {why}"),
            ),
            PullError::Refused(_) => {
                self.record_failure(error);
                add_note(&mut lock(&self.state).refusals, COMPOSE_REMEDY.into());
            }
            _ => self.record_failure(error),
        })
    }

    /// The blob of a resolved image that has this SHA-256 hash.
    pub(crate) fn blob(&self, hash: [u8; 32]) -> Option<ImageBlob> {
        lock(&self.state).blobs.get(&hash).cloned()
    }

    /// Records the refusal of a `docker login`, and returns the reason.
    pub(crate) fn refuse_login(&self, registry: &str) -> String {
        let why = format!(
            "Docker cannot log in to {registry}: remove the login, because the cluster pulls with \
             --registry_config, or with container-registry-username and container-registry-password"
        );
        add_note(&mut lock(&self.state).refusals, why.clone());
        why
    }

    /// The packed bytes of a layer, once the cluster has its image.
    pub(crate) async fn read(
        self: Arc<Self>,
        Layer { digest, of: PulledImage { image, architecture } }: Layer,
    ) -> Result<impl Stream<Item = Result<Bytes, PullError>>, PullError> {
        let opening = async {
            let pull = self.image_request_of(&image.digest_reference, architecture);
            self.source.fetch_layers(&pull, &image, &watch::Sender::default()).await?;
            Ok(self.action.stores.cas.get(digest, ReadOptions::ALL).await?)
        };
        let blob = self.call(opening).await.inspect_err(|error| self.record_failure(error))?;
        Ok(blob.into_stream().err_into().inspect_err(move |error| self.record_failure(error)))
    }

    /// Waits until the cluster's store fails a pull, and returns the cause.
    pub(crate) async fn storage_fault(&self) -> String {
        self.storage_fault.wait().await.clone()
    }

    pub(crate) fn has_failures(&self) -> bool {
        let state = lock(&self.state);
        !state.refusals.is_empty() || state.unanswered > 0
    }

    /// The pulled, absent and refused images. A failed pull is a cause, because tests often hide
    /// Docker's errors.
    pub(crate) fn notes(&self) -> Vec<Note> {
        let state = lock(&self.state);
        let images = state.images.iter().filter(|(_, it)| it.architecture != ANY_ARCHITECTURE);
        let pulled = images.map(|(reference, it)| pull_note(reference, &it.image));
        let unanswered = (state.unanswered > 0)
            .then(|| "Docker did not get an image: it stopped waiting for a pull".into());
        let failed = state.refusals.union(&state.absences).cloned().chain(unanswered);
        let pulled = BTreeSet::from_iter(pulled).into_iter().map(Note::Circumstance);
        failed.map(Note::Cause).chain(pulled).collect()
    }

    async fn call<T>(&self, call: impl Future<Output = T>) -> T {
        lock(&self.state).unanswered += 1;
        let _permit = self.calls.acquire().await;
        let answer = call.await;
        lock(&self.state).unanswered -= 1;
        answer
    }

    fn image_request_of(&self, reference: &str, architecture: &str) -> ImageRequest {
        let submission = &self.action.task.submission;
        ImageRequest {
            instance: submission.key.instance.clone(),
            reference: reference.to_owned(),
            architecture: architecture.to_owned(),
            credentials: registry_credentials_for(reference, submission, self.action.properties()),
        }
    }

    fn record_failure(&self, error: &PullError) {
        let why = with_causes(error);
        if let PullError::Storage(_) = error {
            let _first_counts = self.storage_fault.set(why);
        } else {
            add_note(
                &mut lock(&self.state).refusals,
                format!("Docker did not get an image: {why}"),
            );
        }
    }
}

impl PullState {
    /// Applies [`MAX_IMAGES`], and returns the architecture to ask for.
    fn admit(&self, reference: &Reference) -> Result<&'static str, PullError> {
        let is_foreign = self.foreign_entries.contains(reference.version());
        let architecture = if is_foreign { ANY_ARCHITECTURE } else { ARCHITECTURE };
        if self.images.values().filter(|it| it.architecture == architecture).count() >= MAX_IMAGES {
            return Err(PullError::Refused(format!("an action may pull {MAX_IMAGES} images")));
        }
        Ok(architecture)
    }

    /// Makes the parts of an image readable, and returns the document that `reference` names.
    fn insert(&mut self, reference: &Reference, pulled: PulledImage) -> Result<Bytes, PullError> {
        // Of concurrent requests for a tag, the first answer counts.
        let pulled = &*self.images.entry(reference.clone()).or_insert(pulled);
        let named = pulled.image.documents.first().ok_or_else(|| {
            PullError::Refused(format!(
                "the manifest and configuration of {} are too large, or are not stored and the \
                 registry has not sent them",
                pulled.image.digest_reference
            ))
        })?;
        let hash_of = |digest: Digest| digest.hash().try_into().unwrap_or_default();
        for &digest in &pulled.image.layers {
            self.blobs
                .insert(hash_of(digest), ImageBlob::Layer(Layer { digest, of: pulled.clone() }));
        }
        for body in &pulled.image.documents {
            let hash = hash_of(Digest::of(Function::Sha256, body));
            let Ok(manifest) = Manifest::parse_any(body) else {
                self.blobs.insert(hash, ImageBlob::Configuration(body.clone()));
                continue;
            };
            if let Manifest::Index(index) = manifest {
                self.foreign_entries
                    .extend(index.foreign_entries(ARCHITECTURE).map(Version::Digest));
            }
            self.manifests.insert(reference.with_digest(hash), body.clone());
        }
        self.manifests.insert(reference.clone(), named.clone());
        Ok(named.clone())
    }
}

fn pull_note(reference: &Reference, image: &Image) -> String {
    let asked = format!("Docker asked for {}", image.digest_reference);
    let Version::Tag(tag) = reference.version() else { return asked };
    let doubt = image.unconfirmed.as_ref().map(|why| format!(", which may have moved ({why})"));
    format!(
        "{asked} by the tag {tag}{}; a result stays cached when the tag moves, so pull by digest",
        doubt.unwrap_or_default()
    )
}

fn add_note(notes: &mut BTreeSet<String>, mut note: String) {
    if notes.len() < MAX_FAILURES {
        note.truncate(note.floor_char_boundary(MAX_FAILURE_BYTES));
        notes.insert(note);
    }
}
