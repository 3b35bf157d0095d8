//! Single sign-on (SSO) with the policy file's OpenID Connect issuer: the redirect to the issuer,
//! the callback, and the page on which a signed-in user approves a terminal.
//!
//! The `login` command generates a token and prints a link with the token's hash, so the browser
//! may be on any machine.

use std::time::Duration;

use axum::response::{AppendHeaders, IntoResponse as _, Redirect};
use bbb_access::{Rights, SESSION_COOKIE, TokenHash, cookies};
use bbb_html::{Nav, Page, Tone, Url, banner, format};
use http::header::SET_COOKIE;
use http::{Method, StatusCode};
use maud::html;
use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

use crate::error::{Error, Result};
use crate::request::{PageRequest, PageResult};
use crate::routes::{Audience, Routes};

/// Holds the secret of a sign-in and, after a dot, the page to return to.
const PENDING_SIGN_IN_COOKIE: &str = "bbb_sign_in";
/// How long a person may take at the issuer.
const PENDING_SIGN_IN_LIFETIME: Duration = Duration::from_mins(15);
pub(crate) const CALLBACK: &str = "/login/callback";
/// Each field that the issuer posts is cut to this length before it goes into the redirect's URL.
const MAX_FIELD_BYTES: usize = 8 << 10;

pub(crate) fn routes(routes: &mut Routes) {
    routes.add(Method::GET, "/login/start", Audience::Anyone, start);
    routes.add(Method::GET, CALLBACK, Audience::Anyone, callback);
    routes.add(Method::POST, CALLBACK, Audience::Anyone, posted_callback);
    routes.add(Method::GET, "/login/terminal/{hash}", Audience::Anyone, confirm_terminal_page);
    routes.add(Method::POST, "/login/terminal/{hash}", Audience::Anyone, approve_terminal);
}

fn callback_url(request: &PageRequest) -> String {
    request.site.access.base_url(&request.host) + CALLBACK
}

async fn start(request: PageRequest) -> PageResult {
    let (url, secret) = request.identities()?.begin_sign_in(&callback_url(&request)).await?;
    let next = utf8_percent_encode(request.url.get("next").unwrap_or("/"), NON_ALPHANUMERIC);
    let cookie = request.site.access.cookie(
        PENDING_SIGN_IN_COOKIE,
        &format!("{secret}.{next}"),
        PENDING_SIGN_IN_LIFETIME,
    );
    Ok(([(SET_COOKIE, cookie)], Redirect::to(&url)).into_response())
}

/// With `response_mode=form_post`, the issuer's page posts the answer. Browsers send no cookie with
/// a form of another site, but they do after this redirect.
async fn posted_callback(request: PageRequest) -> PageResult {
    let pass_on = |url: Url, name| {
        let value = request.field(name);
        url.with(name, &value[..value.floor_char_boundary(MAX_FIELD_BYTES)])
    };
    let fields = ["state", "code", "error", "error_description"];
    request.redirect(&fields.into_iter().fold(Url::new(CALLBACK), pass_on))
}

async fn callback(request: PageRequest) -> PageResult {
    let mut cookie_parts = cookies(&request.headers, PENDING_SIGN_IN_COOKIE);
    let secret = cookie_parts.next().unwrap_or_default();
    let next =
        Url::new(&percent_decode_str(cookie_parts.next().unwrap_or_default()).decode_utf8_lossy());
    let identities = request.identities()?;
    let caller = &request.visitor.caller;
    let parameter = |name| request.url.get(name);
    let outcome =
        identities.finish_sign_in(caller, &callback_url(&request), secret, parameter).await;
    let (session, lifetime) = outcome.map_err(|error| {
        request.site.gate.audit().record_refusal(
            caller,
            Rights::NONE,
            "",
            &format!("{CALLBACK}: {error}"),
        );
        let error = Error::from(error);
        match error.status {
            StatusCode::BAD_REQUEST => {
                Error::new(StatusCode::FORBIDDEN, "Not signed in", error.detail)
            }
            _ => error,
        }
    })?;
    let access = &request.site.access;
    let cookies = AppendHeaders([
        (SET_COOKIE, access.cookie(SESSION_COOKIE, &session, lifetime)),
        (SET_COOKIE, access.cookie(PENDING_SIGN_IN_COOKIE, "", Duration::ZERO)),
    ]);
    Ok((cookies, request.redirect(&next)?).into_response())
}

fn terminal_hash(request: &PageRequest) -> Result<TokenHash> {
    TokenHash::parse(request.param("hash"))
        .ok_or_else(|| Error::bad_request("Copy the whole link from the terminal."))
}

async fn confirm_terminal_page(request: PageRequest) -> PageResult {
    let hash = terminal_hash(&request)?;
    let caller = &request.visitor.caller;
    let sign_in = Url::new("/login/start").with("next", &request.url);
    let Some(until) = request.identities()?.signed_in_until(caller) else {
        return request.redirect(&sign_in);
    };
    let page = Page::new(Nav::None, "Sign in a terminal").body(html! {
        form.stack.narrow method="post" action=(request.url) {
            p { "The terminal that shows the code " code { (hash.id()) } " will act as " strong { (caller.name()) } "." }
            p.muted {
                "Its sign-in ends with that of this browser, at " (format::time(until.cast_signed().saturating_mul(1000))) ". "
                a href=(sign_in) { "Sign in again" } " first to make it last longer."
            }
            (banner(Tone::Warn, "Go on only if you have just run login yourself", "If somebody sent you this link, they would get your rights."))
            button.primary { "My terminal shows this code" }
        }
    });
    Ok(request.html(&page))
}

async fn approve_terminal(request: PageRequest) -> PageResult {
    request
        .identities()?
        .approve_terminal(&request.visitor.caller, terminal_hash(&request)?)
        .await?;
    let page = Page::new(Nav::None, "The terminal is signed in")
        .body(html! { p { "You can close this page." } });
    Ok(request.html(&page))
}
