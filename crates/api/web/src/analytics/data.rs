//! The three tabs of `/data`: a form that runs SQL on the recorded rows, the tables' columns, and
//! how other tools read the tables' Parquet files.

use bbb_html::format::{bytes, count, plural};
use bbb_html::{Column, Nav, Page, Table, Tabs, Tone, Url, banner, command, section, section_with};
use bbb_row_index::{SqlResult, is_by_instance};
use http::StatusCode;
use maud::{Html, html};
use serde::Serialize;

use super::layout::{self, remark};
use super::query_result;
use super::sql_snippets::{self, EXAMPLES, SqlSnippet};
use crate::error::Error;
use crate::listings::with_code;
use crate::request::{PageRequest, PageResult};

#[derive(Serialize)]
struct QueryView<'a> {
    sql: Option<&'a str>,
    answer: Option<SqlResult>,
}

#[derive(Serialize)]
struct TablesView {
    tables: Vec<TableView>,
}

#[derive(Serialize)]
struct TableView {
    name: &'static str,
    doc: &'static str,
    /// `rows` and `bytes` are null for a visitor who may see only some instances.
    rows: Option<u64>,
    bytes: Option<u64>,
    columns: &'static [bbb_rows::Column],
}

#[derive(Serialize)]
struct ToolsView<'a> {
    location: &'a str,
    tools: Vec<SqlSnippet<String>>,
    examples: &'static [SqlSnippet<&'static str>],
}

pub(super) async fn query(request: PageRequest) -> PageResult {
    let sql = request.url.get("q");
    let wants_csv = match request.url.get("format") {
        Some(format) if format.eq_ignore_ascii_case("csv") => true,
        Some(format) => {
            return Err(Error::bad_request(format!("Cannot read format={format}: expected csv.")));
        }
        None => false,
    };
    let answer = match sql {
        Some(sql) => request.index().sql(sql).await.map(Some),
        None => Ok(None),
    };
    let with_form = page(&request).body(form(sql.unwrap_or(EXAMPLES[0].sql)));
    match answer {
        // The form stays, so that the visitor can correct the query.
        Err(error @ bbb_row_index::Error::Query(_)) if !request.wants_json => {
            let refusal = banner(Tone::Bad, "The query did not run", error.to_string());
            let mut response = request.html(&with_form.body(refusal));
            *response.status_mut() = StatusCode::BAD_REQUEST;
            Ok(response)
        }
        Ok(Some(answer)) if wants_csv => {
            let is_whole = !answer.truncated && answer.notes.is_empty();
            let name = if is_whole { "result.csv" } else { "partial-result.csv" };
            Ok(crate::raw::file(name, query_result::csv(&answer)))
        }
        answer => request.respond(&QueryView { sql, answer: answer? }, |view| {
            with_form.body(view.answer.as_ref().map(result).unwrap_or_default())
        }),
    }
}

pub(super) async fn tables(request: PageRequest) -> PageResult {
    let counts = request.index().counts().await?;
    let view = |table: &bbb_rows::RowTable| {
        let (rows, bytes) =
            counts.iter().find(|it| it.table == *table).map(|it| (it.rows, it.bytes)).unzip();
        TableView { name: table.name(), doc: table.doc(), rows, bytes, columns: table.columns() }
    };
    let is_visible = |table: &&bbb_rows::RowTable| match table {
        bbb_rows::RowTable::Audit if !request.visitor.is_administrator() => false,
        _ => !request.is_restricted() || is_by_instance(**table),
    };
    let tables = bbb_rows::RowTable::ALL.iter().filter(is_visible).map(view).collect();
    request.respond(&TablesView { tables }, |view| {
        let extras = "The query box also has the table `builds`: one row for each build, with the columns of \
                          `invocations`. Parquet files also have the column `segment`: the journal object that a row came from.";
        view.tables.iter().fold(page(&request).body(remark(with_code(extras))), |page, table| page.body(columns(table)))
    })
}

pub(super) async fn tools(request: PageRequest) -> PageResult {
    let location = &request.site.data_location;
    // Most tools refuse to define a table that has no files, so empty tables are left out unless
    // all are empty.
    let counts = request.index().counts().await?;
    let stored: Vec<_> = counts.iter().filter(|it| it.bytes > 0).map(|it| it.table).collect();
    let tools = sql_snippets::definitions(
        location,
        request.site.data_server.as_ref(),
        if stored.is_empty() { bbb_rows::RowTable::ALL } else { &stored },
    );
    let wanted = request.url.get("tool").unwrap_or(tools[0].name);
    let chosen =
        tools.iter().position(|tool| tool.name.eq_ignore_ascii_case(wanted)).ok_or_else(|| {
            let names: Vec<_> = tools.iter().map(|tool| tool.name).collect();
            Error::bad_request(format!(
                "Cannot read tool={wanted}: expected one of {}.",
                names.join(", ")
            ))
        })?;
    request.respond(&ToolsView { location, tools, examples: EXAMPLES }, |view| {
        let chosen = &view.tools[chosen];
        let add = |tabs: Tabs, tool: &SqlSnippet<_>| tabs.tab(tool.name, &request.url.with("tool", tool.name), tool.name == chosen.name);
        let definitions = html! {
            p.muted {
                "Each table has Parquet files for each day below " code { (location) "/tables" } ". "
                "New rows reach the files after about an hour. Columns are only ever added."
            }
            (command(&chosen.sql))
        };
        page(&request).body(html! {
            (section_with("Define the tables", view.tools.iter().fold(Tabs::new(), add).segmented("Tool"), definitions))
            @for example in view.examples { (section(example.name, command(example.sql))) }
        })
    })
}

fn page(request: &PageRequest) -> Page {
    layout::tabbed(request, Nav::Data).meta("The rows behind all pages")
}

fn form(sql: &str) -> Html {
    html! {
        form.stack action="/data" {
            label {
                span { "One SELECT statement in the SQL of SQLite" }
                textarea name="q" rows="7" spellcheck="false" autocapitalize="off" { (sql) }
            }
            div.row { button.primary { "Run" } button name="format" value="csv" { "Download CSV" } }
            ul.meta {
                li { "Examples:" }
                @for example in EXAMPLES {
                    li { a href=(Url::new("/data").with("q", example.sql)) { (example.name) } }
                }
            }
        }
    }
}

fn result(answer: &SqlResult) -> Html {
    let rows = html! { @if answer.truncated { "Only the first " } (plural(answer.rows.len() as u64, "row")) };
    let body = html! {
        @for note in &answer.notes { (banner(Tone::Info, "", note)) }
        (query_result::table(answer).or(remark("No rows match.")))
    };
    section_with("Result", rows, body)
}

fn columns(view: &TableView) -> Html {
    let mut table = Table::new(
        view.name,
        [Column::text("Column"), Column::text("Type"), Column::prose("Meaning")],
    );
    for column in view.columns {
        let meaning = html! {
            (with_code(column.doc))
            @for (word, doc) in column.words { span.sub { code { (word) } ": " (with_code(doc)) } }
        };
        table.row(&[
            &html! { code { (column.name) } },
            &sql_snippets::sql_type(column.kind),
            &meaning,
        ]);
    }
    let body = html! {
        p { (with_code(view.doc)) }
        details { summary { (count(view.columns.len() as u64)) " columns" } (table) }
    };
    let size = html! {
        @if let Some(rows) = view.rows { (plural(rows, "row")) }
        @if let Some(size) = view.bytes.filter(|size| *size > 0) { ", " (bytes(size)) }
    };
    section_with(view.name, size, body)
}
