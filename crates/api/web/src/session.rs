//! The web UI's cookie handlers: sign-in and sign-out, share links that open one build without a
//! sign-in, and the colour theme. Also the response to a visitor who lacks a permission.

use std::time::Duration;

use axum::response::{IntoResponse, Response};
use bbb_access::{Credential, Rights, SESSION_COOKIE, TOKEN_HEADER, cookies};
use bbb_html::{Nav, Page, Tabs, Theme, Tone, Url, banner, command, format};
use bbb_rows::AuditEvent;
use http::header::SET_COOKIE;
use http::{Method, StatusCode};
use maud::html;
use serde::Serialize;

use crate::access::Visitor;
use crate::error::Error;
use crate::request::{PageRequest, PageResult, THEME_COOKIE};
use crate::routes::{Audience, Handler, Routes};
use crate::urls;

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
    routes.add(Method::GET, "/login", Audience::Anyone, sign_in_page);
    routes.get("/share/{id}", share);
}

/// Runs `handler` for a visitor who may not see the whole cluster, but has a share link for the
/// build `{id}` or may see some instances, and refuses any other.
pub(crate) async fn serve_restricted(request: &PageRequest, handler: &dyn Handler) -> PageResult {
    let with_share_token = |token: &str| {
        let visitor =
            Visitor::from_share_link(&request.site.gate, token, request.param("id"), request.now)?;
        Some(PageRequest { visitor, ..request.clone() })
    };
    let cookie_tokens = || cookies(&request.headers, SHARE_COOKIE);
    if let Some(token) = request.url.get("share")
        && let Some(authorized) = with_share_token(token)
    {
        // The cookie opens the build's other pages, whose links carry no token.
        let mut tokens = vec![token];
        tokens
            .extend(cookie_tokens().filter(|other| *other != token).take(MAX_SHARES_IN_COOKIE - 1));
        let page = handler.handle(authorized).await?;
        return with_cookie(request, page, SHARE_COOKIE, &tokens.join("."), MAX_SHARE_DAYS);
    }
    if let Some(authorized) = cookie_tokens().find_map(with_share_token) {
        return handler.handle(authorized).await;
    }
    if request.visitor.limited_to_instances().is_some() {
        return handler.handle(request.clone()).await;
    }
    refuse(request, Rights::PAGES)
}

/// For a visitor who lacks `needed`: the sign-in form for a browser, an error for a program.
pub(crate) fn refuse(request: &PageRequest, needed: Rights) -> PageResult {
    let Visitor { caller, rejection, .. } = &request.visitor;
    let audit = |reason: &str| {
        request.site.gate.audit().record_refusal(
            caller,
            needed,
            "",
            &format!("{}: {reason}", request.url.path()),
        );
    };
    let (status, title, problem) = match rejection {
        Some(bbb_access::Error::Invalid(why)) => {
            (StatusCode::UNAUTHORIZED, "Not signed in", Some(format!("Refused: {why}")))
        }
        Some(fault) => return Err(fault.clone().into()),
        None if caller.credential() == Credential::None => {
            (StatusCode::UNAUTHORIZED, "Not signed in", None)
        }
        None => {
            let lack = format!(
                "{} lacks the right {needed} in all instances, which this page needs",
                caller.name()
            );
            (StatusCode::FORBIDDEN, "Not allowed", Some(lack))
        }
    };
    problem.iter().for_each(|problem| audit(problem));
    if !request.wants_html() {
        let name = header_name(request);
        let advice = || format!("Send the header {name}; with curl: -H '{name}: VALUE'");
        return Err(Error::new(status, title, problem.unwrap_or_else(advice) + "."));
    }
    let stale_link =
        request.url.get("share").map(|_| "This link has expired or is not for this page");
    let form =
        sign_in_form(request, &request.url.without("share"), stale_link.or(problem.as_deref()));
    Ok((status, form).into_response())
}

/// The header whose value signs a visitor in.
fn header_name(request: &PageRequest) -> &str {
    let authenticator = request.site.gate.authenticator();
    authenticator
        .sign_in_header_name()
        .filter(|_| authenticator.identities().is_none())
        .unwrap_or(TOKEN_HEADER)
}

fn sign_in_form(request: &PageRequest, next: &Url, problem: Option<&str>) -> Response {
    let identities = request.identities().ok();
    let has_single_sign_on = identities.is_some_and(|identities| identities.has_sign_in());
    let page = Page::new(Nav::None, "Sign in").body(html! {
        form.stack.narrow method="post" action="/login" {
            @if let Some(problem) = problem { (banner(Tone::Bad, problem, "")) }
            @if has_single_sign_on {
                a.button.primary href=(Url::new("/login/start").with("next", next)) { "Use single sign-on" }
            }
            p.muted {
                @if has_single_sign_on { "Or enter" } @else { "Enter" }
                " the value that your build tool sends to this cluster. With Bazel, look for "
                code { "--remote_header" } " in your " code { ".bazelrc" } "."
            }
            input type="hidden" name="next" value=(next);
            label {
                span { @if identities.is_some() { "Token" } @else { "Value of " (header_name(request)) } }
                input type="password" name="value" autocomplete="current-password" required autofocus;
            }
            button.primary[!has_single_sign_on] { "Sign in" }
        }
    });
    (StatusCode::UNAUTHORIZED, request.html(&page)).into_response()
}

/// With a policy file, also a visitor who may see the pages without a credential can sign in.
async fn sign_in_page(request: PageRequest) -> PageResult {
    let is_anonymous = request.visitor.caller.credential() == Credential::None;
    if is_anonymous && (request.is_restricted() || request.identities().is_ok()) {
        return Ok(sign_in_form(&request, &Url::new("/"), None));
    }
    request.redirect(&Url::new("/"))
}

async fn sign_in(request: PageRequest) -> PageResult {
    let next = Url::new(&request.field("next"));
    let gate = &request.site.gate;
    let caller = &request.visitor.caller;
    let typed = request.field("value");
    let expires = request.now + (DAY * SESSION_DAYS).as_secs();
    // The typed text is tried as the value of the node's required header, then as a token. A node
    // that has neither needs no sign-in.
    let session = match (gate.authenticator().sign_in(&typed, expires), request.identities()) {
        (Some(session), _) => {
            gate.audit()
                .record(caller, AuditEvent::SignedIn, "browser, with the value of a header")
                .await;
            Ok(session)
        }
        (None, Ok(identities)) => identities.sign_in_with_token(caller, &typed, expires).await,
        (None, Err(_)) if gate.authenticator().sign_in_header_name().is_none() => {
            return request.redirect(&next);
        }
        (None, Err(_)) => Err(bbb_access::Error::Invalid("the value is not correct".to_owned())),
    };
    match session {
        Ok(session) => {
            with_cookie(&request, request.redirect(&next)?, SESSION_COOKIE, &session, SESSION_DAYS)
        }
        Err(bbb_access::Error::Invalid(why)) => {
            gate.audit().record_refusal(caller, Rights::NONE, "", &format!("/login: {why}"));
            Ok(sign_in_form(&request, &next, Some("That value is not correct")))
        }
        Err(fault) => Err(fault.into()),
    }
}

async fn sign_out(request: PageRequest) -> PageResult {
    if let (Ok(identities), Credential::TokenSession(_)) =
        (request.identities(), request.visitor.caller.credential())
    {
        identities.sign_out(&request.visitor.caller, &request.headers).await?;
    }
    with_cookie(&request, request.redirect(&Url::new("/"))?, SESSION_COOKIE, "", 0)
}

async fn set_theme(request: PageRequest) -> PageResult {
    let back = request.redirect(&Url::new(&request.field("next")))?;
    with_cookie(
        &request,
        back,
        THEME_COOKIE,
        Theme::named(&request.field("theme")).name(),
        THEME_DAYS,
    )
}

fn with_cookie(
    request: &PageRequest,
    response: Response,
    name: &str,
    value: &str,
    days: u32,
) -> PageResult {
    let cookie = request.site.access.cookie(name, value, DAY * days);
    Ok(([(SET_COOKIE, cookie)], response).into_response())
}

#[derive(Serialize)]
struct ShareLink {
    url: String,
    /// Null where the pages need no sign-in, and the link is the build's plain address.
    expires_ms: Option<i64>,
}

async fn share(request: PageRequest) -> PageResult {
    let id = request.param("id");
    let days = request.parsed("days")?.unwrap_or(DEFAULT_SHARE_DAYS);
    if !(1..=MAX_SHARE_DAYS).contains(&days) {
        return Err(Error::bad_request(format!("A link can last 1 to {MAX_SHARE_DAYS} days.")));
    }
    let access = &request.site.access;
    let expires = request.now + (DAY * days).as_secs();
    let token = request.visitor.share_link_token(id, expires);
    let path = urls::build(id).with("share", token.as_deref().unwrap_or_default());
    let link = ShareLink {
        url: format!("{}{path}", access.base_url(&request.host)),
        expires_ms: token.map(|_| expires as i64 * 1000),
    };
    request.respond(&link, |link| draw_share(&request, link, days))
}

fn draw_share(request: &PageRequest, link: &ShareLink, chosen_days: u32) -> Page {
    let id = request.param("id");
    let mut lifetimes = Tabs::new();
    for days in [1, DEFAULT_SHARE_DAYS, 30, MAX_SHARE_DAYS] {
        let label = format::plural(days.into(), "day");
        lifetimes = lifetimes.tab(&label, &request.url.with("days", days), days == chosen_days);
    }
    let page = Page::new(Nav::Builds, "Share this build").crumb("Builds", &urls::build_list());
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
            @if request.site.access.client_certificates {
                p.muted { "The reader needs a client certificate to connect." }
            }
        }
    })
}
