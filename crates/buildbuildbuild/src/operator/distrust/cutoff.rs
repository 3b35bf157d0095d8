//! The route `/distrust`, for the cutoff time before which all action results are cache misses. GET
//! shows the cutoff, PUT raises it to the time in the body, and DELETE withdraws it.

use std::{sync::Arc, time::SystemTime};

use axum::{
    Extension, Router,
    extract::{DefaultBodyLimit, State},
    http::{Extensions, HeaderMap, StatusCode},
    routing::get,
};
use bbb_access::Audit;
use bbb_distrust::{
    Distrust,
    cutoff_time::{self, parse_past},
};
use bbb_port::client;
use bbb_rows::AuditEvent;

use crate::operator::{confirmation::Propagation, route_rules::caller};

/// The largest request body. It holds one time.
const MAX_BODY_BYTES: usize = 256;

type TextResponse = Result<String, (StatusCode, String)>;

/// Clients that may not write results (`client_results` is false) may not bring distrusted ones
/// back either.
pub(crate) fn routes(distrust: Arc<Distrust>, audit: Audit, client_results: bool) -> Router {
    let methods = get(show).put(raise).layer(DefaultBodyLimit::max(MAX_BODY_BYTES));
    let methods = if client_results { methods.delete(clear) } else { methods.delete(forbidden) };
    Router::new().route("/distrust", methods).with_state((distrust, audit))
}

async fn show(State((distrust, _)): State<(Arc<Distrust>, Audit)>) -> String {
    tokio::join!(distrust.refresh_if_old(), distrust.shortcut_bans.refresh_if_old());
    distrust.describe() + "\n"
}

async fn raise(
    State((distrust, audit)): State<(Arc<Distrust>, Audit)>,
    Extension(propagation): Extension<Propagation>,
    headers: HeaderMap,
    extensions: Extensions,
    body: String,
) -> TextResponse {
    let time = parse_body(&body)?;
    let stored = distrust.raise_cutoff(time, &client::of(&headers, &extensions)).await;
    let detail =
        audit_detail(&format!("all results before {}", cutoff_time::format(time)), &stored);
    audit.record(&caller(&extensions), AuditEvent::Distrust, &detail).await;
    respond(&distrust, &propagation, stored).await
}

/// Parses a request body: `now`, or a time in the past.
pub(super) fn parse_body(body: &str) -> Result<SystemTime, (StatusCode, String)> {
    let now = SystemTime::now();
    let time =
        if body.trim().eq_ignore_ascii_case("now") { Ok(now) } else { parse_past(body, now) };
    time.map_err(|what| (StatusCode::BAD_REQUEST, format!("{body:?}: {what}\n")))
}

async fn clear(
    State((distrust, audit)): State<(Arc<Distrust>, Audit)>,
    Extension(propagation): Extension<Propagation>,
    headers: HeaderMap,
    extensions: Extensions,
) -> TextResponse {
    let stored = distrust.clear_cutoff(&client::of(&headers, &extensions)).await;
    let detail = audit_detail("withdrawn for all results", &stored);
    audit.record(&caller(&extensions), AuditEvent::Distrust, &detail).await;
    respond(&distrust, &propagation, stored).await
}

/// A change whose write has failed is audited too, because the write may still take effect.
fn audit_detail(change: &str, stored: &anyhow::Result<()>) -> String {
    let doubt = if stored.is_ok() { "" } else { " (the store did not confirm this)" };
    format!("{change}{doubt}")
}

async fn forbidden() -> (StatusCode, &'static str) {
    (StatusCode::FORBIDDEN, "clients cannot withdraw the cutoff here (--client_results=false)\n")
}

async fn respond(
    distrust: &Distrust,
    propagation: &Propagation,
    stored: anyhow::Result<()>,
) -> TextResponse {
    stored.map_err(|error| (StatusCode::SERVICE_UNAVAILABLE, format!("{error:#}\n")))?;
    Ok(distrust.describe() + "\n" + &propagation.confirm().await)
}
