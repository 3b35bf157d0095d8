//! [`PageRequest`] is the argument of every web UI handler. It gives the request's parameters,
//! limits stores and rows to what the visitor may see, and builds the response as HTML or JSON.

use std::fmt::Display;
use std::str::FromStr;
use std::sync::Arc;

use axum::response::{IntoResponse, Redirect, Response};
use bbb_access::{Credential, Identities, cookies};
use bbb_html::{AccessLevel, LayoutContext, Page, Theme, Url, banner};
use bbb_row_index::RowIndex;
use bbb_rows::InstanceSet;
use bbb_store::{ActionCache, Stores};
use bytes::Bytes;
use http::HeaderMap;
use http::header::ACCEPT;
use http::uri::Authority;
use maud::{Html, html};
use serde::Serialize;

use crate::access::Visitor;
use crate::error::{Error, Result};
use crate::site::Site;

pub(crate) const THEME_COOKIE: &str = "bbb_theme";

/// What a handler returns.
pub(crate) type PageResult = Result<Response>;

/// A request that has passed the access rules.
#[derive(Clone)]
pub(crate) struct PageRequest {
    pub(crate) site: Arc<Site>,
    /// The host and port that the visitor asked for.
    pub(crate) host: Authority,
    /// When the request arrived, in Unix seconds.
    pub(crate) now: u64,
    /// The address without `.json`.
    pub(crate) url: Url,
    pub(crate) wants_json: bool,
    pub(crate) headers: HeaderMap,
    /// The body of a POST request.
    pub(crate) body: Bytes,
    pub(crate) visitor: Visitor,
    /// How much of the site the visitor may open.
    pub(crate) access_level: AccessLevel,
    /// The decoded values of the route's placeholders.
    pub(crate) params: Vec<(&'static str, String)>,
    /// Whether the page at a URL is open to visitors who may see only some instances. The router
    /// supplies this function, because it has the table of routes.
    pub(crate) is_filtered_by_instance: fn(&Url) -> bool,
}

impl PageRequest {
    /// The path segment at `{name}` in the route, or nothing if the route has none.
    pub(crate) fn param(&self, name: &str) -> &str {
        self.params.iter().find(|(key, _)| *key == name).map_or("", |(_, value)| value)
    }

    /// A query parameter, parsed. The error names the parameter.
    pub(crate) fn parsed<T: FromStr<Err: Display>>(&self, name: &str) -> Result<Option<T>> {
        let Some(text) = self.url.get(name) else { return Ok(None) };
        let refuse = |error| Error::bad_request(format!("Cannot read {name}={text}: {error}."));
        text.parse().map(Some).map_err(refuse)
    }

    /// A field of the posted form; empty if there is none.
    pub(crate) fn field(&self, name: &str) -> String {
        let form = Url::new(&format!("?{}", String::from_utf8_lossy(&self.body)));
        form.get(name).unwrap_or_default().to_owned()
    }

    /// Whether a browser asks for a page.
    pub(crate) fn wants_html(&self) -> bool {
        let accept = self.headers.get(ACCEPT).and_then(|value| value.to_str().ok());
        !self.wants_json && accept.is_some_and(|types| types.contains("text/html"))
    }

    /// The stores of an instance, if the visitor may read them.
    pub(crate) fn stores(&self, instance: &str) -> Result<Stores> {
        let name = instance.parse().map_err(|error| Error::bad_request(format!("{error}")))?;
        Ok(self.visitor.stores(&name)?)
    }

    /// The action cache as the clients of `scope` see it, if the visitor may see the instance's
    /// pages.
    pub(crate) fn results_of_scope(
        &self,
        instance: &str,
        scope: &str,
    ) -> Result<Arc<dyn ActionCache>> {
        let name = instance.parse().map_err(|error| Error::bad_request(format!("{error}")))?;
        Ok(self.visitor.results_of_scope(&name, scope)?)
    }

    /// The cluster's tokens and people.
    pub(crate) fn identities(&self) -> Result<&Identities> {
        let missing = || {
            Error::not_found(
                "This cluster has no identities",
                "Start the nodes with --policy, or without any flag for access.",
            )
        };
        Ok(self.site.gate.authenticator().identities().ok_or_else(missing)?)
    }

    /// Whether the visitor may see less than the whole cluster: at most a shared build or some
    /// instances. A build's pages then reveal nothing about other builds.
    pub(crate) fn is_restricted(&self) -> bool {
        matches!(self.access_level, AccessLevel::SharedBuildOnly | AccessLevel::Restricted { .. })
    }

    /// The instances that the visitor may see; `None` for the whole cluster.
    pub(crate) fn instances(&self) -> Option<InstanceSet> {
        self.is_restricted().then(|| self.visitor.limited_to_instances().unwrap_or_default())
    }

    /// The recorded rows that the visitor may see.
    pub(crate) fn index(&self) -> RowIndex {
        let index = &self.site.index;
        let index = self.instances().map_or_else(|| index.clone(), |it| index.restricted_to(it));
        if self.visitor.is_administrator() { index } else { index.without_audit() }
    }

    /// Whether the visitor may follow a link to this kind of page. Always false for a visitor with
    /// only a share link, which is valid for one build and not for a kind of page.
    pub(crate) fn may_open(&self, url: &Url) -> bool {
        match self.access_level {
            AccessLevel::SharedBuildOnly => false,
            AccessLevel::Restricted { .. } => (self.is_filtered_by_instance)(url),
            AccessLevel::Unrestricted | AccessLevel::SignedIn => true,
        }
    }

    /// A link; plain text if the visitor may not open it.
    pub(crate) fn link(&self, url: &Url, label: impl maud::ToHtml) -> Html {
        html! { @if self.may_open(url) { a href=(url) { (label) } } @else { (label) } }
    }

    /// The button that leads to a link that shares a build.
    pub(crate) fn share_button(&self, build: &str) -> Html {
        html! { @if !self.is_restricted() { a.button href=(Url::new("/share").join(build)) { "Share" } } }
    }

    /// Answers with `view` as JSON, or with the page that `draw` makes of it.
    pub(crate) fn respond<V: Serialize>(
        &self,
        view: &V,
        draw: impl FnOnce(&V) -> Page,
    ) -> PageResult {
        if self.wants_json {
            return Ok(axum::Json(view).into_response());
        }
        Ok(self.document(&draw(view), true))
    }

    /// Sends the visitor to another page, in the form that was asked for.
    pub(crate) fn redirect(&self, url: &Url) -> PageResult {
        let url = if self.wants_json { &url.json() } else { url };
        Ok(Redirect::to(&url.to_string()).into_response())
    }

    /// Responds with a page that has no JSON form.
    pub(crate) fn html(&self, page: &Page) -> Response {
        self.document(page, false)
    }

    /// Puts `page` into the site's layout. With `has_json`, the footer links to the JSON form.
    fn document(&self, page: &Page, has_json: bool) -> Response {
        let served_by =
            format!("Served by {} · version {}", self.site.node_name, self.site.version);
        let is_signed_in = self.access_level != AccessLevel::SharedBuildOnly
            && self.visitor.caller.credential() != Credential::None;
        let frame = LayoutContext {
            url: &self.url,
            theme: cookies(&self.headers, THEME_COOKIE)
                .next()
                .map(Theme::named)
                .unwrap_or_default(),
            access_level: self.access_level,
            identity: if is_signed_in { self.visitor.caller.name() } else { "" },
            banners: html! { @if self.access_level != AccessLevel::SharedBuildOnly { @for notice in self.site.notices() {
                // A restricted visitor gets only the title, because the details are about the whole
                // cluster.
                @if self.is_restricted() { (banner(notice.tone, &notice.title, "")) } @else { (notice) }
            } } },
            served_by: if self.is_restricted() { "" } else { &served_by },
            has_json,
        };
        axum::response::Html(page.document(&frame)).into_response()
    }
}
