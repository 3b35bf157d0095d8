//! Checks the promises of write-back while entries stay pending for long. Machines are lost, join,
//! freeze and are cut off.
//!
//! - Every node serves every acknowledged blob and result: at once if it has not been away, and
//!   otherwise soon after it has met the others.
//! - The loss of one machine with its disk loses nothing.
//! - A lookup makes no more calls in a large cluster than in a small one, and does not wait
//!   for a frozen member.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use bbb_store::{CasExt as _, Error, Stores};
use futures::future::join_all;
use tokio::{
    sync::oneshot,
    time::{Instant, sleep},
};

use crate::{job::Job, net::Host, node::Cluster, world::note};

/// A seed with this bit runs these checks instead of builds.
pub const WRITE_BACK: u64 = 1 << 60;

/// Longer than it takes to notice a fault, so that entries are still pending then.
pub(crate) const FLUSH_EVERY: Duration = Duration::from_secs(30);

/// The time until the next introduction and its repetition, in which a node learns what it missed.
const CATCHES_UP_WITHIN: Duration = Duration::from_secs(6);

const MAX_LOOKUP_BESIDE_FROZEN: Duration = Duration::from_millis(400);

/// A question to each of the two holders of a result, and a read from each.
const MAX_CALLS_FOR_A_HIT: u64 = 4;

const JOBS_AT_ONCE: u64 = 4;

struct Trial<'a> {
    cluster: &'a Arc<Cluster>,
    hosts: Vec<Host>,
    last_job: u64,
    acknowledged: Vec<Job>,
}

pub(crate) async fn run(cluster: &Arc<Cluster>) {
    let hosts = (0..cluster.machines.len()).collect();
    let mut trial = Trial { cluster, hosts, last_job: 0, acknowledged: Vec::new() };
    let jobs = trial.write(&trial.hosts.clone()).await;
    trial.check_after_meeting(&jobs).await;
    // Each round takes a minute, and all nodes call each other every few seconds.
    for _ in 0..20 / cluster.machines.len() {
        let host = cluster.world.below(cluster.machines.len());
        match cluster.world.below(3) {
            0 => trial.replace_machine(host).await,
            1 => trial.freeze(host).await,
            _ => trial.split().await,
        }
    }
    trial.check(&trial.hosts, &trial.acknowledged).await;
    trial.count_calls().await;
}

impl Trial<'_> {
    async fn replace_machine(&mut self, host: Host) {
        let (cluster, all, others) = (self.cluster, self.hosts.clone(), self.all_but(host));
        // After an earlier fault, an entry may be on one machine only.
        self.until_uploaded().await;
        let loss = async {
            sleep(cluster.world.millis(0, 400)).await;
            cluster.kill(host);
            cluster.machines[host].disk.wipe();
        };
        let (mut jobs, ()) = tokio::join!(self.write(&all), loss);
        self.check(&others, &jobs).await;
        sleep(cluster.world.millis(0, 8000)).await;
        self.check(&others, &jobs).await;
        cluster.start(host);
        for _ in 0..4 {
            jobs.extend(self.write(&all).await);
            sleep(cluster.world.millis(0, 500)).await;
        }
        self.check_after_meeting(&jobs).await;
    }

    async fn freeze(&mut self, host: Host) {
        let (cluster, others) = (self.cluster, self.all_but(host));
        let mut jobs = self.write(&self.hosts.clone()).await;
        let Some(node) = cluster.machines[host].node() else { return };
        note!(cluster.world, "node {host} freezes");
        node.process.stop();
        let (began, asked) = (Instant::now(), self.next_job());
        let lookups = jobs.iter().chain([&asked]).map(|job| self.look_up(others[0], job));
        join_all(lookups).await;
        if began.elapsed() > MAX_LOOKUP_BESIDE_FROZEN {
            let waited = began.elapsed();
            cluster
                .world
                .report_violation(format!("a lookup has waited {waited:?} for node {host}"));
        }
        jobs.extend(self.write(&others).await);
        self.check(&others, &jobs).await;
        node.process.resume();
        self.check_after_meeting(&jobs).await;
    }

    async fn split(&mut self) {
        let (cluster, all) = (self.cluster, self.hosts.clone());
        let some: Vec<Host> = all.iter().copied().filter(|_| cluster.world.one_in(2)).collect();
        note!(cluster.world, "nodes {some:?} are cut off");
        let links = cluster.links_around(&some, true, cluster.world.one_in(2));
        let partition = cluster.partition(links, cluster.world.millis(500, 12_000));
        let writes = async {
            sleep(cluster.world.millis(0, 6000)).await;
            self.write(&all).await
        };
        let ((), jobs) = tokio::join!(partition, writes);
        self.check_after_meeting(&jobs).await;
    }

    async fn count_calls(&mut self) {
        // A node with a replica asks its origin on a timer.
        self.until_uploaded().await;
        let (absent, jobs) = (self.next_job(), self.write(&[0]).await);
        for (job, max_calls) in [(&absent, 0), (&jobs[0], MAX_CALLS_FOR_A_HIT)] {
            let before = self.cluster.calls_about_pending.load(Relaxed);
            self.look_up(self.hosts.len() - 1, job).await;
            let calls = self.cluster.calls_about_pending.load(Relaxed) - before;
            if calls > max_calls {
                self.cluster.world.report_violation(format!("a lookup has made {calls} calls"));
            }
        }
    }

    /// Stores the results of new jobs through some of `hosts`, and returns those that were
    /// acknowledged.
    async fn write(&mut self, hosts: &[Host]) -> Vec<Job> {
        let jobs: Vec<Job> = (0..JOBS_AT_ONCE).map(|_| self.next_job()).collect();
        let write = async |job: Job| {
            let (host, stored) = (hosts[self.cluster.world.below(hosts.len())], job.clone());
            self.on(host, |stores| async move { stored.store_result(&stores).await })
                .await?
                .ok()?;
            note!(self.cluster.world, "node {host} acknowledges job {}", job.number);
            Some(job)
        };
        let jobs: Vec<Job> =
            join_all(jobs.into_iter().map(write)).await.into_iter().flatten().collect();
        self.cluster.judge.count(|tally| tally.decided += jobs.len() as u64);
        self.acknowledged.extend_from_slice(&jobs);
        jobs
    }

    async fn check_after_meeting(&mut self, jobs: &[Job]) {
        loop {
            self.until(|host| self.has_met_all(host)).await;
            sleep(CATCHES_UP_WITHIN).await;
            if self.hosts.iter().all(|host| self.has_met_all(*host)) {
                break;
            }
        }
        self.check(&self.hosts, jobs).await;
        let fresh = self.write(&self.hosts.clone()).await;
        self.check(&self.hosts, &fresh).await;
    }

    async fn check(&self, hosts: &[Host], jobs: &[Job]) {
        let world = &self.cluster.world;
        let check = async |host: Host, job: &Job| {
            if self.look_up(host, job).await != Some(true) {
                world.report_violation(format!(
                    "node {host} misses the result of job {}",
                    job.number
                ));
            }
            for (digest, bytes) in job.output_blobs() {
                let read = |stores: Stores| async move {
                    stores.cas.get_bytes(digest, digest.size_bytes()).await
                };
                let mut outcome = self.on(host, read).await;
                // Clients retry that, and a silent member leaves the cluster within seconds.
                while matches!(outcome, Some(Err(Error::Unavailable { .. }))) {
                    sleep(Duration::from_secs(1)).await;
                    outcome = self.on(host, read).await;
                }
                if outcome.and_then(Result::ok) != Some(bytes) {
                    world.report_violation(format!(
                        "node {host} misses an output of job {}",
                        job.number
                    ));
                }
            }
        };
        join_all(hosts.iter().flat_map(|host| jobs.iter().map(|job| check(*host, job)))).await;
    }

    /// Whether the node has a job's result. That includes looking up its outputs.
    async fn look_up(&self, host: Host, job: &Job) -> Option<bool> {
        let (action, output) = (job.digest(), job.output_blobs()[0].0);
        let look_up = |stores: Stores| async move {
            let has_output = stores.cas.find_missing(&[output]).await.ok()?.is_empty();
            Some(stores.action_cache.get(action).await.ok()?.is_some() && has_output)
        };
        self.on(host, look_up).await?
    }

    /// Returns `None` if the node is gone before `work` ends.
    async fn on<F>(&self, host: Host, work: impl FnOnce(Stores) -> F) -> Option<F::Output>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        let (sender, outcome) = oneshot::channel();
        let node = self.cluster.machines[host].node()?;
        let work = work(node.storage.stores.clone());
        node.spawn("client call", async move { drop(sender.send(work.await)) });
        drop(node);
        outcome.await.ok()
    }

    fn has_met_all(&self, host: Host) -> bool {
        self.cluster.machines[host].node().is_some_and(|node| {
            node.view.borrow().members().len() == self.hosts.len() && node.storage.has_met_all()
        })
    }

    async fn until_uploaded(&self) {
        self.until(|host| self.cluster.machines[host].disk.pending_write_backs() == 0).await;
    }

    async fn until(&self, holds_for: impl Fn(Host) -> bool) {
        while !self.hosts.iter().all(|host| holds_for(*host)) {
            sleep(Duration::from_millis(100)).await;
        }
    }

    fn all_but(&self, host: Host) -> Vec<Host> {
        self.hosts.iter().copied().filter(|other| *other != host).collect()
    }

    fn next_job(&mut self) -> Job {
        self.last_job += 1;
        Job { number: self.last_job, inputs: 0, outputs: 1, runs_for: Duration::ZERO }
    }
}
