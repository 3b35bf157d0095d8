//! Lets actions take turns with the host's ports, on a worker that cannot give them a bridge.
//! Otherwise a test whose own server is broken could pass against that of its neighbour.

use std::{
    fs::{File, TryLockError},
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{sleep, timeout},
};

/// How long an action other than a test waits, so that a long test does not stall all builds.
const MAX_WAIT: Duration = Duration::from_secs(60);

/// All nodes that share these ports see the same file here, whichever user or container they have.
pub(crate) const NETWORK_NAMESPACE: &str = "/proc/self/ns/net";

const LOCK_INTERVAL: Duration = Duration::from_millis(20);

/// More than a worker has tasks.
const PERMITS: u32 = 1 << 20;

/// How an action uses the host's ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PortUse {
    /// It expects neighbours there.
    Shared,
    /// It has asked for ports of its own.
    Exclusive,
}

/// The ports of the worker's machine.
#[derive(Debug)]
pub(crate) struct HostPorts {
    permits: Arc<Semaphore>,
    /// Locked during each exclusive use, against the other nodes of the machine.
    lock_path: PathBuf,
    /// How many actions have started without a permit, and how many of those have ended.
    unpermitted_starts: AtomicU64,
    unpermitted_ends: AtomicU64,
}

/// One action's use of the host's ports, until this is dropped.
#[derive(Debug)]
pub(crate) struct PortGrant {
    ports: Arc<HostPorts>,
    port_use: PortUse,
    permit: Option<(Option<File>, OwnedSemaphorePermit)>,
    unpermitted_ends_before: u64,
}

impl HostPorts {
    pub(crate) fn new(lock_path: PathBuf) -> Arc<Self> {
        let permits = Arc::new(Semaphore::new(PERMITS as usize));
        Arc::new(Self {
            permits,
            lock_path,
            unpermitted_starts: 0.into(),
            unpermitted_ends: 0.into(),
        })
    }

    /// Waits until the action may start. Actions are served in order.
    pub(crate) async fn take(self: &Arc<Self>, port_use: PortUse, is_test: bool) -> PortGrant {
        let count = if port_use == PortUse::Exclusive { PERMITS } else { 1 };
        let patience = if is_test { Duration::MAX } else { MAX_WAIT };
        let acquiring = async {
            let permit = Arc::clone(&self.permits).acquire_many_owned(count).await.ok()?;
            let lock = if port_use == PortUse::Exclusive { self.lock().await } else { None };
            Some((lock, permit))
        };
        let permit = timeout(patience, acquiring).await.ok().flatten();
        self.unpermitted_starts.fetch_add(permit.is_none().into(), Ordering::SeqCst);
        let unpermitted_ends_before = self.unpermitted_ends.load(Ordering::SeqCst);
        PortGrant { ports: Arc::clone(self), port_use, permit, unpermitted_ends_before }
    }

    /// `None` on a system without that file.
    async fn lock(&self) -> Option<File> {
        let file = File::open(&self.lock_path).ok()?;
        while matches!(file.try_lock(), Err(TryLockError::WouldBlock)) {
            sleep(LOCK_INTERVAL).await;
        }
        Some(file)
    }
}

impl PortGrant {
    /// Whether the action has asked for ports of its own, and may have had a neighbour.
    pub(crate) fn was_disturbed(&self) -> bool {
        self.port_use == PortUse::Exclusive
            && self.ports.unpermitted_starts.load(Ordering::SeqCst) > self.unpermitted_ends_before
    }
}

impl Drop for PortGrant {
    fn drop(&mut self) {
        self.ports.unpermitted_ends.fetch_add(self.permit.is_none().into(), Ordering::SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use super::{PortUse::*, *};

    #[tokio::test(start_paused = true)]
    async fn two_nodes_of_one_machine_take_turns() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let [first, second] = [(); 2].map(|()| HostPorts::new(file.path().into()));
        let running = first.take(Exclusive, true).await;
        assert!(timeout(2 * MAX_WAIT, second.take(Exclusive, true)).await.is_err());
        drop(running);
        assert!(!second.take(Exclusive, true).await.was_disturbed());
    }

    #[tokio::test(start_paused = true)]
    async fn a_test_that_asks_for_its_own_ports_runs_beside_no_other() {
        let ports = HostPorts::new(PathBuf::new());
        for (first, second) in
            [(Shared, Shared), (Shared, Exclusive), (Exclusive, Shared), (Exclusive, Exclusive)]
        {
            let running = ports.take(first, true).await;
            let starts = timeout(100 * MAX_WAIT, ports.take(second, true)).await.is_ok();
            assert_eq!(starts, (first, second) == (Shared, Shared), "{first:?} {second:?}");
            assert!(!running.was_disturbed());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn another_action_stops_waiting_and_disturbs_all_that_it_overlaps() {
        let ports = HostPorts::new(PathBuf::new());
        let earlier = ports.take(Exclusive, true).await;
        let impatient = ports.take(Exclusive, false).await;
        assert!(earlier.was_disturbed() && impatient.was_disturbed());
        drop(earlier);
        let later = ports.take(Exclusive, true).await;
        drop(impatient);
        assert!(later.was_disturbed());
        drop(later);
        assert!(!ports.take(Exclusive, true).await.was_disturbed());
    }
}
