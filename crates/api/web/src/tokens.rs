//! `/tokens`: where administrators invite people, and list and revoke the cluster's tokens and
//! sessions.

use axum::response::IntoResponse as _;
use bbb_access::{Identities, ListedToken, TokenHash, TokenKind, new_token};
use bbb_html::{Column, Nav, Page, Table, Tone, Url, banner, command, empty, format, section};
use futures::future::BoxFuture;
use http::{Method, StatusCode};
use maud::{Html, html};
use serde::Serialize;

use crate::access::is_local;
use crate::connect;
use crate::request::{PageRequest, PageResult};
use crate::routes::{Audience, Routes};

/// An older form is refused. Once the records of its token are deleted, it would make the same
/// token again.
const FORM_LIFETIME_SECONDS: u64 = 24 * 3600;

/// What sessions and this page need from the rest of the node.
pub trait TokenSupport: Send + Sync {
    /// Has the other nodes read the stored tokens now. Returns those that have not confirmed it.
    fn announce_change(&self) -> BoxFuture<'_, Vec<String>>;

    /// The token in `invitation`. `None` if that is no invitation.
    fn token_of(&self, invitation: &str) -> Option<String>;

    /// The invitation with `token` to `server`. `None` if that is no address.
    fn invite(&self, token: &str, server: &str) -> Option<Invited>;
}

/// An invitation, by what the node knows of its own CA.
pub enum Invited {
    /// The address has no TLS.
    Complete(String),
    /// It holds the CA, with which `--tls_cert` ends.
    WithCa(String),
    /// It holds no CA, so it works if clients trust the certificate anyway.
    ForPublicCa(String),
    /// There is none, because `--tls_cert` is from the CA of `init` and does not end with it.
    LacksCaOfInit,
}

#[derive(Serialize)]
struct TokensView {
    tokens: Vec<ListedToken>,
}

/// The values of the form that makes a token.
struct TokenForm {
    /// The time at which the form was drawn, and random digits.
    id: String,
    name: String,
    expires_in: String,
    server: String,
    /// Why these values were refused.
    problem: Option<String>,
}

pub(crate) fn routes(routes: &mut Routes) {
    routes.add(Method::GET, "/tokens", Audience::Administrators, list);
    routes.add(Method::POST, "/tokens", Audience::Administrators, create);
    routes.add(Method::POST, "/tokens/revoke", Audience::Administrators, revoke);
}

/// A link to the page, for those who may open it.
pub(crate) fn link(request: &PageRequest) -> Html {
    let is_open = request.identities().is_ok() && request.visitor.is_administrator();
    html! { @if is_open { a.button href="/tokens" { "Tokens" } } }
}

async fn list(request: PageRequest) -> PageResult {
    let view = TokensView { tokens: request.identities()?.tokens().await? };
    let form = TokenForm {
        id: new_form_id(&request),
        name: String::new(),
        expires_in: "90d".to_owned(),
        server: likely_server(&request),
        problem: None,
    };
    request.respond(&view, |view| {
        let chosen = request.url.get("revoke");
        let none =
            empty("There are no tokens", "Make one below, or with the command token create.");
        Page::new(Nav::None, "Tokens")
            .body(html! { @if let Some(id) = chosen { (confirmation(id, &view.tokens)) } })
            .body(table(&view.tokens, request.now * 1000).or(none))
            .body(section("Invite a person or a CI job", draw_form(&request, &form)))
    })
}

/// The address by which the browser has come, if that port also serves build tools and the address
/// leads other machines there too.
fn likely_server(request: &PageRequest) -> String {
    let site = &request.site;
    if request.visitor.caller.is_own_machine() && is_local(request.host.host()) && !site.access.tls
    {
        return format!("grpc://{}", site.endpoint.address);
    }
    if !site.endpoint.shares_port {
        return connect::grpc_url(request);
    }
    format!("{}://{}", if site.access.tls { "grpcs" } else { "grpc" }, request.host)
}

async fn create(request: PageRequest) -> PageResult {
    let [id, name, expires_in, server] =
        ["form", "name", "expires_in", "server"].map(|field| request.field(field));
    let server = if server.is_empty() { likely_server(&request) } else { server };
    let mut form = TokenForm { id, name, expires_in, server, problem: None };
    let (status, why) = match make_token(&request, &form).await {
        Ok(token) => return Ok(request.html(&draw_token(&request, &form, &token))),
        Err(bbb_access::Error::Invalid(why)) => {
            form.id = new_form_id(&request);
            (StatusCode::BAD_REQUEST, why)
        }
        // The token may be stored, so the next attempt must be for the same one.
        Err(bbb_access::Error::Unavailable(why)) => (StatusCode::SERVICE_UNAVAILABLE, why),
    };
    form.problem = Some(format!("Cause: {why}."));
    let page = Page::new(Nav::None, "Invite a person or a CI job")
        .crumb("Tokens", &Url::new("/tokens"))
        .body(html! { div { (draw_form(&request, &form)) } });
    Ok((status, request.html(&page)).into_response())
}

/// A browser sends the form again at a reload, and then gets the same token.
async fn make_token(request: &PageRequest, form: &TokenForm) -> Result<String, bbb_access::Error> {
    let invalid = |why: &str| bbb_access::Error::Invalid(why.to_owned());
    let identities = request.identities().map_err(|error| invalid(&error.title))?;
    if request.site.token_support.invite("", &form.server).is_none() {
        return Err(invalid("the address must look like grpcs://HOST:PORT"));
    }
    let by = &request.visitor.caller;
    let is_first = identities.trusts_all_actions();
    let token = match form.id.split_once('-') {
        None => identities.create_token(by, &form.name, Some(&form.expires_in)).await?,
        Some((made, _))
            if request.now.abs_diff(made.parse().unwrap_or(0)) > FORM_LIFETIME_SECONDS =>
        {
            return Err(invalid("the form was more than a day old; send it again"));
        }
        Some(_) => identities.create_token_once(by, &form.name, &form.expires_in, &form.id).await?,
    };
    if is_first {
        request.site.token_support.announce_change().await;
    }
    Ok(token)
}

fn draw_token(request: &PageRequest, form: &TokenForm, token: &str) -> Page {
    let invitation = |text: &str, note: Html| {
        html! { div.stack {
            p { "Send it as you would a password. Its holder runs " code { "buildbuildbuild login - --bazelrc" } " and pastes it." }
            (command(text))
            p.muted { "It holds the token and the address " code { (form.server) } ". " (note) }
        } }
    };
    let invitation = match request.site.token_support.invite(token, &form.server) {
        Some(Invited::Complete(text)) => invitation(&text, html! {}),
        Some(Invited::WithCa(text)) => {
            invitation(&text, html! { "It also holds the CA of the nodes' certificate." })
        }
        Some(Invited::ForPublicCa(text)) if !request.site.access.tls => invitation(
            &text,
            html! { "This node has no TLS, so that address works only if a proxy with TLS has it." },
        ),
        Some(Invited::ForPublicCa(text)) => invitation(
            &text,
            html! {
                "It holds no CA. If yours is private, append its certificate to the file of " code { "--tls_cert" } "."
            },
        ),
        Some(Invited::LacksCaOfInit) | None => banner(
            Tone::Warn,
            "This node cannot make an invitation",
            html! {
                "Its certificate file lacks the CA. Run " code { "init --renew" } " and " code { "deploy" }
                " once, or use " code { "token create --invitation" } "."
            },
        ),
    };
    Page::new(Nav::None, format!("The token {}", form.name))
        .crumb("Tokens", &Url::new("/tokens"))
        .body(banner(Tone::Info, "Copy it now", "The cluster keeps only the token's hash."))
        .body(section("Invitation", invitation))
        .body(section("The token alone", command(token)))
        .body(html! { div.row { a.button href="/tokens" { "All tokens" } } })
}

/// Asks whether to revoke the token `id`.
fn confirmation(id: &str, tokens: &[ListedToken]) -> Html {
    let Some(token) = tokens.iter().find(|token| token.id == id) else {
        return banner(Tone::Info, "No token has this id", "It may be revoked already.");
    };
    banner(
        Tone::Warn,
        &format!("Revoke {}?", token.identity),
        html! {
            form.stack method="post" action="/tokens/revoke" {
                p { "The token " code { (token.id) } " and its sessions stop working. You cannot undo this." }
                div.row {
                    button.primary name="id" value=(token.id) { "Revoke the token" }
                    a.button href="/tokens" { "Cancel" }
                }
            }
        },
    )
}

async fn revoke(request: PageRequest) -> PageResult {
    request.identities()?.revoke(&request.visitor.caller, &request.field("id")).await?;
    let silent = request.site.token_support.announce_change().await;
    if silent.is_empty() {
        return request.redirect(&Url::new("/tokens"));
    }
    let title = format!("Not confirmed by {}", silent.join(", "));
    let detail = "A node follows within about 10 s, if it reaches the bucket or a peer.";
    let page = Page::new(Nav::None, "The token is revoked").crumb("Tokens", &Url::new("/tokens"));
    Ok(request.html(&page.body(banner(Tone::Warn, &title, detail))))
}

fn table(tokens: &[ListedToken], now_ms: u64) -> Table {
    let columns = [
        Column::main("Identity"),
        Column::text("Kind"),
        Column::text("Made"),
        Column::text("Expires"),
        Column::text("Revoke"),
    ];
    let mut table = Table::new("Tokens", columns);
    let time = |ms: u64| format::time(ms.try_into().unwrap_or(i64::MAX));
    for token in tokens {
        let expires = match token.expires_ms {
            Some(ms) if ms <= now_ms => html! { "Expired" },
            Some(ms) => time(ms),
            None => html! { "Never" },
        };
        table.row(&[
            &html! { (token.identity) span.sub { code { (token.id) } } },
            &token.kind.to_string(),
            &html! {
                @if token.kind != TokenKind::Policy { (time(token.created_ms)) }
                span.sub { "by " (token.created_by) }
            },
            &expires,
            &html! { form action="/tokens" { button name="revoke" value=(token.id) { "Revoke…" } } },
        ]);
    }
    table
}

fn new_form_id(request: &PageRequest) -> String {
    format!("{}-{}", request.now, TokenHash::of(&new_token()))
}

fn draw_form(request: &PageRequest, form: &TokenForm) -> Html {
    let patterns = request.identities().map(Identities::token_patterns).unwrap_or_default();
    html! {
        form.stack.narrow method="post" action="/tokens" autocomplete="off" {
            @if let Some(problem) = &form.problem { (banner(Tone::Bad, "There is no invitation", problem)) }
            input type="hidden" name="form" value=(form.id);
            label {
                span { "Name, for which the policy has a rule" @if !patterns.is_empty() { ": " (patterns.join(", ")) } }
                input name="name" value=(form.name) required;
            }
            label { span { "Expires in, such as 90d; empty for never" } input name="expires_in" value=(form.expires_in); }
            label { span { "Address at which build tools reach the cluster" } input name="server" value=(form.server) required; }
            button.primary { "Make the invitation" }
        }
    }
}
