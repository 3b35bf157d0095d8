//! The commands `bucket check` and `bucket upgrade`, of which a node runs the second if it finds
//! format 1. They use the bucket directly. Unlike a node, they record no `--expire_after` there, so
//! they do not affect expiry. Nodes may run during a check.
//!
//! An upgrade adds all objects to the index, and only then makes the format 2. Each step can be
//! repeated, so an upgrade may be interrupted, and several may run at once.

use std::{sync::Arc, time::Duration};

use bbb_bucket_client::{
    BucketError, BucketSettings, ObjectClients, connect, retry::Failure, store::BucketClient,
};
use bbb_bucket_layout::{
    format::{Format, VERSION_NAME, Version},
    keys::ObjectKeys,
    report::{CheckReport, MaintenanceProgress},
};
use bbb_bucket_packs::Packs;
use bbb_lifecycle::TaskGroup;
use bbb_sync::Throttle;

use super::{Bucket, marks::count_members};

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
    /// Nodes still write format 1, and the index would lack their objects.
    #[error(
        "{0} nodes of an earlier release still use format 1; stop them first. One that crashed counts for an hour, unless you run `buildbuildbuild bucket upgrade --force`"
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
        let members = count_members(store, keys).await?;
        // Read after the members, which may be the nodes of an upgrade that has ended meanwhile.
        if self.format() == Format::Two
            || Version::read(store, &version).await? == Version::Known(Format::Two)
        {
            return Ok(0);
        }
        if members > 0 && !force {
            return Err(MaintenanceError::OldMembers(members));
        }
        if self.format() == Format::One {
            Packs::create(store, settings).await?;
        }
        packs.start(self.format());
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
    tracing::info!(
        "Upgrading the bucket from format 1 to format 2, which copies nothing; the node serves once it has listed all objects"
    );
    let throttle = Throttle::default();
    let log = |progress| {
        if let MaintenanceProgress::Importing { objects } = progress
            && throttle.admit().is_some()
        {
            tracing::info!(objects, "Adding the bucket's objects to its index");
        }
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
