//! The HTTP entry point of the tool caches. It picks the tool from the path, authenticates the
//! caller, runs the tool's handler, records metrics and usage, and sets the common response
//! headers.

use std::{
    pin::pin,
    sync::Arc,
    time::{Duration, Instant},
};

use axum::{
    body::Body,
    extract::Request,
    response::{IntoResponse as _, Response},
};
use bbb_access::{Caller, Credential, INVITE_COMMAND, Operation, PolicySource, Rights};
use bbb_digest::{Digest, InstanceName};
use bbb_lifecycle::TaskGroup;
use bbb_metrics::Scrape;
use bbb_sync::{Budget, Throttle};
use futures::{StreamExt as _, future::poll_immediate};
use http::{HeaderMap, HeaderValue, Method, StatusCode, header, request::Parts};
use quick_cache::sync::Cache;
use serde::Deserialize;
use tokio::time::{interval, timeout};

use crate::{
    context::RequestContext,
    credential,
    error::{Error, Result},
    metrics::Metrics,
    path::Target,
    settings::Settings,
    setup::Setup,
    tool::Tool,
    tools::TOOLS,
    usage::{self, Usage, UsageCounts},
};

/// `GET /setup/TOOL?origin=URL&instance=NAME` returns a tool's setup snippet. It needs no
/// permission.
const SETUP_PATH: &str = "/setup/";

/// How many misses are remembered, to time the work until their upload.
const MAX_MISSES: usize = 8192;

/// How long the body of a refused upload is read.
const MAX_DISCARD_TIME: Duration = Duration::from_secs(30);
/// How long a body that is too large is read after its refusal.
const MAX_LINGER_TIME: Duration = Duration::from_secs(2);

/// The caches of all tools.
#[derive(Debug)]
pub struct ToolCaches {
    settings: Settings,
    misses: Cache<Digest, Instant>,
    store_buffers: Budget,
    usage: Usage,
    metrics: Metrics,
    log: Throttle,
    outage_log: Throttle,
}

impl ToolCaches {
    /// Creates the caches, and spawns the task that records their usage in `tasks`.
    pub fn start(settings: Settings, tasks: &TaskGroup) -> Arc<Self> {
        let misses = Cache::new(MAX_MISSES);
        let store_buffers = Budget::new(settings.memory.total_bytes());
        let caches = Arc::new(Self {
            settings,
            misses,
            store_buffers,
            usage: Usage::default(),
            metrics: Metrics::new(),
            log: Throttle::default(),
            outage_log: Throttle::default(),
        });
        let stop = tasks.stop();
        let this = Arc::clone(&caches);
        tasks.spawn("tool caches", async move {
            let mut ticks = interval(usage::TICK);
            while stop.until_requested(ticks.tick()).await.is_some() {
                this.usage.tick(&this.settings.recorder, /* is_last */ false);
            }
            this.usage.tick(&this.settings.recorder, /* is_last */ true);
        });
        caches
    }

    /// Whether the tool caches serve `path`.
    pub fn serves(path: &str) -> bool {
        Target::of(path).is_some() || path.starts_with(SETUP_PATH)
    }

    /// Adds the metrics of all tools.
    pub fn add_metrics(&self, scrape: &mut Scrape) {
        self.metrics.add_to(scrape);
    }

    /// Answers a request. It authenticates the caller itself.
    pub async fn serve(self: Arc<Self>, request: Request) -> Response {
        let (head, body) = request.into_parts();
        let mut body = Some(body);
        let result = match Target::of(head.uri.path()) {
            Some(target) => self.serve_tool(target, &head, &mut body).await,
            None => self.setup(&head),
        };
        let mut response = result.unwrap_or_else(|error| {
            let is_notable = matches!(
                error,
                Error::Unauthenticated(_)
                    | Error::Forbidden(_)
                    | Error::TooLarge(_)
                    | Error::Full(_)
            );
            if is_notable && let Some(left_out) = self.log.admit() {
                let client = bbb_port::client::of(&head.headers, &head.extensions);
                let path = head.uri.path();
                tracing::info!(%client, path, reason = %error, left_out, "Refused a call");
            }
            error.into_response()
        });
        let waits_to_send = head.headers.contains_key(header::EXPECT);
        if let Some(body) = body.filter(|_| !head.method.is_safe() && !waits_to_send) {
            if response.status() == StatusCode::PAYLOAD_TOO_LARGE {
                response = response.map(|message| lingering(message, body));
            } else {
                discard(body, MAX_DISCARD_TIME).await;
            }
        }
        // Over HTTP/2, hyper would send an error's text, which clients take for a violation of the
        // protocol.
        if head.method == Method::HEAD {
            *response.body_mut() = Body::empty();
        }
        let headers = response.headers_mut();
        headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
        // A key's entry depends on the caller's scope, so no proxy may cache the response.
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("private, no-cache"));
        response
    }

    /// Dispatches a request and records its latency. Turns a fault into the response that lets the
    /// tool build without its cache.
    async fn serve_tool(
        &self,
        mut target: Target<'_>,
        head: &Parts,
        body: &mut Option<Body>,
    ) -> Result<Response> {
        // With its layout `bazel`, ccache may have been given the address of a cache for Bazel.
        if target.tool.name == "bazel" && agent_is(&head.headers, "ccache/") {
            target.tool = Tool::named("ccache").unwrap_or(target.tool);
        }
        let began = Instant::now();
        let result = self.dispatch(&target, head, body).await;
        let tool = target.tool.name;
        self.metrics.observe(tool, began.elapsed());
        let Err(Error::Unavailable(error)) = result else { return result };
        self.metrics.count_unavailable(tool);
        if let Some(left_out) = self.outage_log.admit() {
            tracing::warn!(
                id = "tool_cache_unavailable",
                tool,
                error,
                left_out,
                "A tool's cache is unavailable; its builds go on without it. If this lasts, run `buildbuildbuild status`"
            );
        }
        if is_health_check(&target, head) {
            return Err(Error::Unavailable(error));
        }
        Ok((target.tool.unavailable)(&head.method, error))
    }

    async fn dispatch(
        &self,
        target: &Target<'_>,
        head: &Parts,
        body: &mut Option<Body>,
    ) -> Result<Response> {
        let instance = target.instance().map_err(Error::Invalid)?;
        let caller = self.caller(head).await?;
        // The admin permission does not imply read, so a DELETE needs only one of the two.
        let to_remove = if head.method == Method::DELETE { Rights::ADMIN } else { Rights::NONE };
        let stores =
            self.settings.gate.stores_for(&caller, &instance, Rights::READ.with(to_remove));
        let stores = stores.map_err(|error| {
            if caller.credential() != Credential::None {
                return error.into();
            }
            let mut reason =
                "the credential is missing or wrong; send a token as the bearer token or as the password".to_owned();
            if self.settings.gate.authenticator().source() == PolicySource::Default {
                reason += &format!(". On a node's machine, `{INVITE_COMMAND}` makes one");
            }
            Error::Unauthenticated(reason)
        })?;
        if is_health_check(target, head) {
            self.settings.outage.check().await?;
            return Ok(StatusCode::OK.into_response());
        }
        let tool = target.tool;
        let mut context = RequestContext {
            settings: &self.settings,
            outage: &self.settings.outage,
            misses: &self.misses,
            store_buffers: &self.store_buffers,
            tool: tool.name,
            key: target.key,
            head,
            body,
            caller,
            instance,
            stores,
            counts: UsageCounts::default(),
        };
        let result = (tool.serve)(&mut context).await;
        if matches!(result, Err(Error::TooLarge(_))) {
            context.counts.refused += 1;
        }
        self.metrics.count(tool.name, context.counts);
        self.usage.add(tool.name, context.caller.name(), context.instance.as_str(), context.counts);
        result
    }

    async fn caller(&self, head: &Parts) -> Result<Caller> {
        let gate = &self.settings.gate;
        let client = bbb_port::client::of(&head.headers, &head.extensions);
        let mut sent = pin!(gate.authenticator().authenticate(&head.headers, &client));
        // A credential that the node knows is verified at once, so it must not fail during a bucket
        // outage.
        let mut caller = match poll_immediate(&mut sent).await {
            Some(caller) => caller,
            None => self.settings.outage.run(Operation::Authentication, sent).await?,
        };
        // A CI job without a token sends a placeholder. Retry without it, as an anonymous caller.
        let rest =
            caller.is_err().then(|| credential::without_placeholders(&head.headers)).flatten();
        if let Some(rest) = &rest {
            caller = gate.authenticator().authenticate(rest, &client).await;
        }
        let caller = match caller {
            Ok(caller) => caller,
            Err(bbb_access::Error::Unavailable(reason)) => return Err(Error::Unavailable(reason)),
            Err(bbb_access::Error::Invalid(reason)) => {
                let caller = Caller::ANONYMOUS.with_address(client.address);
                gate.audit().record_refusal(&caller, Rights::READ, "", &reason);
                return Err(Error::Unauthenticated(reason));
            }
        };
        // By DNS rebinding, any site could have its visitors' browsers use a node that needs no
        // token.
        let is_browser =
            head.headers.contains_key(header::ORIGIN) || agent_is(&head.headers, "Mozilla/");
        if is_browser && caller.credential() == Credential::None {
            return Err(Error::Forbidden("this address is for build tools, not browsers".into()));
        }
        Ok(caller)
    }

    fn setup(&self, head: &Parts) -> Result<Response> {
        #[derive(Deserialize)]
        struct Query {
            origin: String,
            #[serde(default)]
            instance: String,
        }
        let name = head.uri.path().strip_prefix(SETUP_PATH).unwrap_or_default();
        let tool = Tool::named(&name.to_ascii_lowercase()).ok_or_else(|| {
            let names = TOOLS.map(|tool| tool.name).join(", ");
            Error::Invalid(format!("unknown tool; there are: {names}"))
        })?;
        let query: Query = serde_urlencoded::from_str(head.uri.query().unwrap_or_default())
            .map_err(|error| Error::Invalid(format!("cannot read the query: {error}")))?;
        let instance = query.instance.parse::<InstanceName>();
        let instance = instance.map_err(|error| Error::Invalid(error.to_string()))?;
        let client = bbb_port::client::of(&head.headers, &head.extensions);
        let needs_token = self.settings.gate.needs_credential(&head.headers, &client);
        let setup = Setup::new(&query.origin, instance, needs_token)
            .ok_or_else(|| Error::Invalid("origin must be http[s]://HOST[:PORT]".into()))?;
        Ok((tool.setup)(&setup).into_response())
    }
}

/// Whether the request is a GET or HEAD of a tool's base URL, which reports whether the caller can
/// use the cache now. Setup snippets send it before a job begins.
fn is_health_check(target: &Target<'_>, head: &Parts) -> bool {
    target.key.is_empty() && matches!(head.method, Method::GET | Method::HEAD)
}

fn agent_is(headers: &HeaderMap, start: &str) -> bool {
    headers.get(header::USER_AGENT).is_some_and(|it| it.as_bytes().starts_with(start.as_bytes()))
}

/// Reads and discards a request body. Most clients read no response until they have sent the whole
/// body, and a connection that closes earlier fails their build.
async fn discard(body: Body, limit: Duration) {
    let mut pieces = body.into_data_stream();
    let read_all = async { while let Some(Ok(_)) = pieces.next().await {} };
    let _closes_the_connection = timeout(limit, read_all).await;
}

/// Sends `message` at once, but ends the response only after discarding the `unwanted` request body
/// for a moment. A proxy whose write fails before it has read the response answers 502.
fn lingering(message: Body, unwanted: Body) -> Body {
    let end = futures::stream::once(discard(unwanted, MAX_LINGER_TIME)).filter_map(async |()| None);
    Body::from_stream(message.into_data_stream().chain(end))
}
