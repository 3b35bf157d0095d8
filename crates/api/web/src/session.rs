//! The pages that set cookies: signing in and out, share links, and the theme.

use std::time::Duration;

use axum::response::{IntoResponse, Response};
use bbb_access::{SESSION_COOKIE, cookies};
use bbb_html::{Nav, Page, Tabs, Theme, Tone, Url, banner, command, format};
use http::header::SET_COOKIE;
use http::{Method, StatusCode};
use maud::html;
use serde::Serialize;

use crate::access::Visitor;
use crate::error::Error;
use crate::routes::{Audience, Handler, Routes};
use crate::urls;
use crate::visit::{Answer, THEME_COOKIE, Visit};

const SHARE_COOKIE: &str = "bbb_share";

const DAY: Duration = Duration::from_secs(86_400);
const SESSION_DAYS: u32 = 30;
const THEME_DAYS: u32 = 365;
const DEFAULT_SHARE_DAYS: u32 = 7;
const MAX_SHARE_DAYS: u32 = 90;
/// How many shared builds a browser remembers. Opening a link again brings its build back.
const MAX_SHARES_IN_COOKIE: usize = 10;

pub(crate) fn routes(routes: &mut Routes) {
    routes.add(Method::POST, "/login", Audience::Anyone, sign_in);
    routes.add(Method::POST, "/logout", Audience::Anyone, sign_out);
    routes.add(Method::POST, "/theme", Audience::Anyone, set_theme);
    routes.get("/login", |visit: Visit| async move { visit.redirect(&Url::new("/")) });
    routes.get("/share/{id}", share);
}

/// Runs `handler` for a guest who has a share link for the build `{id}`, and refuses any other.
pub(crate) async fn admit_guest(visit: &Visit, header_name: &str, handler: &dyn Handler) -> Answer {
    let as_guest = |token: &str| {
        let visitor = Visitor::guest(&visit.site.gate, token, visit.param("id"), visit.now)?;
        Some(Visit { visitor, ..visit.clone() })
    };
    let remembered = || cookies(&visit.headers, SHARE_COOKIE);
    if let Some(token) = visit.url.get("share")
        && let Some(guest) = as_guest(token)
    {
        // The cookie opens the build's other pages, whose links carry no token.
        let mut tokens = vec![token];
        tokens.extend(remembered().filter(|other| *other != token).take(MAX_SHARES_IN_COOKIE - 1));
        let page = handler.handle(guest).await?;
        return with_cookie(visit, page, SHARE_COOKIE, &tokens.join("."), MAX_SHARE_DAYS);
    }
    if let Some(guest) = remembered().find_map(as_guest) {
        return handler.handle(guest).await;
    }
    refuse(visit, header_name)
}

/// The sign-in form for a browser, an error for a program.
pub(crate) fn refuse(visit: &Visit, header_name: &str) -> Answer {
    if !visit.wants_html() {
        let detail =
            format!("Send the header {header_name}; with curl: -H '{header_name}: VALUE'.");
        return Err(Error::new(StatusCode::UNAUTHORIZED, "Not signed in", detail));
    }
    let problem = visit.url.get("share").map(|_| "This link has expired or is not for this page");
    Ok(sign_in_form(visit, header_name, &visit.url.without("share"), problem))
}

fn sign_in_form(visit: &Visit, header_name: &str, next: &Url, problem: Option<&str>) -> Response {
    let page = Page::new(Nav::None, "Sign in").body(html! {
        form.stack.narrow method="post" action="/login" {
            @if let Some(problem) = problem { (banner(Tone::Bad, problem, "")) }
            p.muted {
                "Enter the value that your build tool sends to this cluster. With Bazel, look for "
                code { "--remote_header" } " in your " code { ".bazelrc" } "."
            }
            input type="hidden" name="next" value=(next);
            label {
                span { "Value of " (header_name) }
                input type="password" name="value" autocomplete="current-password" required autofocus;
            }
            button.primary { "Sign in" }
        }
    });
    (StatusCode::UNAUTHORIZED, visit.html(&page, false)).into_response()
}

async fn sign_in(visit: Visit) -> Answer {
    let next = Url::new(&visit.field("next"));
    let authenticator = visit.site.gate.authenticator();
    let Some(header_name) = authenticator.sign_in_header_name() else {
        return visit.redirect(&next);
    };
    let expires = visit.now + (DAY * SESSION_DAYS).as_secs();
    let Some(token) = authenticator.sign_in(&visit.field("value"), expires) else {
        return Ok(sign_in_form(&visit, header_name, &next, Some("That value is not correct")));
    };
    with_cookie(&visit, visit.redirect(&next)?, SESSION_COOKIE, &token, SESSION_DAYS)
}

async fn sign_out(visit: Visit) -> Answer {
    with_cookie(&visit, visit.redirect(&Url::new("/"))?, SESSION_COOKIE, "", 0)
}

async fn set_theme(visit: Visit) -> Answer {
    let back = visit.redirect(&Url::new(&visit.field("next")))?;
    with_cookie(&visit, back, THEME_COOKIE, Theme::named(&visit.field("theme")).name(), THEME_DAYS)
}

fn with_cookie(visit: &Visit, response: Response, name: &str, value: &str, days: u32) -> Answer {
    let cookie = visit.site.access.cookie(name, value, DAY * days);
    Ok(([(SET_COOKIE, cookie)], response).into_response())
}

#[derive(Serialize)]
struct ShareLink {
    url: String,
    /// Null where the pages need no sign-in, and the link is the build's plain address.
    expires_ms: Option<i64>,
}

async fn share(visit: Visit) -> Answer {
    let id = visit.param("id");
    let days = visit.parsed("days")?.unwrap_or(DEFAULT_SHARE_DAYS);
    if !(1..=MAX_SHARE_DAYS).contains(&days) {
        return Err(Error::bad_request(format!("A link can last 1 to {MAX_SHARE_DAYS} days.")));
    }
    let access = &visit.site.access;
    let expires = visit.now + (DAY * days).as_secs();
    let token = visit.visitor.share(id, expires);
    let path = urls::build(id).with("share", token.as_deref().unwrap_or_default());
    let link = ShareLink {
        url: format!("{}{path}", access.base_url(&visit.host)),
        expires_ms: token.map(|_| expires as i64 * 1000),
    };
    visit.answer(&link, |link| draw_share(&visit, link, days))
}

fn draw_share(visit: &Visit, link: &ShareLink, chosen_days: u32) -> Page {
    let id = visit.param("id");
    let mut lifetimes = Tabs::new();
    for days in [1, DEFAULT_SHARE_DAYS, 30, MAX_SHARE_DAYS] {
        let label = format::plural(days.into(), "day");
        lifetimes = lifetimes.tab(&label, &visit.url.with("days", days), days == chosen_days);
    }
    let page = Page::new(Nav::Builds, "Share this build").crumb("Builds", &urls::history());
    page.crumb(format::short(id), &urls::build(id)).body(html! {
        div.stack {
            @if let Some(expires_ms) = link.expires_ms {
                p {
                    "Until " (format::time(expires_ms)) ", this link opens the build with its log, "
                    "tests and files, without signing in. It opens nothing else."
                }
                (lifetimes.segmented("Valid for"))
            } @else {
                p { "These pages need no sign-in. Whoever can connect to the node can open this build and every other." }
            }
            (command(&link.url))
            @if visit.site.access.client_certificates {
                p.muted { "The reader needs a client certificate to connect." }
            }
        }
    })
}
