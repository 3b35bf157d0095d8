//! Format 1's part of `bucket check`, which reads and verifies every object.

use std::{future::ready, sync::Arc};

use bbb_bucket_client::{retry::Failure, store::ReadRange};
use bbb_bucket_layout::{
    damage::read_verified,
    keys::ObjectKind,
    report::{CheckReport, MaintenanceProgress},
};
use bbb_store::{Error, ReadOptions};
use futures::TryStreamExt as _;
use object_store::ObjectMeta;

use crate::{
    format1::Format1,
    object::{MAX_RESULT_BYTES, decode_result},
    read::BlobObject,
};

/// How many objects are verified at once.
const CONCURRENT_OBJECTS: usize = 32;

impl Format1 {
    /// Verifies every object. A damaged blob is moved to `meta/quarantine`, as on any other read.
    pub async fn check(
        self: &Arc<Self>,
        report: &mut CheckReport,
        progress: &(dyn Fn(MaintenanceProgress) + Sync),
    ) -> Result<(), Failure> {
        let Self { store, keys, .. } = &**self;
        // Two listings, because the keys of a large bucket do not fit in memory.
        let list = || {
            store.list(keys.folder()).try_filter(|meta| ready(keys.parse(&meta.location).is_some()))
        };
        let total_bytes = list().try_fold(0, |sum, meta| ready(Ok(sum + meta.size))).await?;
        let checks =
            list().map_ok(|meta| async move { Ok((self.check_object(&meta).await?, meta)) });
        let mut checks = Box::pin(checks.try_buffer_unordered(CONCURRENT_OBJECTS));
        while let Some((is_intact, meta)) = checks.try_next().await? {
            report.objects += 1;
            report.bytes += meta.size;
            if !is_intact {
                report.add_problem(format!("{} is damaged", meta.location));
            }
            progress(MaintenanceProgress::Reading {
                done_bytes: report.bytes.min(total_bytes),
                total_bytes,
            });
        }
        Ok(())
    }

    /// Whether an object is intact, or has been deleted since the listing.
    async fn check_object(self: &Arc<Self>, meta: &ObjectMeta) -> Result<bool, Failure> {
        let key = &meta.location;
        let Some((ObjectKind::Blob, digest)) = self.keys.parse(key) else {
            let read = || async {
                Ok(self.store.get(key, ReadRange::All, MAX_RESULT_BYTES, None).await?.bytes)
            };
            return match read_verified(read, |object| decode_result(key, object)).await {
                Err(Failure::Missing) => Ok(true),
                verified => Ok(verified?.is_ok()),
            };
        };
        let object = BlobObject { bucket: Arc::clone(self), digest, key: key.clone() };
        let read = async {
            object
                .read(ReadOptions::ALL)
                .await?
                .into_stream()
                .map_ok(drop)
                .try_collect::<()>()
                .await
        };
        match read.await {
            Ok(()) | Err(Error::Missing(_)) => Ok(true),
            Err(Error::Unavailable { source, .. })
                if source.kind() == std::io::ErrorKind::InvalidData =>
            {
                Ok(false)
            }
            Err(error) => Err(Failure::unknown(bbb_sync::with_causes(&error))),
        }
    }
}
