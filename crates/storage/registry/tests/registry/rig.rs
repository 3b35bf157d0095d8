//! `Rig`, a disk store on which a test starts `Registries` as often as a node would restart.

use std::{
    io,
    path::PathBuf,
    sync::{Arc, Mutex},
    time::Duration,
};

use bbb_assets::{FetchPolicy, OriginClient, Timeouts};
use bbb_digest::InstanceName;
use bbb_disk::{Disk, DiskSettings};
use bbb_lifecycle::TaskGroup;
use bbb_registry::{
    Image, ImageRequest, ImageSource as _, PullCredentials, PullError, PullProgress, Registries,
    Settings,
};
use bbb_store::{CasExt as _, Instances, Stores, TreeCache, Trees};
pub(crate) use bbb_testing::{eventually, until};
use tokio::sync::watch;
use tracing::subscriber::DefaultGuard;

use crate::server::digest;

pub(crate) struct Rig {
    instances: Arc<Instances>,
    disk: Arc<Disk>,
    tasks: TaskGroup,
    folder: tempfile::TempDir,
}

impl Rig {
    pub(crate) fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let tasks = TaskGroup::new("images");
        let settings = DiskSettings::new(folder.path().join("store"), 256 << 20);
        let disk = Disk::open(settings, &tasks).unwrap();
        let local = Arc::clone(&disk);
        let instances = Arc::new(Instances::new(move |name| {
            let cas = local.cas(name);
            let cache = Arc::new(TreeCache::new(1 << 20));
            let trees = Arc::new(Trees::new(name.clone(), Arc::clone(&cas), cache));
            let action_cache = local.action_cache(name);
            Stores { cas, action_cache, records: local.records(name), trees }
        }));
        Self { instances, disk, tasks, folder }
    }

    /// The contents of the files of all records, as text.
    pub(crate) fn stored_records(&self) -> String {
        fn below(path: &std::path::Path) -> String {
            match std::fs::read_dir(path) {
                Ok(entries) => entries.map(|entry| below(&entry.unwrap().path())).collect(),
                Err(_) => String::from_utf8_lossy(&std::fs::read(path).unwrap()).into_owned(),
            }
        }
        let records = self.folder.path().join("store/ac");
        if records.exists() { below(&records) } else { String::new() }
    }

    /// A source with an empty memory, and with `--fetch_allow=127.0.0.1`.
    pub(crate) fn start(&self, settings: Settings) -> Registries {
        self.start_allowing(&["127.0.0.1"], settings)
    }

    pub(crate) fn start_allowing(&self, allow: &[&str], settings: Settings) -> Registries {
        let provider = Arc::new(bbb_outbound::crypto::provider());
        let tls = rustls::ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(rustls::RootCertStore::empty())
            .with_no_client_auth();
        let allow = allow.iter().map(|pattern| pattern.parse().unwrap()).collect();
        let policy = FetchPolicy::new(allow, Vec::new(), Arc::new(|_| false));
        // No test leaves this machine.
        let resolver: bbb_assets::Resolver =
            Arc::new(|_, _| Box::pin(async { Err(io::Error::other("no names in tests")) }));
        let timeouts = Timeouts { first_backoff: Duration::from_millis(1), ..Timeouts::default() };
        let origins = OriginClient::with(policy, resolver, Arc::new(tls)).with_timeouts(timeouts);
        let instances = Arc::clone(&self.instances);
        Registries::new(instances, Arc::clone(&self.disk), origins, &self.tasks, settings)
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    pub(crate) fn stores(&self) -> Stores {
        self.instances.get(&InstanceName::default())
    }

    pub(crate) async fn assert_has(&self, layer: &[u8]) {
        assert!(self.stores().cas.get_bytes(digest(layer), 1 << 30).await.unwrap() == layer);
    }

    /// Waits until there are so many blobs and no scratch file.
    pub(crate) async fn assert_only_blobs(&self, blobs: u64) {
        until(|| std::fs::read_dir(self.disk.scratch()).unwrap().count() == 0).await;
        assert_eq!(self.disk.stats().blobs, blobs);
    }
}

/// Settings with which every call of `resolve` finds its tag stale, no failure is remembered, and
/// no outage is waited out.
pub(crate) fn forgetful() -> Settings {
    Settings {
        tag_fresh_for: Duration::ZERO,
        failure_remembered_for: Duration::ZERO,
        outage_timeout: Duration::ZERO,
        confirm_within: Duration::from_secs(60),
        ..Settings::default()
    }
}

pub(crate) fn pull(reference: String) -> ImageRequest {
    ImageRequest {
        instance: InstanceName::default(),
        reference,
        architecture: "amd64".into(),
        credentials: None,
    }
}

pub(crate) fn with_password(pull: &ImageRequest, password: &str) -> ImageRequest {
    ImageRequest {
        credentials: Some(PullCredentials { username: "me".into(), password: password.into() }),
        ..pull.clone()
    }
}

/// Resolves an image and fetches its layers.
pub(crate) async fn fetch(
    source: &Registries,
    pull: &ImageRequest,
) -> Result<Arc<Image>, PullError> {
    let image = source.resolve(pull).await?;
    let progress = watch::Sender::default();
    source.fetch_layers(pull, &image, &progress).await?;
    assert_eq!(
        *progress.borrow(),
        PullProgress { stored_layers: image.layers.len(), bytes: image.packed_bytes() }
    );
    Ok(image)
}

#[track_caller]
pub(crate) fn assert_absent(outcome: Result<Arc<Image>, PullError>, expected: &str) {
    match outcome {
        Err(PullError::Absent(why)) if why.contains(expected) => {}
        other => panic!("expected an absent image with {expected:?}: {other:?}"),
    }
}

#[track_caller]
pub(crate) fn assert_refused(outcome: Result<Arc<Image>, PullError>, expected: &str) {
    match outcome {
        Err(PullError::Refused(why)) if why.contains(expected) => {}
        other => panic!("expected a refusal with {expected:?}: {other:?}"),
    }
}

#[track_caller]
pub(crate) fn assert_unreachable(outcome: Result<Arc<Image>, PullError>, expected: &str) {
    match outcome {
        Err(PullError::Unreachable(why)) if why.contains(expected) => {}
        other => panic!("expected an outage with {expected:?}: {other:?}"),
    }
}

/// All that this thread logs, at every level.
#[derive(Clone, Default)]
pub(crate) struct Log(Arc<Mutex<Vec<u8>>>);

impl Log {
    pub(crate) fn capture() -> (Self, DefaultGuard) {
        // While only one subscriber exists, `tracing` lets the first thread that reaches a log
        // statement disable it for all.
        let _ = tracing::subscriber::set_global_default(tracing::subscriber::NoSubscriber::new());
        let log = Self::default();
        let writer = log.clone();
        let subscriber = tracing_subscriber::fmt().with_max_level(tracing::Level::TRACE);
        let subscriber = subscriber.with_writer(move || writer.clone()).finish();
        (log, tracing::subscriber::set_default(subscriber))
    }

    pub(crate) fn text(&self) -> String {
        String::from_utf8_lossy(&self.0.lock().unwrap()).into_owned()
    }
}

impl io::Write for Log {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
