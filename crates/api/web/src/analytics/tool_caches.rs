//! `/cache/tools`: hit rates and traffic of the HTTP caches (ccache, Gradle and others), by tool
//! and by identity, and the configuration that connects each tool.

use bbb_digest::InstanceName;
use bbb_html::format::{self, count};
use bbb_html::{Column, Nav, Table, Tabs, command, empty, section, section_with};
use bbb_tool_caches::{Setup, TOOLS, Tool};
use bbb_trends::Period;
use maud::{Html, html};
use serde::Serialize;
use serde_json::Value;

use super::cells::clipped;
use super::{layout, parameters, response};
use crate::error::{Error, Result};
use crate::request::{PageRequest, PageResult};

const MICROS_PER_DAY: i64 = 86_400_000_000;
const MAX_IDENTITIES: usize = 200;

#[derive(Serialize)]
struct ToolCachesView {
    tools: Vec<ToolUse>,
    identities: Vec<ToolUse>,
    /// Warnings, for example that the period has more rows than one query reads.
    notes: Vec<String>,
    setup: String,
}

#[derive(Serialize)]
struct ToolUse {
    tool: String,
    identity: String,
    hits: u64,
    misses: u64,
    uploads: u64,
    refused: u64,
    read_bytes: u64,
    written_bytes: u64,
    saved_us: u64,
}

pub(super) async fn page(request: PageRequest) -> PageResult {
    let period = parameters::period(&request)?;
    let tool = Tool::named(request.url.get("tool").unwrap_or("ccache"))
        .ok_or_else(|| Error::bad_request("There is no such tool."))?;
    let view = read(&request, period, tool).await?;
    let page = layout::page(&request, Nav::Cache, period);
    response::send(&request, page, &[], &view, || {
        let add = |tabs: Tabs, it: &&Tool| {
            tabs.tab(it.title, &request.url.with("tool", it.name), it.name == tool.name)
        };
        let connect = html! { (TOOLS.iter().fold(Tabs::new(), add).segmented("Tool")) (command(view.setup.trim_end())) };
        let unused = empty("No tool used its HTTP cache in this period", "Connect one as below.");
        html! {
            (section("By tool", table(&view.tools, false).or(unused)))
            @if view.identities.iter().any(|it| !it.identity.is_empty()) {
                (section_with("By identity", "The most lookups first", table(&view.identities, true).or(html! {})))
            }
            @for note in &view.notes { (layout::remark(note)) }
            (section_with("Connect a tool", format!("As buildbuildbuild setup {} prints it", tool.name), connect))
        }
    })
}

async fn read(request: &PageRequest, period: Period, tool: &Tool) -> Result<ToolCachesView> {
    let days = period.range();
    let sums = ["hits", "misses", "uploads", "refused", "read_bytes", "written_bytes", "saved_us"]
        .map(|column| format!("total({column})"))
        .join(", ");
    let sums_by = |identity: &str, group: &str, limit: usize| {
        format!(
            "SELECT * FROM (SELECT tool, {identity}, {sums} FROM tool_caches WHERE ts >= {} AND ts < {} \
             GROUP BY {group} ORDER BY total(hits) + total(misses) DESC, 1, 2 LIMIT {limit})",
            days.start * MICROS_PER_DAY,
            days.end * MICROS_PER_DAY,
        )
    };
    // One query returns both tables. A NULL identity marks the totals of a tool.
    let by_tool = sums_by("NULL", "tool", TOOLS.len() * 2);
    let by_identity = sums_by("coalesce(identity, '')", "tool, identity", MAX_IDENTITIES);
    let result = request.index().sql(&format!("{by_tool} UNION ALL {by_identity}")).await?;
    let (tools, identities): (Vec<_>, Vec<_>) = result.rows.iter().partition(|it| it[1].is_null());
    let instance: InstanceName = request.parsed("instance")?.unwrap_or_default();
    let setup = Setup::new(&origin(request), instance, request.visitor.needs_credential);
    Ok(ToolCachesView {
        tools: tools.into_iter().map(|row| tool_use(row)).collect(),
        identities: identities.into_iter().map(|row| tool_use(row)).collect(),
        notes: result.notes,
        setup: setup.map(|setup| (tool.setup)(&setup)).unwrap_or_default(),
    })
}

/// The base URL of the HTTP caches. It is the address that the visitor used, unless the web UI has
/// a separate port.
fn origin(request: &PageRequest) -> String {
    let site = &request.site;
    if site.endpoint.shares_port {
        return site.access.base_url(&request.host);
    }
    let address = site.endpoint.address;
    format!("{}://{address}", if site.access.tls { "https" } else { "http" })
}

/// Converts a result row. The columns are in the order of the query in [`read`].
fn tool_use(row: &[Value]) -> ToolUse {
    let text = |column: usize| row[column].as_str().unwrap_or_default().to_owned();
    let sum = |column: usize| row[column].as_f64().unwrap_or_default() as u64;
    ToolUse {
        tool: text(0),
        identity: text(1),
        hits: sum(2),
        misses: sum(3),
        uploads: sum(4),
        refused: sum(5),
        read_bytes: sum(6),
        written_bytes: sum(7),
        saved_us: sum(8),
    }
}

fn table(uses: &[ToolUse], by_identity: bool) -> Table {
    let first = if by_identity { "Identity and tool" } else { "Tool" };
    let columns = [
        Column::main(first),
        Column::number("Hit rate"),
        Column::number("Hits"),
        Column::number("Misses"),
        Column::number("Uploads"),
        Column::number("Refused"),
        Column::number("Read"),
        Column::number("Written"),
        Column::number("Time saved"),
    ];
    let mut table = Table::new(first, columns);
    for it in uses {
        let title = Tool::named(&it.tool).map_or(&*it.tool, |tool| tool.title);
        let name: Html = html! {
            @if by_identity { (clipped(&it.identity)) " " span.muted { (title) } } @else { (title) }
        };
        table.row(&[
            &name,
            &format::percent(it.hits, it.hits.saturating_add(it.misses)),
            &count(it.hits),
            &count(it.misses),
            &count(it.uploads),
            &count(it.refused),
            &format::bytes(it.read_bytes),
            &format::bytes(it.written_bytes),
            &format::micros(it.saved_us),
        ]);
    }
    table
}
