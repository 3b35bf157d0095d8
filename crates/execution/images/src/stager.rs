//! The [`Stager`] that gives an action its image and its user, before another stager builds its
//! exec root.
//!
//! The inputs come after the image, so that a task takes no space while it waits, and the worker
//! can take others.

use std::{
    fs,
    path::Path,
    pin::pin,
    sync::{Arc, Mutex},
    time::Duration,
};

use bbb_dyn_async::dyn_async;
use bbb_platform::{
    names::{IMAGE, INPUT_ROOT, REGISTRY_PASSWORD, REGISTRY_USERNAME, USE_ENTRYPOINT},
    redacted,
};
use bbb_reapi::{Invalid, Properties, status::Code};
use bbb_registry::{Image, ImageRequest, ImageSource, PullCredentials, PullError, Reference};
use bbb_sandbox::User;
use bbb_scheduler::{IMAGE_PART_BYTES, Submission, Task};
use bbb_store::ResolvedTag;
use bbb_sync::lock;
use bbb_worker::{
    Error, LoadedAction, Note, PreparedAction, RetryCause, StagedImage, Stager, TaskReporter,
};
use tokio::time::{self, Instant};

use crate::{ImageError, ImageProgress, PinnedImage, UnpackedImages, accounts::Accounts};

/// How often a task says how far its image is.
const REPORT_EVERY: Duration = Duration::from_secs(1);

/// A task that has waited this long for its image makes room for other tasks.
const SET_ASIDE_AFTER: Duration = Duration::from_millis(250);

/// A task gives up an image that has not advanced by a percent for this long. A stalled download
/// fails much sooner.
const STALLED_AFTER: Duration = Duration::from_mins(30);

/// The accounts of an action without an image.
const SANDBOX_USERS: &[u8] = b"root:x:0:0\nbuild:x:1000:1000\nnobody:x:65534:65534\n";
const SANDBOX_GROUPS: &[u8] = b"root:x:0\nbuild:x:1000\nnogroup:x:65534\n";

/// This machine's architecture, as images name it.
pub const ARCHITECTURE: &str = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };

/// What a worker needs to run actions in images.
pub struct Images {
    /// Where the image of a task comes from.
    pub source_of: Arc<SourceOf>,
    /// The images that are unpacked on this machine.
    pub unpacked: Arc<UnpackedImages>,
    /// The image of actions that name none.
    pub default: Option<String>,
}

/// Gives the source of images for a task.
pub type SourceOf = dyn Fn(&Task) -> Arc<dyn ImageSource> + Send + Sync;

/// Adds images to the exec roots of `S`.
pub struct ImageStager<S> {
    inputs: S,
    /// `None` if the sandbox cannot run images.
    images: Option<Images>,
}

/// An image that is ready.
struct ReadyImage {
    image: Arc<Image>,
    files: PinnedImage,
    /// Whether the task had to wait for it.
    was_awaited: bool,
}

impl<S> ImageStager<S> {
    /// Wraps the stager of the inputs. Without `images`, a task that names one is left to other
    /// workers.
    pub const fn new(inputs: S, images: Option<Images>) -> Self {
        Self { inputs, images }
    }
}

#[dyn_async]
impl<S: Stager> Stager for ImageStager<S> {
    async fn stage(
        &self,
        loaded: LoadedAction,
        report: &TaskReporter,
    ) -> Result<PreparedAction, Error> {
        let options = &loaded.options;
        let Some(images) = &self.images else {
            if options.image.is_some() || options.user.is_some() {
                return Err(Error::Retry(RetryCause::WorkerSettings,
                    "worker cannot run actions in images, or as other users; it needs the sandbox with overlays".into(),
                ));
            }
            return self.inputs.stage(loaded, report).await;
        };
        let Some(pull) = images.image_request_of(&loaded)? else {
            let accounts = || Accounts::parse(SANDBOX_USERS, SANDBOX_GROUPS);
            let user = user(options.user.as_deref(), |spec| accounts().resolve(spec))?;
            let mut prepared = self.inputs.stage(loaded, report).await?;
            prepared.user = user;
            return Ok(prepared);
        };
        let started = Instant::now();
        let ready = images.ready(&pull, &loaded, report).await;
        images.unpacked.count(|stats| {
            stats.waited += started.elapsed();
            match &ready {
                Ok(ready) if ready.was_awaited => stats.awaited_uses += 1,
                Ok(_) => stats.ready_uses += 1,
                Err(_) => stats.failed_uses += 1,
            }
        });
        let ready = ready?;
        let mut prepared = self.inputs.stage(loaded, report).await?;
        ready.add_to(&mut prepared, &pull).await?;
        Ok(prepared)
    }
}

impl Images {
    /// The image that an action runs in, if any.
    fn image_request_of(&self, loaded: &LoadedAction) -> Result<Option<ImageRequest>, Error> {
        let are_inputs_the_root =
            loaded.options.input_root.as_deref().map(Path::new) == Some(Path::new("/"));
        let (reference, credentials) = match (&loaded.options.image, &self.default) {
            (Some(_), _) if are_inputs_the_root => {
                let what =
                    format!("{IMAGE} and {INPUT_ROOT}=/ both name the action's root: remove one");
                return Err(Invalid::new("platform", what).into());
            }
            (Some(named), _) => {
                (named, registry_credentials(&loaded.task.submission, loaded.properties()))
            }
            // The client's credentials are not meant for the default image's registry, so it gets
            // none.
            (None, Some(default)) if !are_inputs_the_root && !loaded.is_image_provided => {
                (default, None)
            }
            (None, _) => return Ok(None),
        };
        Ok(Some(ImageRequest {
            instance: loaded.task.submission.key.instance.clone(),
            reference: reference.clone(),
            architecture: ARCHITECTURE.to_owned(),
            credentials,
        }))
    }

    async fn ready(
        &self,
        pull: &ImageRequest,
        loaded: &LoadedAction,
        report: &TaskReporter,
    ) -> Result<ReadyImage, Error> {
        let name = redacted(IMAGE, &pull.reference);
        let advanced_at = Mutex::new(Instant::now());
        let reported_at = Mutex::new(None);
        let on_progress = |progress| {
            *lock(&advanced_at) = Instant::now();
            let mut reported_at = lock(&reported_at);
            if reported_at.is_none_or(|at: Instant| at.elapsed() >= REPORT_EVERY) {
                *reported_at = Some(Instant::now());
                report.activity(&describe(name, progress));
            }
        };
        let getting = async {
            let source = (self.source_of)(&loaded.task);
            let image = source.resolve(pull).await?;
            let files =
                self.unpacked.get(&source, pull, &image, &loaded.stores.cas, &on_progress).await?;
            Ok((image, files))
        };
        let got = await_image(getting, &advanced_at, report).await?;
        let (image, files) = got.map_err(|error| match error {
            ImageError::Pull(error) => pull_error(error),
            ImageError::Broken(why) => {
                Error::Refused(Code::FailedPrecondition, format!("cannot use {name}: {why}"))
            }
            ImageError::TooLarge(why) => {
                Error::Retry(RetryCause::WorkerSettings, format!("cannot use {name}: {why}"))
            }
            error => Error::fault(format!("prepare {name}"), error),
        })?;
        let was_awaited = lock(&reported_at).is_some();
        if was_awaited {
            report.activity("");
        }
        Ok(ReadyImage { image, files, was_awaited })
    }
}

/// Waits for an image while it advances. Unless that is over at once, the worker takes other tasks
/// meanwhile.
async fn await_image<T, E>(
    getting: impl Future<Output = Result<T, E>>,
    advanced_at: &Mutex<Instant>,
    report: &TaskReporter,
) -> Result<Result<T, E>, Error> {
    let mut getting = pin!(getting);
    if let Ok(got) = time::timeout(SET_ASIDE_AFTER, &mut getting).await {
        return Ok(got);
    }
    report.awaits_image(/* is_waiting */ true);
    loop {
        let deadline = *lock(advanced_at) + STALLED_AFTER;
        if deadline <= Instant::now() {
            return Err(Error::Late { phase: "one percent of the image", limit: STALLED_AFTER });
        }
        if let Ok(got) = time::timeout_at(deadline, &mut getting).await {
            // After an error the task ends, so it need not ask for its place at the worker again.
            return Ok(got.inspect(|_| report.awaits_image(/* is_waiting */ false)));
        }
    }
}

impl ReadyImage {
    async fn add_to(self, prepared: &mut PreparedAction, pull: &ImageRequest) -> Result<(), Error> {
        let Self { image, files, was_awaited } = self;
        let options = &prepared.loaded.options;
        let entrypoint = if options.uses_entrypoint { entrypoint(&image)? } else { Vec::new() };
        if let Some(point) = &options.input_root {
            check_mount_point(files.path(), Path::new(point))?;
        }
        prepared.user = user(options.user.as_deref(), |spec| files.user(spec))?;
        if options.image.is_some() {
            // The scheduler counts the image among the inputs, with this size.
            prepared.staged.needed_bytes += IMAGE_PART_BYTES;
            prepared.staged.fetched_bytes += if was_awaited { IMAGE_PART_BYTES } else { 0 };
        }
        prepared.notes.push(Note::Circumstance(format!("ran in {}", image.digest_reference)));
        let stale_tag_note =
            |why| format!("{} may have moved to another image: {why}", pull.reference);
        prepared
            .notes
            .extend(image.unconfirmed.as_ref().map(stale_tag_note).map(Note::Circumstance));
        let is_followed = !pull.reference.contains("@sha256:") && pull.credentials.is_none();
        let tag = is_followed.then(|| ResolvedTag {
            instance: pull.instance.to_string(),
            reference: pull.reference.clone(),
            architecture: pull.architecture.clone(),
            manifest: image.manifest.hash().to_vec(),
        });
        let staged = StagedImage {
            tag,
            manifest: image.manifest,
            digest_reference: image.digest_reference.clone(),
            files: files.path().to_owned(),
            environment: files.environment(prepared.user.uid, &image.environment),
            entrypoint,
            guard: Arc::new(files),
        };
        prepared.set_image(staged).await
    }
}

fn entrypoint(image: &Image) -> Result<Vec<String>, Error> {
    image.entrypoint.clone().ok_or_else(|| {
        Error::Refused(Code::FailedPrecondition, format!(
            "{USE_ENTRYPOINT}: the entry point of {} is malformed, or is not stored and the registry \
             has not sent it",
            image.digest_reference
        ))
    })
}

/// The client's registry credentials: from its headers, or else from the action's properties.
pub fn registry_credentials(
    submission: &Submission,
    properties: &Properties,
) -> Option<PullCredentials> {
    if let Some(credentials) = &submission.registry_credentials {
        return Some(PullCredentials {
            username: credentials.username.clone(),
            password: credentials.password.clone(),
        });
    }
    let property = |wanted: &str| {
        let found = properties.iter().find(|(name, _)| name.eq_ignore_ascii_case(wanted));
        found.map(|(_, value)| value.to_owned()).unwrap_or_default()
    };
    let credentials = PullCredentials {
        username: property(REGISTRY_USERNAME),
        password: property(REGISTRY_PASSWORD),
    };
    (!credentials.username.is_empty() || !credentials.password.is_empty()).then_some(credentials)
}

/// The client's registry credentials for an image that the action's Docker pulls. Only the registry
/// of the action's own image gets them.
pub fn registry_credentials_for(
    reference: &str,
    submission: &Submission,
    properties: &Properties,
) -> Option<PullCredentials> {
    let own: Reference = properties.options().ok()?.image?.parse().ok()?;
    let pulled: Reference = reference.parse().ok()?;
    registry_credentials(submission, properties).filter(|_| pulled.has_registry_of(&own))
}

/// The user that `dockerUser` names, if it is set.
pub(crate) fn user(
    spec: Option<&str>,
    resolve: impl FnOnce(&str) -> Result<(u32, u32), String>,
) -> Result<User, Invalid> {
    let ids =
        spec.map(resolve).transpose().map_err(|what| Invalid::new("platform.dockerUser", what))?;
    Ok(ids.map_or(User::DEFAULT, |(uid, gid)| User { uid, gid }))
}

/// Rejects a mount point below a symlink or file of the image, on which the sandbox of every worker
/// would fail.
fn check_mount_point(image: &Path, point: &Path) -> Result<(), Invalid> {
    let mut path = image.to_owned();
    for name in point.iter().skip(1) {
        path.push(name);
        if fs::symlink_metadata(&path).is_ok_and(|found| !found.is_dir()) {
            let what = format!(
                "{} leads through {}, which is not a folder in the image",
                point.display(),
                name.display()
            );
            return Err(Invalid::new(format!("platform.{INPUT_ROOT}"), what));
        }
    }
    Ok(())
}

/// An unreachable registry fails the action, because it is down for every worker, and a retry would
/// pause each worker that it reaches.
fn pull_error(error: PullError) -> Error {
    match error {
        PullError::Invalid(what) => Invalid::new(format!("platform.{IMAGE}"), what).into(),
        PullError::Absent(why) | PullError::Refused(why) | PullError::Unreachable(why) => {
            Error::Refused(Code::FailedPrecondition, why)
        }
        PullError::Storage(error) => Error::fault("store the image", error),
    }
}

fn describe(name: &str, progress: ImageProgress) -> String {
    const MB: u64 = 1_000_000;
    let (verb, bytes, total_bytes) = match progress {
        ImageProgress::Pulling { bytes, total_bytes } => ("pulling", bytes, total_bytes),
        ImageProgress::Unpacking { bytes, total_bytes } => ("unpacking", bytes, total_bytes),
    };
    format!("{verb} {name}, {} of {} MB", bytes / MB, total_bytes.div_ceil(MB))
}

#[cfg(test)]
mod tests {
    use bbb_worker::TaskUpdate;
    use tokio::sync::watch;

    use super::*;

    /// Waits for an image that advances after each of these pauses. Returns the error, if any, and
    /// the updates.
    async fn wait(pauses: &[Duration]) -> (Option<String>, Vec<TaskUpdate>) {
        let updates = Arc::new(Mutex::new(Vec::new()));
        let seen = Arc::clone(&updates);
        let report =
            TaskReporter::with_slot_signal(move |it| lock(&seen).push(it), watch::channel(true).1);
        let advanced_at = Mutex::new(Instant::now());
        let getting = async {
            for pause in pauses {
                time::sleep(*pause).await;
                *lock(&advanced_at) = Instant::now();
            }
            Ok::<_, ()>(())
        };
        let error = await_image(getting, &advanced_at, &report).await.err();
        (error.map(|error| error.to_string()), lock(&updates).clone())
    }

    #[tokio::test(start_paused = true)]
    async fn a_task_waits_aside_for_as_long_as_its_image_advances() {
        assert_eq!(wait(&[SET_ASIDE_AFTER / 2]).await, (None, Vec::new()));
        let both = [true, false].map(TaskUpdate::AwaitsImage);
        assert_eq!(wait(&[STALLED_AFTER / 2; 100]).await, (None, both.to_vec()));
        let (error, _) = wait(&[STALLED_AFTER / 2, STALLED_AFTER * 2]).await;
        assert_eq!(error.unwrap(), "one percent of the image took longer than 1800s");
    }
}
