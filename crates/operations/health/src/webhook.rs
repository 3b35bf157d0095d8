//! Posts findings to `--webhook` (docs/adr/0140-one-member-posts-findings.md), and serves
//! `PUT /webhook/test`.
//!
//! Every node with a webhook follows the findings, but only one, the *poster*, sends messages.
//! Members tell each other what has been posted, and keep that in `--cache_dir`. So neither a
//! failover nor a restart repeats a message, and none needs the bucket.

mod outbox;
mod stored_json;

use std::{cmp::Reverse, path::Path, time::Duration};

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
use bbb_html::format::clip;
use bbb_lifecycle::TaskGroup;
use bbb_membership::{ClusterView, Member};
use bbb_sync::{unix_ms, wall_clock, with_causes};
use reqwest::{Client, redirect::Policy};
use tokio::time::{Instant, sleep};

use self::{
    outbox::{Outbox, Posts, Waiting},
    stored_json::StoredJson,
};
use super::NodeHealth;

/// What has been posted, as JSON in `--cache_dir`.
const POSTS_FILE: &str = "webhook_posts";
/// What waits to be posted, in the same way.
const WAITING_FILE: &str = "webhook_waiting";
/// The longest message that Discord takes.
const MAX_CHARS: usize = 2000;
/// These answers are about one message, and not about the webhook.
const REFUSALS: [StatusCode; 3] =
    [StatusCode::BAD_REQUEST, StatusCode::PAYLOAD_TOO_LARGE, StatusCode::UNPROCESSABLE_ENTITY];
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

/// Why a message was not posted.
struct PostError {
    /// Has neither the URL nor the response's body, which may quote the URL.
    cause: String,
    /// Whether the same message would fail again.
    is_refusal: bool,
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
        let posts = StoredJson::open(cache_dir.join(POSTS_FILE), tasks);
        let waiting = StoredJson::open(cache_dir.join(WAITING_FILE), tasks);
        tasks.spawn_until_stop("webhook", self.clone().run(posts, waiting, health.clone()));
    }

    async fn run(self, posts: StoredJson<Posts>, waiting: StoredJson<Waiting>, health: NodeHealth) {
        let started_ms = unix_ms(wall_clock());
        let mut outbox = Outbox::new(posts.get(), waiting.get(), Instant::now(), started_ms);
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
                let now_ms = unix_ms(wall_clock());
                if !was_failing && let Err(error) = &outcome {
                    tracing::warn!(
                        id = "webhook_failed",
                        error = error.cause,
                        "Failed to post a finding to --webhook; will retry. Check it with status --test_webhook"
                    );
                }
                match outcome {
                    Ok(()) => outbox.record(message, now_ms),
                    Err(error) if error.is_refusal => outbox.set_aside(message, now, now_ms),
                    Err(_) => not_before = Instant::now() + ALERTS.shorten(RETRY_AFTER),
                }
            }
            posts.set(outbox.posts().clone());
            waiting.set(outbox.waiting(started_ms));
            health.advertise(|alerts| alerts.posts = Some(outbox.posts().clone()));
            sleep(CHECK_EVERY).await;
        }
    }

    async fn post(&self, text: &str) -> Result<(), PostError> {
        let body = slack_json(&format!("[{}] {text}", self.sender));
        let request = self.client.post(self.url.0.clone()).header(CONTENT_TYPE, "application/json");
        let response = request.body(body).send().await;
        let (cause, is_refusal) = match response.map(|response| response.status()) {
            Ok(status) if status.is_success() => return Ok(()),
            Ok(status) => (format!("it has answered {status}"), REFUSALS.contains(&status)),
            Err(error) => (with_causes(&error.without_url()), false),
        };
        Err(PostError { cause, is_refusal })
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
        Err(PostError { cause, .. }) => {
            (StatusCode::FAILED_DEPENDENCY, format!("the webhook has failed: {cause}"))
        }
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

/// Slack reads `&`, `<` and `>` as markup, with which a name could notify everybody or hide a link.
/// Other services refuse keys that they do not know, so there is only `text`.
fn slack_json(text: &str) -> String {
    let text = text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    serde_json::json!({ "text": clip(&text, MAX_CHARS - 1) }).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_no_markup() {
        assert_eq!(slack_json("<!channel> &\n\""), r#"{"text":"&lt;!channel&gt; &amp;\n\""}"#);
    }
}
