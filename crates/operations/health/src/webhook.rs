//! Posts findings to `--webhook` (docs/adr/0140-one-member-posts-findings.md), and serves
//! `PUT /webhook/test`.
//!
//! Every node with a webhook follows the findings, but only one, the *poster*, sends messages.
//! Members tell each other what has been posted, and keep that in `--cache_dir`. So neither a
//! failover nor a restart repeats a message, and none needs the bucket.

mod outbox;

use std::{
    cmp::Reverse,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::Context as _;
use axum::{
    Router,
    extract::State,
    http::{
        HeaderMap, StatusCode,
        header::{CONTENT_TYPE, ORIGIN},
    },
    routing::put,
};
use bbb_flags::{Settings, WebhookUrl, test_timers::ALERTS};
use bbb_lifecycle::TaskGroup;
use bbb_membership::{ClusterView, Member};
use bbb_sync::{spawn_blocking, unix_ms, wall_clock, with_causes};
use reqwest::{Client, redirect::Policy};
use tokio::time::{Instant, sleep};

use self::outbox::{Outbox, Posts};
use super::NodeHealth;

/// What has been posted, as JSON in `--cache_dir`.
const FILE: &str = "webhook_posts";
/// Also the least time between two messages. Slack takes one a second.
const CHECK_EVERY: Duration = Duration::from_secs(1);
const POST_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_AFTER: Duration = Duration::from_secs(30);
/// How long a new poster waits to learn the last message of the one before.
const HANDOVER: Duration = Duration::from_secs(3);

/// The client of `--webhook`.
#[derive(Clone)]
pub(super) struct Webhook {
    url: WebhookUrl,
    client: Client,
    /// The name of the cluster, or outside of one that of the node.
    sender: String,
}

impl Webhook {
    /// `None` without `--webhook`.
    ///
    /// # Errors
    /// If the URL needs TLS, and the machine has no CA certificates.
    pub(super) fn new(settings: &Settings) -> anyhow::Result<Option<Self>> {
        let Some(url) = settings.webhook.clone() else { return Ok(None) };
        // After a redirect, the request would be a GET without the message.
        let client = bbb_outbound::http_client(&url.0, |builder| {
            builder.timeout(POST_TIMEOUT).redirect(Policy::none())
        });
        let client = client.context("cannot set up the client for --webhook")?;
        let sender =
            settings.cluster.as_ref().map_or(&settings.node_name, |cluster| &cluster.name).clone();
        Ok(Some(Self { url, client, sender }))
    }

    /// Posts the findings until `tasks` stops.
    pub(super) fn start(&self, cache_dir: &Path, health: &NodeHealth, tasks: &TaskGroup) {
        let file = cache_dir.join(FILE);
        let stored =
            std::fs::read(&file).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
        let outbox = Outbox::new(stored.unwrap_or_default(), Instant::now());
        tasks.spawn_until_stop("webhook", self.clone().run(outbox, health.clone()));
        tasks.spawn_until_stop("webhook posts", store(file, health.clone()));
    }

    async fn run(self, mut outbox: Outbox, health: NodeHealth) {
        let mut not_before = Instant::now() + HANDOVER;
        let mut is_failing = false;
        loop {
            let view = health.view();
            let others = view.iter().flat_map(|view| view.others());
            others
                .filter_map(|member| member.properties.alerts.posts.as_ref())
                .for_each(|posts| outbox.merge(posts));
            let now = Instant::now();
            outbox.observe(now, &health.known_findings());
            if view.as_deref().is_none_or(is_poster) {
                // An idle node checks the bucket only while its health is queried.
                health.healthz.record_query();
            } else {
                not_before = now + HANDOVER;
            }
            if let Some(message) = outbox.due(now).filter(|_| now >= not_before) {
                let outcome = self.post(&message.text).await;
                let was_failing = std::mem::replace(&mut is_failing, outcome.is_err());
                match outcome {
                    Ok(()) => outbox.record(message, unix_ms(wall_clock())),
                    Err(error) if !was_failing => tracing::warn!(
                        id = "webhook_failed",
                        error,
                        "Failed to post a finding to --webhook; will retry. Check it with status --test_webhook"
                    ),
                    Err(_) => {}
                }
                if is_failing {
                    not_before = Instant::now() + ALERTS.shorten(RETRY_AFTER);
                }
            }
            health.advertise(|alerts| alerts.posts = Some(outbox.posts().clone()));
            sleep(CHECK_EVERY).await;
        }
    }

    /// The error has neither the URL nor the response's body, which may quote the URL.
    async fn post(&self, text: &str) -> Result<(), String> {
        let body = slack_json(&format!("[{}] {text}", self.sender));
        let request = self.client.post(self.url.0.clone()).header(CONTENT_TYPE, "application/json");
        let response = request.body(body).send().await;
        let status = response.map_err(|error| with_causes(&error.without_url()))?.status();
        if status.is_success() { Ok(()) } else { Err(format!("it has answered {status}")) }
    }
}

pub(super) fn routes(webhook: Option<Webhook>) -> Router {
    Router::new().route("/webhook/test", put(send_test)).with_state(webhook)
}

async fn send_test(
    State(webhook): State<Option<Webhook>>,
    headers: HeaderMap,
) -> (StatusCode, String) {
    // Prevents CSRF: any website can reach an unprotected node through a visitor's browser.
    if headers.contains_key(ORIGIN) {
        return (StatusCode::FORBIDDEN, "browsers cannot test the webhook".to_owned());
    }
    let Some(webhook) = webhook else {
        return (StatusCode::CONFLICT, "this node has no --webhook".to_owned());
    };
    match webhook.post("TEST: The cluster's findings will appear here.").await {
        Ok(()) => (StatusCode::OK, "The webhook has accepted a test message.\n".to_owned()),
        Err(error) => (StatusCode::FAILED_DEPENDENCY, format!("the webhook has failed: {error}")),
    }
}

/// The poster is the oldest member with a webhook. Members that are in service come first, and then
/// those of the newest deploy, because the others may have an outdated URL.
fn is_poster(view: &ClusterView) -> bool {
    let rank = |Member { id, properties }: &&Member| {
        (properties.is_leaving, Reverse(properties.alerts.deploy), id.generation)
    };
    let candidates =
        view.members().iter().filter(|member| member.properties.alerts.posts.is_some());
    candidates.min_by_key(rank).is_some_and(|poster| poster.id == *view.me())
}

/// Writes each change of the posts to `file`. This is a task of its own, because a disk that hangs
/// must not delay the message about that disk.
async fn store(file: PathBuf, health: NodeHealth) {
    let mut alerts = health.alerts.subscribe();
    let mut stored = Posts::new();
    loop {
        let posts = alerts.borrow_and_update().posts.clone().unwrap_or_default();
        if posts != stored {
            let file = file.clone();
            let content = serde_json::to_vec(&posts).unwrap_or_default();
            match spawn_blocking(move || bbb_disk::write_durably(&file, &content)).await {
                Ok(Err(error)) => tracing::info!(
                    %error,
                    "Failed to record the webhook's messages; a restart of all nodes may repeat some"
                ),
                _ => stored = posts,
            }
        }
        if alerts.changed().await.is_err() {
            return;
        }
    }
}

/// Slack reads `&`, `<` and `>` as markup, with which a name could notify everybody or hide a link.
/// Other services refuse keys that they do not know, so there is only `text`.
fn slack_json(text: &str) -> String {
    let text = text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    serde_json::json!({ "text": text }).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_no_markup() {
        assert_eq!(slack_json("<!channel> &\n\""), r#"{"text":"&lt;!channel&gt; &amp;\n\""}"#);
    }
}
