//! The route `/distrust`: GET shows the cutoff, PUT raises it to the time in the body, DELETE withdraws it.

use std::{sync::Arc, time::SystemTime};

use axum::{
    Router,
    extract::{DefaultBodyLimit, State},
    http::{Extensions, HeaderMap, StatusCode},
    routing::get,
};
use bbb_port::client;

use super::{
    cutoff::{Cutoff, MAX_AGE},
    time::parse_past,
};

/// The largest request body. It holds one time.
const MAX_BODY_BYTES: usize = 256;

type TextResponse = Result<String, (StatusCode, String)>;

/// Clients that may not write results (`client_results` is false) may not bring distrusted ones back either.
pub(crate) fn routes(cutoff: Arc<Cutoff>, client_results: bool) -> Router {
    let methods = get(show).put(raise).layer(DefaultBodyLimit::max(MAX_BODY_BYTES));
    let methods = if client_results { methods.delete(clear) } else { methods.delete(forbidden) };
    Router::new().route("/distrust", methods).with_state(cutoff)
}

async fn show(State(cutoff): State<Arc<Cutoff>>) -> String {
    cutoff.refresh_if_old().await;
    cutoff.describe() + "\n"
}

async fn raise(
    State(cutoff): State<Arc<Cutoff>>,
    headers: HeaderMap,
    extensions: Extensions,
    body: String,
) -> TextResponse {
    let now = SystemTime::now();
    let time =
        if body.trim().eq_ignore_ascii_case("now") { Ok(now) } else { parse_past(&body, now) };
    let time = time.map_err(|what| (StatusCode::BAD_REQUEST, format!("{body:?}: {what}\n")))?;
    respond(&cutoff, cutoff.raise(time, &client::of(&headers, &extensions)).await)
}

async fn clear(
    State(cutoff): State<Arc<Cutoff>>,
    headers: HeaderMap,
    extensions: Extensions,
) -> TextResponse {
    respond(&cutoff, cutoff.clear(&client::of(&headers, &extensions)).await)
}

async fn forbidden() -> (StatusCode, &'static str) {
    (StatusCode::FORBIDDEN, "clients cannot withdraw the cutoff here (--client_results=false)\n")
}

fn respond(cutoff: &Cutoff, stored: anyhow::Result<()>) -> TextResponse {
    stored.map_err(|error| (StatusCode::SERVICE_UNAVAILABLE, format!("{error:#}\n")))?;
    let mut text = cutoff.describe();
    if cutoff.is_shared() {
        text += &format!(" The bucket's other nodes follow within {} s.", MAX_AGE.as_secs());
    }
    Ok(text + "\n")
}
