//! Sends spans to a collector by OTLP/HTTP.
//!
//! Traces are best effort. A batch is sent once; if that fails or the queue is full, its actions are counted as dropped.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use bbb_facts::ActionRow;
use bbb_lifecycle::{Stop, TaskGroup};
use bbb_sync::{Throttle, with_causes};
use reqwest::{
    Url,
    header::{CONTENT_TYPE, HeaderMap},
};
use tokio::{
    sync::mpsc,
    time::{sleep, timeout},
};

use crate::{Client, spans};

/// About 10 MB.
const MAX_QUEUED_ACTIONS: usize = 8_192;
/// About 1 MB of JSON.
const MAX_BATCH_ACTIONS: usize = 400;
/// How long a batch that is not full waits for more actions.
const LINGER: Duration = Duration::from_secs(1);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the last batches may delay the exit of the node.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(500);

/// Where traces go.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TraceSettings {
    /// The URL to post to, usually ending in `/v1/traces`.
    pub url: Url,
    /// Headers of each request.
    pub headers: HeaderMap,
}

/// The queue of actions whose spans are yet to be sent.
#[derive(Debug)]
pub struct TraceExporter {
    queue: mpsc::Sender<(ActionRow, Client)>,
    dropped: Arc<AtomicU64>,
}

impl TraceExporter {
    /// Starts to export for the node with this name. Stop `tasks` after the last report.
    ///
    /// # Errors
    /// If the HTTP client cannot be set up.
    pub fn start(settings: TraceSettings, node: &str, tasks: &TaskGroup) -> reqwest::Result<Self> {
        // Fails harmlessly if a provider is already installed.
        let _ = rustls::crypto::ring::default_provider().install_default();
        let http = reqwest::Client::builder().default_headers(settings.headers);
        let (queue, actions) = mpsc::channel(MAX_QUEUED_ACTIONS);
        let dropped = Arc::default();
        let sender = BatchSender {
            http: http.timeout(REQUEST_TIMEOUT).build()?,
            url: settings.url,
            node: node.to_owned(),
            dropped: Arc::clone(&dropped),
            failures: Throttle::default(),
        };
        tasks.spawn("traces", sender.run(actions, tasks.stop()));
        Ok(Self { queue, dropped })
    }

    /// The number of actions whose spans did not reach the collector.
    pub fn dropped(&self) -> u64 {
        self.dropped.load(Relaxed)
    }

    pub(crate) fn add(&self, row: &ActionRow, client: &Client) {
        match self.queue.try_reserve() {
            Ok(place) => place.send((row.clone(), client.clone())),
            Err(_) => _ = self.dropped.fetch_add(1, Relaxed),
        }
    }
}

struct BatchSender {
    http: reqwest::Client,
    url: Url,
    node: String,
    dropped: Arc<AtomicU64>,
    failures: Throttle,
}

impl BatchSender {
    async fn run(self, mut actions: mpsc::Receiver<(ActionRow, Client)>, stop: Stop) {
        let sending = async {
            let mut batch = Vec::new();
            loop {
                if actions.len() < MAX_BATCH_ACTIONS
                    && stop.until_requested(sleep(LINGER)).await.is_none()
                {
                    actions.close();
                }
                if !actions.is_empty() {
                    actions.recv_many(&mut batch, MAX_BATCH_ACTIONS).await;
                    self.send(&std::mem::take(&mut batch)).await;
                } else if actions.is_closed() {
                    return;
                }
            }
        };
        let mut sending = std::pin::pin!(sending);
        if stop.until_requested(&mut sending).await.is_none() {
            let _ = timeout(FLUSH_TIMEOUT, sending).await;
        }
    }

    async fn send(&self, batch: &[(ActionRow, Client)]) {
        let body = spans::request(&self.node, batch).to_string();
        let request = self.http.post(self.url.clone()).header(CONTENT_TYPE, "application/json");
        let response = request.body(body).send().await;
        let Err(error) = response.and_then(reqwest::Response::error_for_status) else { return };
        self.dropped.fetch_add(batch.len() as u64, Relaxed);
        if let Some(left_out) = self.failures.admit() {
            let error = with_causes(&error.without_url());
            tracing::warn!(
                error,
                left_out,
                "Failed to send traces; they are dropped. Check --otlp_endpoint, --otlp_header and the collector"
            );
        }
    }
}
