//! Lends a worker's devices to tasks: to many at once, or to one that asked to be alone.

use std::{collections::BTreeMap, sync::Arc};

use bbb_platform::{Sharing, names::DEVICE};
use bbb_scheduler::{MAX_SLOTS, Platform};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::error::Error;

/// The permits of one device. An exclusive task takes all of them.
const PERMITS: u32 = MAX_SLOTS;

/// The devices that a worker offers, by path.
#[derive(Debug)]
pub(crate) struct Devices(BTreeMap<String, Arc<Semaphore>>);

/// A task's right to use its devices.
pub(crate) type DeviceGrant = Arc<Vec<OwnedSemaphorePermit>>;

impl Devices {
    pub(crate) fn new(offered: &Platform) -> Self {
        let paths = offered.iter().filter(|(name, _)| *name == DEVICE);
        Self(
            paths
                .map(|(_, path)| (path.into(), Arc::new(Semaphore::new(PERMITS as usize))))
                .collect(),
        )
    }

    /// Waits for the `wanted` devices. Tasks get each in the order of their calls, and all take them in the order of
    /// their paths, so none waits for ever.
    pub(crate) async fn take(
        &self,
        wanted: &BTreeMap<String, Sharing>,
    ) -> Result<DeviceGrant, Error> {
        let mut permits = Vec::new();
        for (path, sharing) in wanted {
            let unable = || Error::Unable(format!("worker has no --sandbox_device={path}"));
            let device = Arc::clone(self.0.get(path).ok_or_else(unable)?);
            let count = if *sharing == Sharing::Exclusive { PERMITS } else { 1 };
            permits.push(device.acquire_many_owned(count).await.map_err(|_| unable())?);
        }
        Ok(Arc::new(permits))
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn an_exclusive_task_shares_its_device_with_no_other() {
        let offered = ["/dev/a", "/dev/b"].map(|path| (DEVICE.to_owned(), path.to_owned()));
        let devices = Devices::new(&offered.into_iter().collect());
        let take =
            |path: &str, sharing| devices.take(&[(path.to_owned(), sharing)].into()).now_or_never();
        let shared = [take("/dev/a", Sharing::Shared), take("/dev/a", Sharing::Shared)];
        assert!(shared.iter().all(|grant| matches!(grant, Some(Ok(_)))));
        assert!(take("/dev/a", Sharing::Exclusive).is_none());
        drop(shared);
        let _alone = take("/dev/a", Sharing::Exclusive).unwrap().unwrap();
        assert!(take("/dev/a", Sharing::Shared).is_none());
        assert!(matches!(take("/dev/b", Sharing::Exclusive), Some(Ok(_))));
        assert!(matches!(take("/dev/c", Sharing::Shared), Some(Err(Error::Unable(_)))));
    }
}
