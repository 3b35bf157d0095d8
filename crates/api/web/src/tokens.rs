//! `/tokens`: where administrators make, list and revoke the cluster's tokens and sessions.

use axum::response::IntoResponse as _;
use bbb_access::{ListedToken, Rights, TokenKind};
use bbb_html::{Column, Nav, Page, Table, Tone, Url, banner, command, empty, format, section};
use http::Method;
use http::header::CACHE_CONTROL;
use maud::{Markup, html};
use serde::Serialize;

use crate::request::{PageRequest, PageResult};
use crate::routes::{Audience, Routes};

#[derive(Serialize)]
struct TokensView {
    tokens: Vec<ListedToken>,
}

pub(crate) fn routes(routes: &mut Routes) {
    routes.add(Method::GET, "/tokens", Audience::Administrators, list);
    routes.add(Method::POST, "/tokens", Audience::Administrators, create);
    routes.add(Method::POST, "/tokens/revoke", Audience::Administrators, revoke);
}

/// A link to the page, for those who may open it.
pub(crate) fn link(request: &PageRequest) -> Markup {
    let is_open =
        request.identities().is_ok() && request.visitor.has_right_in_all_instances(Rights::ADMIN);
    html! { @if is_open { a.button href="/tokens" { "Tokens" } } }
}

async fn list(request: PageRequest) -> PageResult {
    let view = TokensView { tokens: request.identities()?.tokens().await? };
    request.respond(&view, |view| {
        let none =
            empty("There are no tokens", "Make one below, or with the command token create.");
        let page =
            Page::new(Nav::None, "Tokens").body(table(&view.tokens, request.now * 1000).or(none));
        page.body(section("Make a token", form()))
    })
}

async fn create(request: PageRequest) -> PageResult {
    let lifetime = request.field("expires_in");
    let name = request.field("name");
    let token =
        request.identities()?.create_token(&request.visitor.caller, &name, Some(&lifetime)).await?;
    let page = Page::new(Nav::None, format!("The token {}", name.trim())).body(html! { div.stack {
        (banner(Tone::Info, "Copy it now", "The cluster keeps only its hash."))
        (command(&token))
        div.row { a.button href="/tokens" { "All tokens" } }
    } });
    Ok(([(CACHE_CONTROL, "no-store")], request.html(&page)).into_response())
}

async fn revoke(request: PageRequest) -> PageResult {
    request.identities()?.revoke(&request.visitor.caller, &request.field("id")).await?;
    request.redirect(&Url::new("/tokens"))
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
            &html! { form method="post" action="/tokens/revoke" { button name="id" value=(token.id) { "Revoke" } } },
        ]);
    }
    table
}

fn form() -> Markup {
    html! {
        form.stack.narrow method="post" action="/tokens" {
            label { span { "Name, for which the policy file has a rule" } input name="name" required; }
            label { span { "Expires in, such as 90d; empty for never" } input name="expires_in" value="90d"; }
            button.primary { "Make the token" }
        }
    }
}
