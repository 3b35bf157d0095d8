//! Answers repeated requests for an image from memory, and lets concurrent ones share one lookup.

use std::{
    fmt,
    sync::{Arc, Mutex},
    time::Duration,
};

use bbb_digest::Digest;
use bbb_sync::{SingleFlight, lock};
use quick_cache::{Weighter, unsync::Cache};
use tokio::time::Instant;

use crate::{Image, Pull, PullError};

/// The memory for answers, and about how many fit.
const CAPACITY_BYTES: u64 = 8 << 20;
const EXPECTED_ANSWERS: usize = 4096;

/// An estimate of an answer's size without its lists and login.
const ANSWER_BYTES: usize = 1 << 10;

/// An image, and how long the reference may be taken to name it.
#[derive(Clone, Debug)]
pub struct Resolved {
    /// The image.
    pub image: Arc<Image>,
    /// When to resolve the reference again. Whoever keeps a copy must not extend this.
    pub expires: Instant,
}

/// The recent answers to [`ImageSource::resolve`](crate::ImageSource::resolve), refusals included.
pub struct RecentImages {
    answers: Arc<Mutex<Cache<Pull, Answer, AnswerBytes>>>,
    lookups: SingleFlight<Pull, Result<Resolved, PullError>>,
    failure_remembered_for: Duration,
}

struct Answer {
    outcome: Result<Resolved, PullError>,
    expires: Instant,
}

impl RecentImages {
    /// Creates an empty cache that keeps a registry's refusal or outage for `failure_remembered_for`.
    pub fn new(failure_remembered_for: Duration) -> Self {
        let answers = Cache::with_weighter(EXPECTED_ANSWERS, CAPACITY_BYTES, AnswerBytes);
        let answers = Arc::new(Mutex::new(answers));
        Self { answers, lookups: SingleFlight::default(), failure_remembered_for }
    }

    /// Returns the remembered answer, or joins the lookup in flight, or runs the future that `look_up` makes.
    ///
    /// # Errors
    /// Those of the lookup.
    pub async fn get<F>(
        &self,
        pull: &Pull,
        look_up: impl FnOnce() -> F,
    ) -> Result<Resolved, PullError>
    where
        F: Future<Output = Result<Resolved, PullError>> + Send + 'static,
    {
        if let Some(outcome) = remembered(&self.answers, pull) {
            return outcome;
        }
        let answers = Arc::clone(&self.answers);
        let failure_remembered_for = self.failure_remembered_for;
        let key = pull.clone();
        let lookup = Box::pin(look_up());
        let (shared, _) = self.lookups.join_or_start(pull.clone(), async move {
            // Another lookup may have ended since the miss.
            if let Some(outcome) = remembered(&answers, &key) {
                return outcome;
            }
            let outcome = lookup.await;
            let expires = match &outcome {
                Ok(resolved) => resolved.expires,
                Err(PullError::Refused(_) | PullError::Unreachable(_)) => {
                    Instant::now() + failure_remembered_for
                }
                Err(PullError::Invalid(_) | PullError::Storage(_)) => return outcome,
            };
            lock(&answers).insert(key, Answer { outcome: outcome.clone(), expires });
            outcome
        });
        shared.await
    }
}

impl fmt::Debug for RecentImages {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RecentImages").finish_non_exhaustive()
    }
}

fn remembered(
    answers: &Mutex<Cache<Pull, Answer, AnswerBytes>>,
    pull: &Pull,
) -> Option<Result<Resolved, PullError>> {
    let answers = lock(answers);
    let answer = answers.get(pull).filter(|answer| Instant::now() < answer.expires)?;
    Some(answer.outcome.clone())
}

#[derive(Clone)]
struct AnswerBytes;

impl Weighter<Pull, Answer> for AnswerBytes {
    fn weight(&self, pull: &Pull, answer: &Answer) -> u64 {
        let login = pull.login.as_ref().map_or(0, |it| it.username.len() + it.password.len());
        let image = answer.outcome.as_ref().map_or(0, |Resolved { image, .. }| {
            let variable = |it: &(String, String)| size_of_val(it) + it.0.len() + it.1.len();
            image.layers.len() * size_of::<Digest>()
                + image.documents.iter().map(bytes::Bytes::len).sum::<usize>()
                + image.environment.iter().map(variable).sum::<usize>()
                + image
                    .entrypoint
                    .iter()
                    .flatten()
                    .map(|it| size_of_val(it) + it.len())
                    .sum::<usize>()
        });
        (ANSWER_BYTES + login + image) as u64
    }
}
