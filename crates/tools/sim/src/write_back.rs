//! Checks the promises of write-back while entries stay pending for long. Machines are lost, crash
//! together, drain, join, freeze and are cut off. Some results replace earlier ones, as the
//! tombstone of a removal does.
//!
//! - Every node serves every acknowledged blob, and the latest result: at once, unless it was cut
//!   off or has no write-back, and then soon after it has met the others.
//! - Nothing is lost with one machine and its disk, even after a drain, or in a crash of all.
//! - A lookup makes no more calls in a large cluster than in a small one, and does not wait for a
//!   frozen member if its node has received the entry's announcements.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use bbb_store::{CasExt as _, Error, Stores, write_time};
use futures::future::join_all;
use tokio::{
    sync::oneshot,
    time::{Instant, sleep},
};

use crate::{job::Job, mode::Mode, net::Host, node::Cluster, world::note};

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

const FAULT_KINDS: usize = 5;

struct Trial<'a> {
    cluster: &'a Arc<Cluster>,
    hosts: Vec<Host>,
    last_job: u64,
    /// The last job before all nodes met again. Every node has the announcements of later ones.
    last_job_before_meeting: u64,
    acknowledged: Vec<Job>,
    /// The version of each job's latest acknowledged result. It is the result's exit code.
    versions: BTreeMap<u64, i32>,
    last_version: i32,
}

pub(crate) async fn run(cluster: &Arc<Cluster>) {
    let hosts = (0..cluster.machines.len()).collect();
    let mut trial = Trial {
        cluster,
        hosts,
        last_job: 0,
        last_job_before_meeting: 0,
        acknowledged: Vec::new(),
        versions: BTreeMap::new(),
        last_version: 0,
    };
    let jobs = trial.write(&trial.hosts.clone()).await;
    trial.check_after_meeting(&jobs).await;
    // Each round takes a minute, and all nodes call each other every few seconds.
    let rounds = if cluster.machines.len() > 12 { 1 } else { FAULT_KINDS };
    for kind in (cluster.world.below(FAULT_KINDS)..).take(rounds) {
        let host = cluster.world.below(cluster.machines.len());
        match kind % FAULT_KINDS {
            0 => trial.replace_machine(host).await,
            1 => trial.freeze(host).await,
            2 => trial.crash_all(host).await,
            3 => trial.drain(host).await,
            _ => trial.split().await,
        }
    }
    trial.until_uploaded().await;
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
        self.check_at_once(host, &jobs).await;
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
        // Only an announcement names a result's other holder, so that one may be skipped.
        let announced = jobs.iter().filter(|job| job.number > self.last_job_before_meeting);
        let lookups = announced.chain([&asked]).map(|job| self.look_up(others[0], job));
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
        self.check_at_once(host, &jobs).await;
        self.check_after_meeting(&jobs).await;
    }

    /// The node `first` uploads its queue before the others start.
    async fn crash_all(&mut self, first: Host) {
        let (cluster, all) = (self.cluster, self.hosts.clone());
        let mut jobs = self.write(&all).await;
        jobs.extend(self.write_through(&all, &[first]).await);
        all.iter().for_each(|host| cluster.kill(*host));
        cluster.start(first);
        sleep(FLUSH_EVERY * 2).await;
        for host in self.all_but(first) {
            cluster.start(host);
            sleep(cluster.world.millis(0, 3000)).await;
        }
        self.check_after_meeting(&jobs).await;
    }

    /// A node that cannot upload drains and is removed. Then a machine with its entries is lost.
    async fn drain(&mut self, host: Host) {
        let (cluster, others) = (self.cluster, self.all_but(host));
        self.until_uploaded().await;
        let jobs = self.write(&[host]).await;
        let is_holder = |other: &&Host| cluster.machines[**other].disk.pending_write_backs() > 0;
        let Some(&holder) = others.iter().find(is_holder) else { return };
        let pending = cluster.machines[host].node().and_then(|node| node.storage.pending.clone());
        let writers = cluster.machines.iter().filter(|machine| machine.has_write_back).count();
        let Some(pending) = pending.filter(|_| writers > 2) else { return };
        note!(cluster.world, "node {host} drains");
        cluster.object_server.set_mode(host, Some(Mode::Fails));
        self.on(host, |_| async move { pending.hand_over().await }).await;
        for lost in [host, holder] {
            cluster.kill(lost);
            cluster.machines[lost].disk.wipe();
        }
        cluster.object_server.heal();
        cluster.start(host);
        cluster.start(holder);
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

    /// Stores the results of new jobs through some of `hosts`, and replaces an earlier one. Returns
    /// the jobs whose results were acknowledged.
    async fn write(&mut self, hosts: &[Host]) -> Vec<Job> {
        self.write_through(hosts, hosts).await
    }

    async fn write_through(&mut self, for_outputs: &[Host], for_results: &[Host]) -> Vec<Job> {
        let world = &self.cluster.world;
        let mut jobs: Vec<Job> = (0..JOBS_AT_ONCE).map(|_| self.next_job()).collect();
        jobs.extend(self.acknowledged.get(world.below(self.acknowledged.len().max(1))).cloned());
        self.last_version += 1;
        let version = self.last_version;
        let write = async |job: Job| {
            let [one, host] = [for_outputs, for_results].map(|it| it[world.below(it.len())]);
            let (stored, action) = (job.clone(), job.digest());
            let outputs = self.on(one, |stores| async move { stored.store_outputs(&stores).await });
            let mut result = outputs.await?.ok()?;
            result.exit_code = version;
            write_time::set(&mut result, world.wall());
            let put = |stores: Stores| async move { stores.action_cache.put(action, result).await };
            self.on(host, put).await?.ok()?;
            note!(world, "node {host} acknowledges version {version} of job {}", job.number);
            Some(job)
        };
        let jobs: Vec<Job> =
            join_all(jobs.into_iter().map(write)).await.into_iter().flatten().collect();
        self.cluster.judge.count(|tally| tally.decided += jobs.len() as u64);
        for job in &jobs {
            if self.versions.insert(job.number, version).is_none() {
                self.acknowledged.push(job.clone());
            }
        }
        jobs
    }

    /// For a node that has just started or resumed.
    async fn check_at_once(&self, host: Host, jobs: &[Job]) {
        if self.cluster.machines[host].has_write_back {
            self.check(&[host], jobs).await;
        }
    }

    async fn check_after_meeting(&mut self, jobs: &[Job]) {
        loop {
            self.until(|host| self.has_met_all(host)).await;
            sleep(CATCHES_UP_WITHIN).await;
            if self.hosts.iter().all(|host| self.has_met_all(*host)) {
                break;
            }
        }
        self.last_job_before_meeting = self.last_job;
        self.check(&self.hosts, jobs).await;
        let fresh = self.write(&self.hosts.clone()).await;
        self.check(&self.hosts, &fresh).await;
    }

    async fn check(&self, hosts: &[Host], jobs: &[Job]) {
        let world = &self.cluster.world;
        let check = async |host: Host, job: &Job| {
            if self.look_up(host, job).await != Some(true) {
                world.report_violation(format!(
                    "node {host} misses the latest result of job {}",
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

    /// Whether the node has a job's latest result. That includes looking up its outputs.
    async fn look_up(&self, host: Host, job: &Job) -> Option<bool> {
        let (action, output) = (job.digest(), job.output_blobs()[0].0);
        let version = self.versions.get(&job.number).copied().unwrap_or_default();
        let look_up = |stores: Stores| async move {
            let has_output = stores.cas.find_missing(&[output]).await.ok()?.is_empty();
            let result = stores.action_cache.get(action).await.ok()?;
            // A later write may have been stored without an acknowledgement.
            Some(result.is_some_and(|result| result.exit_code >= version) && has_output)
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
