//! A work queue that runs blocking jobs in batches on a few threads, for small writes (`writers`),
//! the files of write-back (`queue`) and SIMD hashing (`hashing`).
//!
//! Waking a thread costs about as much as writing a small file. A thread therefore keeps running
//! while jobs are queued, and another starts only when a whole batch is waiting.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex},
    thread,
};

use bbb_sync::lock;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The most jobs that wait. This bounds the jobs of cancelled callers while the threads are stuck.
const MAX_WAITING: usize = 256;

/// The cost of a full batch. A job's cost is its share of that.
pub(super) const BATCH_COST: usize = 1024;

/// The queue and its threads.
pub(super) struct Batcher<J> {
    queue: Arc<Mutex<Queue<J>>>,
    permits: Arc<Semaphore>,
    max_threads: usize,
    work: fn(&mut JobReceiver<J>),
}

struct Queue<J> {
    waiting: VecDeque<QueuedJob<J>>,
    /// The total cost of the jobs in `waiting`.
    cost: usize,
    threads: usize,
}

struct QueuedJob<J> {
    job: J,
    cost: usize,
    _permit: OwnedSemaphorePermit,
}

/// One thread's access to the queue.
pub(super) struct JobReceiver<J> {
    queue: Arc<Mutex<Queue<J>>>,
    has_exited: bool,
}

impl<J: Send + 'static> Batcher<J> {
    /// `work` takes jobs and runs them. It is called again while any are waiting.
    pub(super) fn new(work: fn(&mut JobReceiver<J>)) -> Self {
        Self {
            queue: Arc::new(Mutex::new(Queue { waiting: VecDeque::new(), cost: 0, threads: 0 })),
            permits: Arc::new(Semaphore::new(MAX_WAITING)),
            max_threads: thread::available_parallelism().map_or(4, usize::from),
            work,
        }
    }

    /// Queues a job. It is dropped without running if the runtime shuts down or `work` panics.
    pub(super) async fn submit(&self, job: J, cost: usize) {
        let Ok(permit) = Arc::clone(&self.permits).acquire_owned().await else { return };
        let mut queue = lock(&self.queue);
        queue.waiting.push_back(QueuedJob { job, cost, _permit: permit });
        queue.cost += cost;
        if queue.threads > 0 && (queue.cost < BATCH_COST || queue.threads >= self.max_threads) {
            return;
        }
        queue.threads += 1;
        drop(queue);
        let mut jobs = JobReceiver { queue: Arc::clone(&self.queue), has_exited: false };
        let work = self.work;
        // Each job has its own reply, so nobody waits for the thread.
        drop(bbb_sync::spawn_blocking(move || {
            while !jobs.exit_if_empty() {
                work(&mut jobs);
            }
        }));
    }
}

impl<J> JobReceiver<J> {
    /// Takes the oldest jobs, until they cost at least `cost` or none is left.
    pub(super) fn take(&mut self, cost: usize) -> Vec<J> {
        let mut queue = lock(&self.queue);
        let target = queue.cost.saturating_sub(cost);
        let mut jobs = Vec::new();
        while queue.cost > target
            && let Some(waiting) = queue.waiting.pop_front()
        {
            queue.cost -= waiting.cost;
            jobs.push(waiting.job);
        }
        jobs
    }

    /// Checks for jobs and deregisters the thread under one lock, so that no job is left without a
    /// thread.
    fn exit_if_empty(&mut self) -> bool {
        let mut queue = lock(&self.queue);
        self.has_exited = queue.waiting.is_empty();
        queue.threads -= usize::from(self.has_exited);
        self.has_exited
    }
}

impl<J> Drop for JobReceiver<J> {
    /// If the last thread panicked or never started, drops the waiting jobs so that their callers
    /// fail.
    fn drop(&mut self) {
        if self.has_exited {
            return;
        }
        let mut queue = lock(&self.queue);
        queue.threads -= 1;
        if queue.threads == 0 {
            queue.cost = 0;
            let abandoned = std::mem::take(&mut queue.waiting);
            drop(queue);
            drop(abandoned);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use tokio::sync::oneshot;

    use super::*;

    /// A job, which is called with the size of its batch.
    type Job = Box<dyn FnOnce(usize) + Send>;

    fn batcher() -> Batcher<Job> {
        Batcher::new(|jobs| {
            let batch = jobs.take(BATCH_COST);
            let len = batch.len();
            batch.into_iter().for_each(|job| job(len));
        })
    }

    async fn submit(batcher: &Batcher<Job>, cost: usize) -> oneshot::Receiver<usize> {
        let (reply, replied) = oneshot::channel();
        batcher.submit(Box::new(move |len| reply.send(len).unwrap()), cost).await;
        replied
    }

    /// Occupies a thread, which panics if the returned sender is dropped.
    async fn occupy(batcher: &Batcher<Job>) -> mpsc::Sender<()> {
        let (release, released) = mpsc::channel();
        let (start, started) = oneshot::channel();
        let job = move |_| {
            start.send(()).unwrap();
            released.recv().unwrap();
        };
        batcher.submit(Box::new(job), 1).await;
        started.await.unwrap();
        release
    }

    #[tokio::test]
    async fn jobs_that_arrive_while_a_thread_works_form_one_batch() {
        let batcher = batcher();
        let release = occupy(&batcher).await;
        let replies = [submit(&batcher, 1).await, submit(&batcher, 1).await];
        release.send(()).unwrap();
        for reply in replies {
            assert_eq!(reply.await, Ok(2));
        }
    }

    #[tokio::test]
    async fn a_full_batch_gets_another_thread() {
        let batcher = Batcher { max_threads: 2, ..batcher() };
        let release = occupy(&batcher).await;
        assert_eq!(submit(&batcher, BATCH_COST).await.await, Ok(1));
        release.send(()).unwrap();
    }

    #[tokio::test]
    async fn a_panic_fails_the_waiting_jobs_and_later_ones_run() {
        let batcher = batcher();
        let release = occupy(&batcher).await;
        let waiting = submit(&batcher, 1).await;
        drop(release);
        assert!(waiting.await.is_err());
        assert_eq!(submit(&batcher, 1).await.await, Ok(1));
    }
}
