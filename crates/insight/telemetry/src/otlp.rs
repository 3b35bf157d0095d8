//! Sends the spans of the actions that `Telemetry` reports to an OpenTelemetry collector, by
//! OTLP/HTTP.
//!
//! Traces are best effort. A batch is repeated a few times if the collector is busy or unreachable.
//! If that fails, the collector rejects spans or the queue is full, the actions are counted as
//! dropped.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use bbb_lifecycle::{Stop, TaskGroup};
use bbb_rows::ActionRow;
use bbb_sync::{Backoff, Throttle};
use reqwest::{
    Url,
    header::{CONTENT_TYPE, HeaderMap},
};
use tokio::{
    sync::mpsc,
    time::{sleep, timeout},
};

use crate::{
    Client,
    response::{ExportResponse, PartialSuccess},
    spans,
};

/// About 10 MB.
const MAX_QUEUED_ACTIONS: usize = 8_192;
/// About 1 MB of JSON.
const MAX_BATCH_ACTIONS: usize = 400;
/// How long a batch that is not full waits for more actions.
const LINGER: Duration = Duration::from_secs(1);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How often one batch is sent at most.
const MAX_ATTEMPTS: u32 = 5;
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(8));
/// A longer `Retry-After` is shortened to this.
const MAX_RETRY_AFTER: Duration = Duration::from_mins(5);
/// How long the last batches may delay the exit of the node.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(500);

/// Where traces go.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TraceSettings {
    /// The URL to post to, usually ending in `/v1/traces`.
    pub url: Url,
    /// The headers of each request (`--otlp_header`).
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
        let http = bbb_outbound::http_client(&settings.url, |builder| {
            builder.default_headers(settings.headers.clone()).timeout(REQUEST_TIMEOUT)
        })?;
        let (queue, actions) = mpsc::channel(MAX_QUEUED_ACTIONS);
        let dropped = Arc::default();
        let sender = BatchSender {
            http,
            url: settings.url,
            node: node.to_owned(),
            dropped: Arc::clone(&dropped),
            backoff: BACKOFF,
            failures: Throttle::default(),
            rejections: Throttle::default(),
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
            Ok(permit) => permit.send((row.clone(), client.clone())),
            Err(_) => _ = self.dropped.fetch_add(1, Relaxed),
        }
    }
}

struct BatchSender {
    http: reqwest::Client,
    url: Url,
    node: String,
    dropped: Arc<AtomicU64>,
    backoff: Backoff,
    failures: Throttle,
    rejections: Throttle,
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
        // Every attempt has the same span ids, so that a collector can recognise duplicates.
        let body = spans::request(&self.node, batch).to_string();
        let mut retries = 0;
        let error = loop {
            let request = self.http.post(self.url.clone()).header(CONTENT_TYPE, "application/json");
            match ExportResponse::read(request.body(body.clone()).send().await).await {
                ExportResponse::Accepted(partial) => {
                    return self.count_rejected(&partial, batch.len());
                }
                ExportResponse::Retry { after, .. } if retries + 1 < MAX_ATTEMPTS => {
                    sleep(self.backoff.jittered(retries).max(after.min(MAX_RETRY_AFTER))).await;
                    retries += 1;
                }
                ExportResponse::Retry { error, .. } | ExportResponse::Refused { error } => {
                    break error;
                }
            }
        };
        self.dropped.fetch_add(batch.len() as u64, Relaxed);
        if let Some(left_out) = self.failures.admit() {
            tracing::warn!(
                id = "traces_dropped",
                error,
                left_out,
                "Failed to send traces; they are dropped. Check --otlp_endpoint, --otlp_header and the collector, which must accept OTLP/HTTP with JSON, usually on port 4318"
            );
        }
    }

    /// The collector does not say which spans it rejected, so this counts as dropped the fewest
    /// actions that could have that many spans.
    fn count_rejected(&self, partial: &PartialSuccess, sent_actions: usize) {
        let actions = partial.rejected_spans.div_ceil(spans::MAX_SPANS_PER_ACTION);
        self.dropped.fetch_add(actions.min(sent_actions as u64), Relaxed);
        if *partial != PartialSuccess::default()
            && let Some(left_out) = self.rejections.admit()
        {
            tracing::warn!(
                id = "traces_rejected",
                rejected_spans = partial.rejected_spans,
                reason = partial.message,
                left_out,
                "The collector rejected spans or sent a warning; check its limits"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
        net::TcpListener,
        time::Instant,
    };

    use super::*;

    const OK: &str = "200 OK\r\n\r\n{}";

    /// Sends `responses` in this order and then `OK`, and closes the connection for an empty one.
    /// Collects the bodies of the requests.
    async fn collect(listener: TcpListener, responses: &[&str], bodies: &mut Vec<Vec<u8>>) {
        for response in responses.iter().chain([OK].iter().cycle()) {
            let mut lines = BufReader::new(listener.accept().await.unwrap().0).lines();
            let mut body = Vec::new();
            while let Some(line) = lines.next_line().await.unwrap().filter(|it| !it.is_empty()) {
                if let Some(len) = line.strip_prefix("content-length: ") {
                    body.resize(len.parse().unwrap(), 0);
                }
            }
            let mut stream = lines.into_inner();
            stream.read_exact(&mut body).await.unwrap();
            bodies.push(body);
            if !response.is_empty() {
                stream.write_all(format!("HTTP/1.0 {response}").as_bytes()).await.unwrap();
            }
        }
    }

    /// Sends three actions. Returns the number of requests and of dropped actions.
    async fn export(responses: &[&str]) -> (usize, u64) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap()).parse().unwrap();
        let sender = BatchSender {
            http: bbb_outbound::http_client(&url, reqwest::ClientBuilder::no_proxy).unwrap(),
            url,
            node: "node".to_owned(),
            dropped: Arc::default(),
            backoff: Backoff::new(Duration::ZERO, Duration::ZERO),
            failures: Throttle::default(),
            rejections: Throttle::default(),
        };
        let batch = vec![(ActionRow::default(), Client::default()); 3];
        let mut bodies = Vec::new();
        tokio::select! {
            () = sender.send(&batch) => {}
            () = collect(listener, responses, &mut bodies) => {}
        }
        assert!(bodies.iter().all(|body| *body == bodies[0]));
        (bodies.len(), sender.dropped.load(Relaxed))
    }

    #[tokio::test]
    async fn retries_only_what_otlp_calls_retryable_and_a_bounded_number_of_times() {
        let retryable = ["429 X\r\n\r\n", "502 X\r\n\r\n", "503 X\r\n\r\n", "504 X\r\n\r\n", ""];
        for response in retryable {
            assert_eq!(export(&[response]).await, (2, 0), "{response}");
        }
        assert_eq!(export(&retryable).await, (5, 3));
        for response in ["400 X\r\n\r\n", "401 X\r\n\r\n", "500 X\r\n\r\n"] {
            assert_eq!(export(&[response]).await, (1, 3), "{response}");
        }
    }

    #[tokio::test]
    async fn does_not_retry_before_retry_after() {
        let began = Instant::now();
        assert_eq!(export(&["503 X\r\nRetry-After: 1\r\n\r\n"]).await, (2, 0));
        assert!(began.elapsed() >= Duration::from_secs(1));
    }

    #[tokio::test]
    async fn counts_rejected_spans_without_sending_them_again() {
        // An action has at most 6 spans, and only 3 actions were sent.
        for (spans, actions) in [(0, 0), (1, 1), (7, 2), (1000, 3)] {
            let response =
                format!("200 OK\r\n\r\n{{\"partialSuccess\":{{\"rejectedSpans\":{spans}}}}}");
            assert_eq!(export(&[&response]).await, (1, actions), "{spans}");
        }
    }
}
