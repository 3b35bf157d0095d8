//! The commands `bucket check` and `bucket upgrade`, of which a node runs the second if it finds
//! format 1. They use the bucket directly, while nodes may run. Unlike a node, they record no
//! `--expire_after` there, so they do not affect expiry.
//!
//! # Why an upgrade loses nothing
//! It first makes the format [`Format::Upgrading`], in which the nodes of earlier releases add each
//! of their writes to the index, and waits until all have noticed. Only then does it list the
//! objects. When those are in the index too, it makes the format 2. Each step can be repeated, so
//! an upgrade may be interrupted, and several may run at once.

use std::{sync::Arc, time::Duration};

use bbb_bucket_client::{
    BucketError, BucketSettings, ObjectClients, connect, retry::Failure, store::BucketClient,
};
use bbb_bucket_layout::{
    format::{Format, VERSION_CACHE_TTL, VERSION_NAME, Version},
    keys::ObjectKeys,
    report::{CheckReport, MaintenanceProgress},
};
use bbb_bucket_packs::Packs;
use bbb_lifecycle::TaskGroup;
use bbb_sync::Throttle;
use tokio::time;

use super::{Bucket, marks::count_format1_members};

/// How long the last writes of a command may take.
const STOP_GRACE: Duration = Duration::from_secs(10);

/// Why a command failed.
#[derive(Debug, thiserror::Error)]
pub enum MaintenanceError {
    /// The bucket cannot be used.
    #[error(transparent)]
    Bucket(#[from] BucketError),
    /// No node has used the bucket.
    #[error("--bucket={0} holds no cache; check --bucket and its prefix")]
    Empty(String),
    /// Members of the cluster could not read format 2.
    #[error(
        "{0} members of the cluster run a build from before 0.1.0, which reads only format 1; stop them, or upgrade them to 0.5.0 first. One that crashed counts for an hour, unless you run `buildbuildbuild bucket upgrade --force`"
    )]
    OldMembers(usize),
    /// A request failed.
    #[error("{0}; it is safe to try again")]
    Failed(String),
}

impl From<Failure> for MaintenanceError {
    fn from(failure: Failure) -> Self {
        Self::Failed(failure.to_string())
    }
}

/// A bucket that is opened for one command.
#[derive(Debug)]
pub struct Maintenance {
    bucket: Bucket,
    format: Format,
}

impl Maintenance {
    /// Connects to a bucket that a node has used.
    ///
    /// # Errors
    /// If it cannot be read, or has no known format.
    pub async fn open(settings: BucketSettings) -> Result<Self, MaintenanceError> {
        Self::open_over(connect::connect(&settings)?, settings).await
    }

    pub(crate) async fn open_over(
        objects: ObjectClients,
        settings: BucketSettings,
    ) -> Result<Self, MaintenanceError> {
        let location = settings.location.to_string();
        let key = ObjectKeys::new(&settings.location.prefix()).meta(VERSION_NAME);
        let store = Arc::new(BucketClient::new(objects.clone(), settings.deadline));
        let version = match Version::read(&store, &key).await {
            Ok(version) => version,
            Err(failure) => {
                let error = BucketError::of(&location, "read (s3:GetObject)", failure);
                return Err(error.attributed(&objects, &key).await.explained_by(&settings).into());
            }
        };
        let format = match version {
            Version::Known(format) => format,
            Version::Unknown(found) => return Err(BucketError::Version { location, found }.into()),
            Version::Absent if Packs::has_data(&store, &settings).await? => Format::Two,
            Version::Absent => return Err(MaintenanceError::Empty(location)),
        };
        let settings = BucketSettings { expire_after: None, limit_bytes: None, ..settings };
        let group = TaskGroup::new("bucket command");
        Ok(Self { bucket: Bucket::assemble(objects, settings, &group), format })
    }

    /// The format that the bucket had when it was opened.
    pub const fn format(&self) -> Format {
        self.format
    }

    /// Verifies every blob and record, and the index. With `repair`, rebuilds the index from the
    /// data. A damaged object of format 1 is moved to `meta/quarantine`, as on any other read.
    ///
    /// # Errors
    /// If requests fail. Damage is no error.
    pub async fn check(
        &self,
        repair: bool,
        progress: &(dyn Fn(MaintenanceProgress) + Sync),
    ) -> Result<CheckReport, MaintenanceError> {
        let mut report = CheckReport::default();
        self.bucket.format1.check(&mut report, progress).await?;
        if self.format() != Format::One {
            self.bucket.packs.check(repair, &mut report, progress).await?;
        }
        Ok(report)
    }

    /// Changes the bucket to format 2, or finishes an upgrade that was interrupted. Returns how
    /// many objects it has added to the index.
    ///
    /// # Errors
    /// If old nodes are members and `force` is not set, or if requests fail.
    pub async fn upgrade(
        &self,
        force: bool,
        progress: &(dyn Fn(MaintenanceProgress) + Sync),
    ) -> Result<u64, MaintenanceError> {
        let Bucket { store, keys, settings, packs, group, .. } = &self.bucket;
        let version = keys.meta(VERSION_NAME);
        if self.format() == Format::Two {
            return Ok(0);
        }
        if let count @ 1.. = count_format1_members(store, keys).await?
            && !force
        {
            return Err(MaintenanceError::OldMembers(count));
        }
        if self.format() == Format::One {
            Packs::create(store, settings).await?;
            // Another upgrade may have ended meanwhile, and the format must not go back.
            if Version::read(store, &version).await? == Version::Known(Format::Two) {
                return Ok(0);
            }
            store.put_shared(&version, Format::Upgrading.text().into()).await?;
        }
        progress(MaintenanceProgress::Waiting);
        // Nodes cache the format for `VERSION_CACHE_TTL`. The extra fifth is a safety margin.
        time::sleep(VERSION_CACHE_TTL + VERSION_CACHE_TTL / 5).await;
        self.bucket.format1.wait_for_deletes().await?;
        packs.start(Format::Upgrading);
        let imported = packs.import(progress).await;
        group.shut_down(STOP_GRACE).await;
        let objects = imported?;
        store.put_shared(&version, Format::Two.text().into()).await?;
        Ok(objects)
    }
}

/// Upgrades the bucket of a starting node, and says so in the log.
pub(super) async fn upgrade_at_start(
    objects: &ObjectClients,
    settings: &BucketSettings,
) -> Result<(), BucketError> {
    let throttle = Throttle::default();
    let log = |progress| match progress {
        MaintenanceProgress::Waiting => tracing::info!(
            "Upgrading the bucket from format 1 to format 2, which copies nothing; the node serves once it has listed all objects"
        ),
        MaintenanceProgress::Importing { objects } if throttle.admit().is_some() => {
            tracing::info!(objects, "Adding the bucket's objects to its index");
        }
        _ => {}
    };
    let upgrade = async {
        let bucket = Maintenance::open_over(objects.clone(), settings.clone()).await?;
        bucket.upgrade(/* force */ false, &log).await
    };
    match upgrade.await {
        Ok(_) => {
            tracing::info!("The bucket has format 2");
            Ok(())
        }
        Err(MaintenanceError::Bucket(error)) => Err(error),
        Err(error) => Err(BucketError::Upgrade {
            location: settings.location.to_string(),
            what: error.to_string(),
        }),
    }
}
