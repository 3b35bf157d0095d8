//! The web UI's HTTP entry point. For each request it authenticates the visitor, checks `Host` and
//! `Origin`, finds the route, limits concurrency, enforces the route's [`Audience`], calls the
//! handler, and adds security headers.

use std::sync::{Arc, LazyLock};
use std::time::{Duration, UNIX_EPOCH};

use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use bbb_access::{Credential, Rights};
use bbb_html::{AccessLevel, Nav, Page, Url};
use http::header::{CACHE_CONTROL, CONTENT_TYPE, HOST};
use http::request::Parts;
use http::uri::Authority;
use http::{HeaderValue, Method, StatusCode};
use maud::html;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::access::Visitor;
use crate::error::Error;
use crate::request::{PageRequest, PageResult};
use crate::routes::{Audience, Routes};
use crate::site::Site;
use crate::{session, share_link};

/// How many pages are prepared at a time, and how long another request waits to be one of them.
const MAX_CONCURRENT_PAGES: usize = 16;
const MAX_PERMIT_WAIT: Duration = Duration::from_secs(5);
/// The time until a response begins. Downloads may last longer.
const MAX_ANSWER_TIME: Duration = Duration::from_secs(60);
const MAX_FORM_BYTES: usize = 64 << 10;

/// Every response gets those of these headers that it does not set itself.
const DEFAULT_HEADERS: [(&str, &str); 6] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; \
         connect-src 'self'; base-uri 'none'; form-action 'self'; frame-ancestors 'none'",
    ),
    ("x-content-type-options", "nosniff"),
    // Under `no-referrer`, browsers send `Origin: null` with the pages' own forms.
    ("referrer-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cache-control", "private, no-cache"),
];

static ROUTES: LazyLock<Routes> = LazyLock::new(all_routes);

/// Serves all pages.
pub fn router(site: Site) -> axum::Router {
    let server = Arc::new(WebServer {
        site: Arc::new(site),
        permits: Semaphore::new(MAX_CONCURRENT_PAGES),
        essential_permits: Semaphore::new(MAX_CONCURRENT_PAGES),
    });
    axum::Router::new()
        .fallback(move |http_request: Request| async move { server.serve(http_request).await })
}

/// Whether the page at `url` is open to visitors who may see only some instances.
fn is_filtered_by_instance(url: &Url) -> bool {
    let audience = ROUTES.find(&Method::GET, url.path()).map(|(route, _)| route.audience);
    matches!(audience, Some(Audience::SomeInstances | Audience::ShareLinks))
}

fn all_routes() -> Routes {
    let mut routes = Routes::default();
    routes.assets.extend([
        bbb_html::SITE_CSS,
        bbb_html::ansi::CSS,
        bbb_html::SITE_JS,
        bbb_html::ICON,
    ]);
    routes.essential(session::routes);
    routes.essential(crate::single_sign_on::routes);
    routes.essential(crate::tokens::routes);
    routes.essential(crate::cluster::routes);
    share_link::routes(&mut routes);
    crate::build_list::routes(&mut routes);
    crate::build::routes(&mut routes);
    crate::target::routes(&mut routes);
    crate::search::routes(&mut routes);
    crate::action::routes(&mut routes);
    crate::files::routes(&mut routes);
    crate::analytics::routes(&mut routes);
    routes
}

struct WebServer {
    site: Arc<Site>,
    permits: Semaphore,
    /// For the sign-in and cluster pages, which must load while other pages hold all `permits`.
    essential_permits: Semaphore,
}

impl WebServer {
    async fn serve(&self, http_request: Request) -> Response {
        let (Parts { method, uri, headers, extensions, .. }, body) = http_request.into_parts();
        let path = uri.path().strip_suffix(".json").unwrap_or(uri.path());
        let host = headers.get(HOST).and_then(|host| Authority::try_from(host.as_bytes()).ok());
        let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        let client = bbb_port::client::of(&headers, &extensions);
        let visitor = Visitor::of(&self.site.gate, &headers, &client, now).await;
        let mut request = PageRequest {
            site: Arc::clone(&self.site),
            host: uri.authority().cloned().or(host).unwrap_or(Authority::from_static("localhost")),
            url: Url::new(&format!("{path}?{}", uri.query().unwrap_or_default())),
            wants_json: path != uri.path(),
            access_level: visitor.access_level(),
            visitor,
            headers,
            now,
            body: bytes::Bytes::new(),
            params: Vec::new(),
            is_filtered_by_instance,
        };
        let result = timeout(MAX_ANSWER_TIME, self.dispatch(&method, &mut request, body)).await;
        let result = result.unwrap_or_else(|_| Err(busy("The page took too long")));
        let mut response = result.unwrap_or_else(|error| error_response(&request, &error));
        if request.visitor.caller.credential() != Credential::None {
            // Otherwise the browser's Back button would show the page after a sign-out.
            let no_store = HeaderValue::from_static("no-store");
            response.headers_mut().entry(CACHE_CONTROL).or_insert(no_store);
        }
        for (name, value) in DEFAULT_HEADERS {
            response.headers_mut().entry(name).or_insert(HeaderValue::from_static(value));
        }
        if !self.site.access.is_secure_context(&request.host) {
            // Browsers ignore this header outside a secure context, and log an error about it.
            response.headers_mut().remove("cross-origin-opener-policy");
        }
        response
    }

    async fn dispatch(&self, method: &Method, request: &mut PageRequest, body: Body) -> PageResult {
        if let Some(asset) = asset(&request.url) {
            return Ok(asset);
        }
        let access = &self.site.access;
        let sees_some_instances = request.visitor.limited_to_instances().is_some();
        // The `Host` check stops DNS rebinding. Such a request carries the attacker's host name and
        // thus none of our cookies, so only anonymous access needs the check.
        let has_anonymous_access = request.visitor.caller.credential() == Credential::None
            && (sees_some_instances || !request.is_restricted());
        let is_own_machine = request.visitor.caller.is_own_machine();
        if has_anonymous_access && !access.allows_host(&request.host, is_own_machine) {
            // The error page then shows no navigation, notices or node name.
            request.access_level = AccessLevel::SharedBuildOnly;
            return Err(forbidden("Unknown host name"));
        }
        // The OpenID issuer posts to the callback from another origin. That POST only redirects, so
        // it is exempt from the CSRF check.
        let needs_origin_check =
            !method.is_safe() && request.url.path() != crate::single_sign_on::CALLBACK;
        if needs_origin_check && !access.allows_origin(&request.headers, &request.host) {
            return Err(forbidden("The form came from another site"));
        }
        let Some((route, params)) = ROUTES.find(method, request.url.path()) else {
            return if request.is_restricted() {
                session::refuse(request, Rights::PAGES)
            } else {
                Err(unknown_page())
            };
        };
        request.params = params;
        if !method.is_safe() {
            let too_large =
                |_| Error::bad_request(format!("A form may have {MAX_FORM_BYTES} bytes."));
            request.body = to_bytes(body, MAX_FORM_BYTES).await.map_err(too_large)?;
        }
        let permits = if route.is_essential { &self.essential_permits } else { &self.permits };
        let permit = timeout(MAX_PERMIT_WAIT, permits.acquire()).await;
        let _permit = permit.map_err(|_| busy("Too many pages are loading"))?;
        let handle = || route.handler.handle(request.clone());
        match route.audience {
            Audience::Anyone => handle().await,
            Audience::Administrators => {
                request.identities()?;
                let is_admin = request.visitor.is_administrator();
                if is_admin { handle().await } else { session::refuse(request, Rights::ADMIN) }
            }
            _ if !request.is_restricted() => handle().await,
            Audience::ShareLinks => share_link::serve_restricted(request, &*route.handler).await,
            Audience::SomeInstances if sees_some_instances => handle().await,
            Audience::AllInstances if sees_some_instances && route.pattern == "/" => {
                request.redirect(&crate::urls::build_list())
            }
            Audience::SomeInstances | Audience::AllInstances => {
                session::refuse(request, Rights::PAGES)
            }
        }
    }
}

fn asset(url: &Url) -> Option<Response> {
    let name = url.path().strip_prefix("/assets/")?;
    let asset = ROUTES.assets.iter().find(|asset| asset.name == name)?;
    // During an upgrade, a page of another release may ask for its version of the file. The browser
    // must not cache this node's version under that URL.
    let is_current = url.to_string() == asset.url();
    let caching = if is_current { "max-age=31536000, immutable" } else { "no-cache" };
    let headers = [(CONTENT_TYPE, asset.content_type()), (CACHE_CONTROL, caching)];
    Some((headers, asset.text).into_response())
}

fn unknown_page() -> Error {
    let pages = ROUTES.entry_paths().join(", ");
    let others = "/cluster, /distrust, /healthz and /metrics";
    Error::not_found(
        "No such page",
        format!(
            "The pages are {pages}. A node also has {others}. A build is at /i/ID, so --bes_results_url ends in /i/."
        ),
    )
}

fn forbidden(title: &str) -> Error {
    let detail = "If the web UI is behind a proxy or has a DNS name, start the node with \
                  --public_url set to the address in your browser.";
    Error::new(StatusCode::FORBIDDEN, title, detail)
}

fn busy(title: &str) -> Error {
    let detail = "The node or its bucket is busy. Try again in a moment.";
    Error::new(StatusCode::SERVICE_UNAVAILABLE, title, detail)
}

fn error_response(request: &PageRequest, error: &Error) -> Response {
    let response = if request.wants_json {
        axum::Json(error).into_response()
    } else if request.wants_html() {
        let page = Page::new(Nav::None, &error.title).body(html! {
            p.muted { (error.detail) }
            @if request.access_level != AccessLevel::SharedBuildOnly {
                div.row { a.button href="/i" { "All builds" } a.button href="/search" { "Search" } }
            }
        });
        request.html(&page)
    } else {
        format!("{}. {}\n", error.title, error.detail).into_response()
    };
    (error.status, response).into_response()
}

#[cfg(test)]
mod tests;
