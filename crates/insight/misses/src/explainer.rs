//! [`Explainer`] analyses the cache misses of builds for the web UI. It works in the background and
//! caches the results, so that each page decides how long it waits.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bbb_lifecycle::TaskGroup;
use bbb_row_index::Build;
use bbb_rows::{BuildStatus, Timestamp};
use bbb_sync::{lock, with_causes};
use futures::{StreamExt as _, stream};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, timeout};

use crate::analysis::{self, MAX_COMPARED, ROWS_ARRIVE_WITHIN, stored_and_new};
use crate::misses::Misses;
use crate::request::hash;
use crate::{Result, Sources, blocking};

const CONCURRENT_ANALYSES: usize = 2;
/// The most analyses that wait in the queue. Further pages show none.
const MAX_QUEUED: usize = 16;
/// The most analyses that are cached, and the most rows in all but the latest.
const MAX_CACHED: usize = 64;
const MAX_CACHED_ROWS: usize = 30_000;
/// An analysis of a running build is served for this multiple of the time that it took, which
/// bounds the load from a page that keeps refreshing.
const CACHE_TIME_FACTOR: u32 = 10;

/// Answers why actions ran. Clones share one cache.
#[derive(Clone)]
pub struct Explainer {
    sources: Sources,
    /// The most recently used first.
    cache: Arc<Mutex<VecDeque<CachedAnalysis>>>,
    queue: mpsc::Sender<QueuedAnalysis>,
}

/// A build, and the build that it is compared with, if any.
#[derive(Clone)]
struct AnalysisRequest {
    build: Build,
    against: Option<Build>,
}

struct QueuedAnalysis {
    request: AnalysisRequest,
    /// Dropped without a value after a fault.
    analysis: watch::Sender<Option<Analysis>>,
}

#[derive(Clone)]
struct Analysis {
    misses: Arc<Misses>,
    fresh_until: Instant,
}

#[derive(Clone)]
struct CachedAnalysis {
    /// Identifies the build and the one that it is compared with.
    key: u64,
    /// `AnalysisRequest::version` when the analysis was queued.
    version: u64,
    analysis: watch::Receiver<Option<Analysis>>,
}

impl Explainer {
    /// Starts the background task. It reads nothing before the first request.
    pub fn start(sources: Sources, tasks: &TaskGroup) -> Self {
        let (queue, mut jobs) = mpsc::channel::<QueuedAnalysis>(MAX_QUEUED);
        let explainer = Self { sources: sources.clone(), cache: Arc::default(), queue };
        let stop = tasks.stop();
        tasks.spawn("miss analysis", async move {
            let jobs = stream::poll_fn(|context| jobs.poll_recv(context));
            let all = jobs.for_each_concurrent(CONCURRENT_ANALYSES, |job| job.run(&sources));
            stop.until_requested(all).await;
        });
        explainer
    }

    /// Why the actions of a build ran. `None` if the build is not known, a source is unavailable,
    /// or the analysis takes longer than `max_wait`; it is then ready for a later call.
    pub async fn of_build(&self, id: &str, max_wait: Duration) -> Option<Arc<Misses>> {
        let misses = async {
            self.analyze(AnalysisRequest { build: self.build(id).await?, against: None }).await
        };
        timeout(max_wait, misses).await.ok()?
    }

    /// How the actions that ran in the build `after` differ from their counterparts in `before`.
    /// `None` as for [`Explainer::of_build`].
    pub async fn between(
        &self,
        before: &str,
        after: &str,
        max_wait: Duration,
    ) -> Option<Arc<Misses>> {
        let misses = async {
            let (build, against) = (self.build(after).await?, self.build(before).await?);
            self.analyze(AnalysisRequest { build, against: Some(against) }).await
        };
        timeout(max_wait, misses).await.ok()?
    }

    pub(crate) fn sources(&self) -> &Sources {
        &self.sources
    }

    async fn build(&self, id: &str) -> Option<Build> {
        self.sources.index.build(id).await.ok()?
    }

    async fn analyze(&self, request: AnalysisRequest) -> Option<Arc<Misses>> {
        if request.build.totals.runs() == 0 {
            return Some(Arc::default());
        }
        let version = request.version(self.sources.index.status().days_to_load);
        let mut entry = self.entry(&request, version)?;
        // An outdated analysis that still runs is awaited, so that a build has only one at a time.
        let analysis = entry.analysis.wait_for(Option::is_some).await.ok()?.clone()?;
        if entry.version == version || request.is_running() {
            return Some(analysis.misses);
        }
        let mut entry = self.entry(&request, version)?;
        let analysis = entry.analysis.wait_for(Option::is_some).await.ok()?.clone()?;
        Some(analysis.misses)
    }

    /// The cached or running analysis, or else a new one. `None` if too many wait.
    fn entry(&self, request: &AnalysisRequest, version: u64) -> Option<CachedAnalysis> {
        let key = request.key();
        let mut cache = lock(&self.cache);
        let old = cache.iter().position(|entry| entry.key == key).and_then(|at| cache.remove(at));
        let is_usable = |entry: &CachedAnalysis| match &*entry.analysis.borrow() {
            // Queued or running, unless its sender was dropped after a fault.
            None => entry.analysis.has_changed().is_ok(),
            Some(_) if entry.version == version => true,
            Some(analysis) => request.is_running() && Instant::now() < analysis.fresh_until,
        };
        let entry = old.filter(is_usable).or_else(|| {
            let (sender, analysis) = watch::channel(None);
            self.queue
                .try_send(QueuedAnalysis { request: request.clone(), analysis: sender })
                .ok()?;
            Some(CachedAnalysis { key, version, analysis })
        })?;
        let mut rows = 0;
        cache.retain(|entry| {
            rows +=
                entry.analysis.borrow().as_ref().map_or(0, |analysis| analysis.misses.rows().len());
            rows <= MAX_CACHED_ROWS
        });
        cache.push_front(entry.clone());
        cache.truncate(MAX_CACHED);
        Some(entry)
    }
}

impl AnalysisRequest {
    fn key(&self) -> u64 {
        hash((&self.build.row.invocation, self.against.as_ref().map(|it| &it.row.invocation)))
    }

    /// A hash that changes whenever the analysis may be outdated: with the builds' rows, and once
    /// the rows of other builds have surely arrived.
    fn version(&self, days_to_load: usize) -> u64 {
        let state = |build: &Build| {
            let age = Duration::from_micros(Timestamp::now().micros_since(build.row.ts));
            (build.totals, build.row.ts, build.synthesised, age > 2 * ROWS_ARRIVE_WITHIN)
        };
        hash((state(&self.build), self.against.as_ref().map(state), days_to_load))
    }

    fn is_running(&self) -> bool {
        self.build.row.status == BuildStatus::Running
    }

    async fn run(&self, sources: &Sources) -> Result<Misses> {
        let rows = match &self.against {
            Some(against) => analysis::between(sources, against, &self.build).await?,
            None => {
                let (stored, new) = stored_and_new(sources, &self.build).await?;
                stored.into_iter().chain(new).collect()
            }
        };
        let is_partial = self.build.totals.runs() > MAX_COMPARED as u64;
        blocking(move || Misses::new(rows, is_partial)).await
    }
}

impl QueuedAnalysis {
    async fn run(self, sources: &Sources) {
        let started = Instant::now();
        match self.request.run(sources).await {
            Ok(misses) => {
                let fresh_until = Instant::now() + started.elapsed() * CACHE_TIME_FACTOR;
                self.analysis
                    .send_replace(Some(Analysis { misses: Arc::new(misses), fresh_until }));
            }
            Err(error) => {
                let build = &self.request.build.row.invocation;
                tracing::debug!(
                    build,
                    error = with_causes(&error),
                    "Failed to explain a build's misses"
                );
            }
        }
    }
}
