//! The web UI's cookie handlers: sign-in, sign-out and the colour theme. Also the response to a
//! visitor who lacks a permission.

use std::time::Duration;

use axum::response::{IntoResponse, Response};
use bbb_access::{Credential, INVITE_COMMAND, PolicySource, Rights, SESSION_COOKIE, TOKEN_HEADER};
use bbb_html::{AccessLevel, Nav, Page, Theme, Tone, Url, banner, command};
use bbb_rows::AuditEvent;
use http::header::SET_COOKIE;
use http::{Method, StatusCode};
use maud::html;
use tokio::time::timeout;

use crate::access::Visitor;
use crate::error::Error;
use crate::request::{PageRequest, PageResult, THEME_COOKIE};
use crate::routes::{Audience, Routes};

pub(crate) const DAY: Duration = Duration::from_secs(86_400);
const SESSION_DAYS: u32 = 30;
const THEME_DAYS: u32 = 365;
const MAX_SIGN_OUT_WAIT: Duration = Duration::from_secs(20);

pub(crate) fn routes(routes: &mut Routes) {
    routes.add(Method::POST, "/login", Audience::Anyone, sign_in);
    routes.add(Method::POST, "/logout", Audience::Anyone, sign_out);
    routes.add(Method::POST, "/theme", Audience::Anyone, set_theme);
    routes.add(Method::GET, "/login", Audience::Anyone, sign_in_page);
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
                "{} lacks the permission {needed} in all instances, which this page needs",
                caller.name()
            );
            (StatusCode::FORBIDDEN, "Not allowed", Some(lack))
        }
    };
    problem.iter().for_each(|problem| audit(problem));
    if !request.wants_html() {
        let name = header_name(request);
        let mut advice = format!("Send the header {name}; with curl: -H '{name}: VALUE'");
        if is_closed_by_default(request) {
            advice += &format!(". On a node's machine, `{INVITE_COMMAND}` makes a token");
        }
        return Err(Error::new(status, title, problem.unwrap_or(advice) + "."));
    }
    let stale_link =
        request.url.get("share").map(|_| "This link has expired or is not for this page");
    let form =
        sign_in_form(request, &request.url.without("share"), stale_link.or(problem.as_deref()));
    Ok((status, form).into_response())
}

fn is_closed_by_default(request: &PageRequest) -> bool {
    request.site.gate.authenticator().source() == PolicySource::Default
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
                @if identities.is_some() {
                    " your token, or the whole invitation that you were sent. Both begin with " code { "bbb_" } "."
                } @else {
                    " the value that your build tool sends to this cluster. With Bazel, look for "
                    code { "--remote_header" } " in your " code { ".bazelrc" } "."
                }
            }
            @if is_closed_by_default(request) {
                p.muted { "To get one, run this command on the machine of any node:" }
                (command(INVITE_COMMAND))
            }
            input type="hidden" name="next" value=(next);
            label {
                span { @if identities.is_some() { "Token or invitation" } @else { "Value of " (header_name(request)) } }
                input type="password" name="value" autocomplete="current-password" required autofocus;
            }
            button.primary[!has_single_sign_on] { "Sign in" }
        }
    });
    (StatusCode::UNAUTHORIZED, request.html(&page)).into_response()
}

/// In a cluster with tokens, also a visitor who may see the pages without a credential can sign in.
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
    let typed = request.site.token_support.token_of(&typed).unwrap_or(typed);
    let expires = gate.authenticator().session_expiry(request.now + (DAY * SESSION_DAYS).as_secs());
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
            // Only the holder of a token learns what has become of it.
            let is_token = request.identities().is_ok() && typed.contains("bbb_");
            let problem =
                if is_token { &format!("Refused: {why}") } else { "That value is not correct" };
            Ok(sign_in_form(&request, &next, Some(problem)))
        }
        Err(fault) => Err(fault.into()),
    }
}

/// The browser loses its cookie even if the cluster cannot store the sign-out.
async fn sign_out(request: PageRequest) -> PageResult {
    let (gate, caller) = (&request.site.gate, &request.visitor.caller);
    let ending =
        gate.authenticator().sign_out((caller, gate.audit()), &request.headers, request.now);
    let too_slow = |_| Err(bbb_access::Error::Unavailable("the bucket did not answer".to_owned()));
    let ended = timeout(MAX_SIGN_OUT_WAIT, ending).await.unwrap_or_else(too_slow);
    let response = match ended {
        Ok(()) => {
            if matches!(caller.credential(), Credential::Session(_) | Credential::TokenSession(_)) {
                // A node that does not answer reads the change by itself within seconds.
                request.site.token_support.announce_change().await;
            }
            request.redirect(&Url::new("/"))?
        }
        Err(cause) => {
            let detail = format!(
                "A copy of its cookie may stay valid until it expires, or until the token or \
                 secret with which you signed in is withdrawn. Cause: {cause}."
            );
            let page = Page::new(Nav::None, "Only this browser is signed out").body(banner(
                Tone::Warn,
                "The cluster could not store the sign-out",
                detail,
            ));
            let signed_out =
                PageRequest { access_level: AccessLevel::SharedBuildOnly, ..request.clone() };
            (StatusCode::SERVICE_UNAVAILABLE, signed_out.html(&page)).into_response()
        }
    };
    with_cookie(&request, response, SESSION_COOKIE, "", 0)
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

pub(crate) fn with_cookie(
    request: &PageRequest,
    response: Response,
    name: &str,
    value: &str,
    days: u32,
) -> PageResult {
    let cookie = request.site.access.cookie(name, value, DAY * days);
    Ok(([(SET_COOKIE, cookie)], response).into_response())
}
