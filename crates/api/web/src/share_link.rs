//! Share links, which open one build without a sign-in
//! (docs/adr/0142-a-share-link-names-the-start-of-its-build.md).
//!
//! Clients may use an invocation id again. So a link's token is `START_SIGNATURE`, where `START` is
//! the start of the shared build, and the signature covers the id and that time.

use bbb_access::{Rights, cookies};
use bbb_html::{Nav, Page, Tabs, command, format};
use bbb_rows::InvocationAttemptId;
use maud::html;
use serde::Serialize;

use crate::{
    access::Visitor,
    error::Error,
    request::{PageRequest, PageResult},
    routes::{Handler, Routes},
    session::{DAY, refuse, with_cookie},
    urls,
};

const SHARE_COOKIE: &str = "bbb_share";

const DEFAULT_SHARE_DAYS: u32 = 7;
const MAX_SHARE_DAYS: u32 = 90;
/// How many shared builds a browser remembers. Opening a link again brings its build back.
const MAX_SHARES_IN_COOKIE: usize = 10;

pub(crate) fn routes(routes: &mut Routes) {
    routes.get("/share/{id}", share);
}

/// Runs `handler` for a visitor who may not see the whole cluster, but has a share link for the
/// build `{id}` or may see some instances, and refuses any other.
pub(crate) async fn serve_restricted(request: &PageRequest, handler: &dyn Handler) -> PageResult {
    let with_share_token =
        |token: &str| Some(PageRequest { visitor: guest(request, token)?, ..request.clone() });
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

/// The visitor who presents `token`, if that opens the build `{id}`.
fn guest(request: &PageRequest, token: &str) -> Option<Visitor> {
    let gate = &request.site.gate;
    let id = request.param("id");
    let Some((start, signed)) = token.split_once('_') else {
        return Visitor::from_share_link(gate, token, id, request.now);
    };
    let asked = InvocationAttemptId::parse(id);
    let shared = InvocationAttemptId { start_ms: Some(start.parse().ok()?), ..asked };
    if asked.start_ms.is_some() && asked != shared {
        return None;
    }
    let mut guest = Visitor::from_share_link(gate, signed, &shared.to_string(), request.now)?;
    guest.shared_start_ms = shared.start_ms;
    Some(guest)
}

#[derive(Serialize)]
struct ShareLink {
    url: String,
    /// Null where the pages need no sign-in, and the link is the build's plain address.
    expires_ms: Option<i64>,
}

async fn share(request: PageRequest) -> PageResult {
    let days = request.parsed("days")?.unwrap_or(DEFAULT_SHARE_DAYS);
    if !(1..=MAX_SHARE_DAYS).contains(&days) {
        return Err(Error::bad_request(format!("A link can last 1 to {MAX_SHARE_DAYS} days.")));
    }
    let access = &request.site.access;
    let expires = request.now + (DAY * days).as_secs();
    let (id, start_ms) = crate::build::id_and_start(&request).await?;
    let shared =
        InvocationAttemptId { start_ms: Some(start_ms), ..InvocationAttemptId::parse(&id) };
    let signed = request.visitor.share_link_token(&shared.to_string(), expires);
    let token = signed.map(|signed| format!("{start_ms}_{signed}"));
    let path = urls::build(&id).with("share", token.as_deref().unwrap_or_default());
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
                    "tests and files, without signing in. It opens nothing else, not even a later build with the same id."
                }
                p.muted {
                    "It leaves out what the cluster cannot mask: archives and other binary files, and the "
                    "logs and outputs of commands that only the client knows, such as a test that ran there."
                }
                (lifetimes.segmented("Valid for"))
            } @else {
                p { "These pages need no sign-in. Anyone who can connect to the node can open this build and every other." }
            }
            (command(&link.url))
            @if request.site.access.client_certificates {
                p.muted { "The reader needs a client certificate to connect." }
            }
        }
    })
}
