//! Turborepo's remote cache API, `v8/artifacts`. An artifact may be replaced.
//!
//! Each team has its own keys, but teams are not a permission boundary. The client signs and
//! verifies artifacts, and the node only stores the signature.

use std::{collections::BTreeMap, time::Duration};

use axum::{
    Json,
    response::{IntoResponse as _, Response},
};
use http::{HeaderValue, Method, StatusCode};
use serde::{Deserialize, de::IgnoredAny};
use serde_json::{Value, json};

use crate::{
    context::RequestContext,
    credential::NO_TOKEN,
    entry::Entry,
    error::{Error, Result},
    outage::as_miss,
    setup::Setup,
    tool::Tool,
};

pub(super) static TOOL: Tool = Tool {
    name: "turborepo",
    title: "Turborepo",
    setup,
    serve: |context| Box::pin(serve(context)),
    unavailable,
};

/// The task's duration in milliseconds.
const DURATION: &str = "x-artifact-duration";
/// The signature.
const TAG: &str = "x-artifact-tag";
/// The headers of an upload that a download returns.
const STORED_HEADERS: [&str; 4] = [DURATION, TAG, "x-artifact-sha", "x-artifact-dirty-hash"];
const MAX_HEADER_BYTES: usize = 600;
const MAX_QUERIED: usize = 1000;

#[derive(Deserialize)]
struct Team {
    #[serde(rename = "teamId")]
    id: Option<String>,
    slug: Option<String>,
}

#[derive(Deserialize)]
struct Query {
    hashes: Vec<String>,
}

async fn serve(context: &mut RequestContext<'_>) -> Result<Response> {
    let route = context.key.strip_prefix("v8/artifacts").ok_or(Error::NoRoute)?;
    let team: Team = serde_urlencoded::from_str(context.head.uri.query().unwrap_or_default())
        .map_err(|error| Error::Invalid(format!("cannot read the query: {error}")))?;
    let team = team.id.or(team.slug).unwrap_or_default();
    let key = |hash: &str| format!("{team:?}/{hash}");
    match (&context.head.method, route.trim_start_matches('/')) {
        (&Method::GET, "status") => Ok(Json(json!({"status": "enabled"})).into_response()),
        // Events are discarded, because the node has already counted the remote hits and misses
        // that they report.
        (&Method::POST, "events") => {
            context.json::<Vec<IgnoredAny>>().await.map(|_| StatusCode::OK.into_response())
        }
        (&Method::POST, "") => query(context, key).await,
        (&Method::GET | &Method::HEAD, hash) => {
            let (mut response, entry) = context.get(&key(hash)).await?;
            let stored = stored_headers(&entry);
            let value = |name| Some((name, HeaderValue::from_str(stored.get(name)?).ok()?));
            for (name, value) in STORED_HEADERS.into_iter().filter_map(value) {
                response.headers_mut().insert(name, value);
            }
            Ok(response)
        }
        (&Method::PUT, hash) => match put(context, &key(hash)).await {
            Err(Error::Forbidden(message)) => Ok(refusal(&message)),
            answer => answer,
        },
        (&Method::DELETE, hash) if !hash.is_empty() => context.remove(&key(hash)).await,
        _ => Err(Error::Method("GET, HEAD, PUT, DELETE")),
    }
}

/// Turborepo shows the message only in this form.
fn refusal(message: &str) -> Response {
    let error = json!({"error": {"code": "read_only", "message": message}});
    (StatusCode::FORBIDDEN, Json(error)).into_response()
}

fn unavailable(method: &Method, reason: String) -> Response {
    if method == Method::PUT { refusal(&reason) } else { as_miss(method, reason) }
}

async fn put(context: &mut RequestContext<'_>, key: &str) -> Result<Response> {
    let sent = STORED_HEADERS.into_iter().filter_map(|name| Some((name, context.header(name)?)));
    let headers: BTreeMap<_, _> = sent.collect();
    if let Some((name, _)) = headers.iter().find(|(_, value)| value.len() > MAX_HEADER_BYTES) {
        return Err(Error::Invalid(format!("{name} is longer than {MAX_HEADER_BYTES} bytes")));
    }
    let duration_ms = headers.get(DURATION).map(|text| text.parse()).transpose();
    let duration_ms =
        duration_ms.map_err(|_| Error::Invalid(format!("{DURATION} is no number")))?;
    let entry = context.receive_entry(key).await?;
    let build_time = duration_ms.map_or(entry.build_time, Duration::from_millis);
    context.store(key, Entry { build_time, metadata: json!(headers).to_string(), ..entry }).await?;
    Ok((StatusCode::ACCEPTED, Json(json!({"urls": []}))).into_response())
}

/// Describes several artifacts at once.
async fn query(context: &mut RequestContext<'_>, key: impl Fn(&str) -> String) -> Result<Response> {
    let Query { hashes } = context.json().await?;
    if hashes.len() > MAX_QUERIED {
        return Err(Error::Invalid(format!("a query may have {MAX_QUERIED} hashes")));
    }
    let describe = |entry: Entry| {
        json!({
            "size": entry.digest.size_bytes(),
            "taskDurationMs": entry.build_time.as_millis() as u64,
            "tag": stored_headers(&entry).get(TAG),
        })
    };
    let mut artifacts = BTreeMap::new();
    for hash in hashes {
        let entry = context.find(&key(&hash)).await?;
        artifacts.insert(hash, entry.map_or(Value::Null, describe));
    }
    Ok(Json(artifacts).into_response())
}

fn stored_headers(entry: &Entry) -> BTreeMap<String, String> {
    serde_json::from_str(&entry.metadata).unwrap_or_default()
}

fn setup(setup: &Setup) -> String {
    // Turborepo uses no remote cache without a team and a token.
    let [open, close] = ["\"${BBB_TOKEN:-", "}\""].map(|text| setup.if_token(text));
    let url = setup.url(TOOL.name);
    let check = setup.unset_if_unusable(TOOL.name, "TURBO_TEAM TURBO_TOKEN");
    format!(
        "export TURBO_API={url} TURBO_TEAM=default TURBO_TOKEN={open}{NO_TOKEN}{close}\n{check}"
    )
}
