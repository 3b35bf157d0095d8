//! Assigns specific devices, such as GPUs, to the tasks that claim counted resources.
//!
//! The scheduler counts these resources, so a task normally finds its devices free. It waits here
//! only for a task that the scheduler does not count: one that is being killed after a failover.

use std::{collections::BTreeSet, path::PathBuf, sync::Arc};

use bbb_platform::counted::{Amounts, Inventory, Resource, UNIT};
use bbb_scheduler::Platform;
use tokio::sync::watch;

/// The counted resources of a worker, and their assignment to tasks.
#[derive(Debug)]
pub(crate) struct Devices {
    inventory: Inventory,
    assigned: watch::Sender<Vec<Arc<Assignment>>>,
}

/// The resources assigned to one task.
#[derive(Debug)]
struct Assignment {
    claim: Amounts,
    /// Indices into [`Inventory::units`].
    units: Vec<(Resource, usize)>,
}

/// A task's right to use its devices, until this is dropped.
#[derive(Debug)]
pub(crate) struct DeviceGrant {
    /// The devices that have come with its resources.
    pub(crate) paths: BTreeSet<PathBuf>,
    assignment: Arc<Assignment>,
    assigned: watch::Sender<Vec<Arc<Assignment>>>,
}

impl Devices {
    pub(crate) fn new(offered: &Platform) -> Self {
        Self { inventory: Inventory::of(offered.iter()), assigned: watch::Sender::default() }
    }

    /// The amounts that an action with `requirement` claims on this worker.
    pub(crate) fn claim<'a>(
        &self,
        requirement: impl Iterator<Item = (&'a str, &'a str)>,
    ) -> Amounts {
        self.inventory.claim(requirement)
    }

    /// Waits until the claimed amounts are free, and assigns them.
    pub(crate) async fn take(&self, claim: Amounts) -> DeviceGrant {
        let mut changes = self.assigned.subscribe();
        loop {
            let mut grant = None;
            self.assigned.send_if_modified(|assigned| {
                grant = self.assign(&claim, assigned);
                // Wakes no waiting task, because only a release can help one.
                false
            });
            if let Some(grant) = grant {
                return grant;
            }
            let _never_closed = changes.changed().await;
        }
    }

    fn assign(&self, claim: &Amounts, assigned: &mut Vec<Arc<Assignment>>) -> Option<DeviceGrant> {
        if !self.inventory.fits(claim, assigned.iter().map(|other| &other.claim)) {
            return None;
        }
        let mut units = Vec::new();
        for (resource, amount) in claim {
            let all =
                (0..self.inventory.units(resource).len()).map(|index| (resource.clone(), index));
            let free = all.filter(|unit| assigned.iter().all(|other| !other.units.contains(unit)));
            units.extend(free.take((amount / UNIT) as usize));
        }
        let devices =
            units.iter().flat_map(|(resource, index)| &self.inventory.units(resource)[*index]);
        let paths = devices.map(PathBuf::from).collect();
        let assignment = Arc::new(Assignment { claim: claim.clone(), units });
        assigned.push(Arc::clone(&assignment));
        Some(DeviceGrant { paths, assignment, assigned: self.assigned.clone() })
    }
}

impl Drop for DeviceGrant {
    fn drop(&mut self) {
        self.assigned.send_modify(|all| all.retain(|it| !Arc::ptr_eq(it, &self.assignment)));
    }
}

#[cfg(test)]
mod tests {
    use bbb_platform::names::{DEVICE, EXCLUSIVE_DEVICE};
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn an_exclusive_task_is_alone_with_its_device() {
        let devices =
            Devices::new(&Platform::default().with([(DEVICE, "/dev/a"), (DEVICE, "/dev/b")]));
        let take = |name, path| Box::pin(devices.take(devices.claim([(name, path)].into_iter())));
        let shared = [(); 2].map(|()| take(DEVICE, "/dev/a").now_or_never().unwrap());
        let mut waiting = take(EXCLUSIVE_DEVICE, "/dev/a");
        assert!((&mut waiting).now_or_never().is_none());
        drop(shared);
        let _alone = waiting.now_or_never().unwrap();
        assert!(take(DEVICE, "/dev/a").now_or_never().is_none());
        assert!(take(EXCLUSIVE_DEVICE, "/dev/b").now_or_never().is_some());
    }

    #[test]
    fn each_task_gets_other_units() {
        let offered = [("resources:gpu", "/dev/a+/dev/ctl,/dev/b+/dev/ctl")];
        let devices = Devices::new(&Platform::default().with(offered));
        let take = |count| {
            devices.take(devices.claim([("resources:gpu", count)].into_iter())).now_or_never()
        };
        let with_control = |path| BTreeSet::from([path, "/dev/ctl"].map(PathBuf::from));
        let [first, second] = ["1", "0.5"].map(|count| take(count).unwrap());
        assert_eq!(
            [&first.paths, &second.paths],
            [&with_control("/dev/a"), &with_control("/dev/b")]
        );
        assert!(take("0.5").is_none());
        drop(first);
        assert_eq!(take("1").unwrap().paths, with_control("/dev/a"));
    }
}
