//! The way of a request: checks, route, access rule, handler, response headers.

use std::sync::Arc;

use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use bbb_html::{Reader, Url};
use http::StatusCode;

use crate::routes::Routes;
use crate::site::Site;
use crate::visit::Visit;

fn all_routes() -> Routes {
    let mut routes = Routes::default();
    routes.assets.extend([bbb_html::SITE_CSS, bbb_html::SITE_JS, bbb_html::ICON]);
    routes
}

/// Serves all pages.
pub fn router(site: Site) -> axum::Router {
    let site = Arc::new(site);
    let routes = Arc::new(all_routes());
    axum::Router::new().fallback(move |request| async move { serve(site, &routes, request).await })
}

async fn serve(site: Arc<Site>, routes: &Routes, request: Request) -> Response {
    let (head, _) = request.into_parts();
    let path = head.uri.path().trim_end_matches(".json");
    let Some((route, params)) = routes.find(&head.method, path) else {
        return StatusCode::NOT_FOUND.into_response();
    };
    let visit = Visit {
        site,
        url: Url::new(&format!("{path}?{}", head.uri.query().unwrap_or_default())),
        wants_json: path != head.uri.path(),
        headers: head.headers,
        body: bytes::Bytes::new(),
        reader: Reader::Member,
        params,
    };
    let answer = route.handler.handle(visit).await;
    answer.unwrap_or_else(|error| (error.status, axum::Json(error)).into_response())
}
