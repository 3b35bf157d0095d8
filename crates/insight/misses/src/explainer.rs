//! Works out the misses of builds for pages, in the background, so that a page decides how long it waits.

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

use crate::analysis::{self, MAX_COMPARED, SETTLED_AFTER, run_count, stored_and_new};
use crate::misses::Misses;
use crate::request::hash;
use crate::{Result, Sources};

const CONCURRENT_ANALYSES: usize = 2;
/// The most analyses that wait for their turn. Further pages go without.
const MAX_QUEUED: usize = 16;
/// The most answers that are kept, and the most rows in all but the latest.
const MAX_KEPT: usize = 64;
const MAX_KEPT_ROWS: usize = 30_000;
/// An answer for a running build is reused for this multiple of the time that it took.
const REUSE_FACTOR: u32 = 10;

/// Answers why actions ran. Clones share their answers.
#[derive(Clone)]
pub struct Explainer {
    sources: Sources,
    /// The most recently used first.
    kept: Arc<Mutex<VecDeque<Entry>>>,
    queue: mpsc::Sender<Job>,
}

/// A build, and the build that it is compared with, if any.
#[derive(Clone)]
struct Question {
    build: Build,
    against: Option<Build>,
}

struct Job {
    question: Question,
    /// Dropped without an answer after a fault.
    answer: watch::Sender<Option<Answer>>,
}

#[derive(Clone)]
struct Answer {
    misses: Arc<Misses>,
    reusable_until: Instant,
}

#[derive(Clone)]
struct Entry {
    key: u64,
    version: u64,
    answer: watch::Receiver<Option<Answer>>,
}

impl Explainer {
    /// Starts the background task. It reads nothing before the first question.
    pub fn start(sources: Sources, tasks: &TaskGroup) -> Self {
        let (queue, mut jobs) = mpsc::channel::<Job>(MAX_QUEUED);
        let explainer = Self { sources: sources.clone(), kept: Arc::default(), queue };
        let stop = tasks.stop();
        tasks.spawn("miss analysis", async move {
            let jobs = stream::poll_fn(|context| jobs.poll_recv(context));
            let all = jobs.for_each_concurrent(CONCURRENT_ANALYSES, |job| job.run(&sources));
            stop.until_requested(all).await;
        });
        explainer
    }

    /// Why the actions of a build ran. `None` if the build is not known, a source is unavailable, or the answer takes
    /// longer than `patience`; it is then ready for a later call.
    pub async fn of_build(&self, id: &str, patience: Duration) -> Option<Arc<Misses>> {
        let ask =
            async { self.ask(Question { build: self.build(id).await?, against: None }).await };
        timeout(patience, ask).await.ok()?
    }

    /// How the actions that ran in the build `after` differ from their counterparts in `before`.
    /// `None` as for [`Explainer::of_build`].
    pub async fn between(
        &self,
        before: &str,
        after: &str,
        patience: Duration,
    ) -> Option<Arc<Misses>> {
        let ask = async {
            let (build, against) = (self.build(after).await?, self.build(before).await?);
            self.ask(Question { build, against: Some(against) }).await
        };
        timeout(patience, ask).await.ok()?
    }

    pub(crate) fn sources(&self) -> &Sources {
        &self.sources
    }

    async fn build(&self, id: &str) -> Option<Build> {
        self.sources.index.build(id).await.ok()?
    }

    async fn ask(&self, question: Question) -> Option<Arc<Misses>> {
        if run_count(&question.build) == 0 {
            return Some(Arc::default());
        }
        let version = question.version(self.sources.index.status().days_to_load);
        let mut entry = self.entry(&question, version)?;
        // An outdated analysis that still runs is awaited, so that a build has only one at a time.
        let answer = entry.answer.wait_for(Option::is_some).await.ok()?.clone()?;
        if entry.version == version || question.is_running() {
            return Some(answer.misses);
        }
        let mut entry = self.entry(&question, version)?;
        let answer = entry.answer.wait_for(Option::is_some).await.ok()?.clone()?;
        Some(answer.misses)
    }

    /// The kept or running analysis, or else a new one. `None` if too many wait.
    fn entry(&self, question: &Question, version: u64) -> Option<Entry> {
        let key = question.key();
        let mut kept = lock(&self.kept);
        let old = kept.iter().position(|entry| entry.key == key).and_then(|at| kept.remove(at));
        let is_usable = |entry: &Entry| match &*entry.answer.borrow() {
            None => entry.answer.has_changed().is_ok(),
            Some(_) if entry.version == version => true,
            Some(answer) => question.is_running() && Instant::now() < answer.reusable_until,
        };
        let entry = old.filter(is_usable).or_else(|| {
            let (sender, answer) = watch::channel(None);
            self.queue.try_send(Job { question: question.clone(), answer: sender }).ok()?;
            Some(Entry { key, version, answer })
        })?;
        let mut rows = 0;
        kept.retain(|entry| {
            rows += entry.answer.borrow().as_ref().map_or(0, |answer| answer.misses.rows().len());
            rows <= MAX_KEPT_ROWS
        });
        kept.push_front(entry.clone());
        kept.truncate(MAX_KEPT);
        Some(entry)
    }
}

impl Question {
    fn key(&self) -> u64 {
        hash((&self.build.row.invocation, self.against.as_ref().map(|it| &it.row.invocation)))
    }

    /// Changes when the answer may: with the builds' rows, and once the rows of other builds have surely arrived.
    fn version(&self, days_to_load: usize) -> u64 {
        let state = |build: &Build| {
            let age = Duration::from_micros(Timestamp::now().micros_since(build.row.ts));
            (build.totals, build.row.ts, build.synthesised, age > 2 * SETTLED_AFTER)
        };
        hash((state(&self.build), self.against.as_ref().map(state), days_to_load))
    }

    fn is_running(&self) -> bool {
        self.build.row.status == BuildStatus::Running
    }

    async fn answer(&self, sources: &Sources) -> Result<Misses> {
        let rows = match &self.against {
            Some(against) => analysis::between(sources, against, &self.build).await?,
            None => {
                let (stored, new) = stored_and_new(sources, &self.build).await?;
                stored.into_iter().chain(new).collect()
            }
        };
        let is_partial = run_count(&self.build) > MAX_COMPARED as u64;
        let misses = bbb_row_archive::blocking(move || {
            Ok::<_, bbb_row_index::Error>(Misses::new(rows, is_partial))
        });
        Ok(misses.await?)
    }
}

impl Job {
    async fn run(self, sources: &Sources) {
        let started = Instant::now();
        match self.question.answer(sources).await {
            Ok(misses) => {
                let reusable_until = Instant::now() + started.elapsed() * REUSE_FACTOR;
                self.answer.send_replace(Some(Answer { misses: Arc::new(misses), reusable_until }));
            }
            Err(error) => {
                let build = &self.question.build.row.invocation;
                tracing::debug!(
                    build,
                    error = with_causes(&error),
                    "Failed to explain a build's misses"
                );
            }
        }
    }
}
