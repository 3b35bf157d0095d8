//! The route `/distrust/writer`, which turns the results of one identity, scope or node into cache
//! misses, for example after a token has leaked.
//!
//! PUT distrusts the writer's results from before the time in the body, DELETE trusts them again,
//! and GET changes nothing. Each response lists the builds that got cache hits from the writer, or
//! warns that the name matches nothing.

use axum::{
    Extension, Router,
    extract::{Query, State},
    http::{Extensions, Method, StatusCode},
    routing::get,
};
use bbb_access::{Gate, WriterKind};
use bbb_distrust::{cutoff_time, describe_writer};
use bbb_row_index::{RowIndex, sql_literal};
use bbb_rows::AuditEvent;

use super::cutoff::parse_body;
use crate::operator::{
    confirmation::Propagation,
    identities::{HttpError, http_error, identities},
    route_rules::caller,
};

/// Longer than any name of an identity or a scope.
const MAX_NAME_BYTES: usize = 1024;

pub(crate) fn routes(gate: Gate, index: RowIndex) -> Router {
    Router::new()
        .route("/distrust/writer", get(handle).put(handle).delete(handle))
        .with_state((gate, index))
}

async fn handle(
    State((gate, index)): State<(Gate, RowIndex)>,
    Extension(propagation): Extension<Propagation>,
    method: Method,
    extensions: Extensions,
    Query(query): Query<Vec<(String, String)>>,
    body: String,
) -> Result<String, HttpError> {
    let identities = identities(&gate)?;
    let (kind, typed) = parse_writer(&query)?;
    let is_identity = kind == WriterKind::Identity;
    let entry = |name: &str| {
        identities.writers().all().into_iter().find(|it| it.kind == kind && it.name == name)
    };
    // Only identities have short forms, such as `ci` for `token:ci`. A DELETE that names an
    // existing entry exactly is not expanded, so that every entry can be withdrawn.
    let is_literal = !is_identity || method == Method::DELETE && entry(typed).is_some();
    let name = &if is_literal { typed.to_owned() } else { identities.full_name(typed) };
    let before = (method == Method::PUT).then(|| parse_body(&body)).transpose()?;
    let is_known = async || {
        is_identity && identities.has_token_of(name) || !is_unrecorded(&index, kind, name).await
    };
    // Recorded rows can be incomplete, so an unknown name is accepted if it was typed in full. A
    // name that `full_name` has completed must be known.
    if before.is_some() && name != typed && !is_known().await {
        let what = format!(
            "{typed:?} matches no token and no recorded identity. Nothing was changed. \
             `token list` and the pages show the names; --identity={name} sets the cutoff all the same\n"
        );
        return Err((StatusCode::BAD_REQUEST, what));
    }
    if !method.is_safe() {
        identities.distrust(kind, name, before).await.map_err(http_error)?;
        let change = before
            .map_or("withdrawn".to_owned(), |it| format!("before {}", cutoff_time::format(it)));
        let detail = format!("the {kind} {name}, {change}");
        gate.audit().record(&caller(&extensions), AuditEvent::Distrust, &detail).await;
    }
    let state = entry(name)
        .as_ref()
        .map_or_else(|| format!("The {kind} {name:?} has no cutoff of its own."), describe_writer);
    let propagation_note =
        if method.is_safe() { String::new() } else { propagation.confirm().await };
    let builds_text = match affected_builds(&index, kind, name).await {
        (false, _) if !is_known().await => format!(
            "Warning: the name matches nothing that is recorded, so check the spelling of the {kind}. \
             Records take some seconds to arrive, old ones are not searched, and --insight_keep=0 keeps none.\n"
        ),
        (_, lines) => lines,
    };
    Ok(format!("{state}\n{propagation_note}{builds_text}"))
}

fn parse_writer(query: &[(String, String)]) -> Result<(WriterKind, &str), HttpError> {
    let named = |(kind, name): &'_ (String, String)| {
        let (_, kind) = WriterKind::NAMED.into_iter().find(|(key, _)| key == kind)?;
        let is_valid =
            (1..=MAX_NAME_BYTES).contains(&name.trim().len()) && !name.contains(char::is_control);
        is_valid.then_some(kind)
    };
    match query {
        [only @ (_, name)] => named(only).map(|kind| (kind, name.trim())),
        _ => None,
    }
    .ok_or((
        StatusCode::BAD_REQUEST,
        "give one of identity=NAME, scope=NAME and node=NAME\n".to_owned(),
    ))
}

/// The SQL condition that `column` matches `name`, which may end in `*`.
fn name_condition(column: &str, name: &str) -> String {
    match name.strip_suffix('*') {
        Some(start) => format!("{column} != '' AND instr({column}, {}) = 1", sql_literal(start)),
        None => format!("{column} = {}", sql_literal(name)),
    }
}

/// The SQL condition that this writer has stored the result of a cache hit.
fn writer_condition(kind: WriterKind, name: &str) -> String {
    match kind {
        WriterKind::Identity => {
            // An external worker is called `NAME@IDENTITY`, without `token:`.
            let worker = "substr(writer_node, instr(writer_node, '@') + 1)";
            let [client, worker, worker_with_token] =
                ["writer", worker, &format!("'token:' || {worker}")]
                    .map(|it| name_condition(it, name));
            format!(
                "({client} OR instr(writer_node, '@') > 0 AND ({worker} OR {worker_with_token}))"
            )
        }
        WriterKind::Scope => name_condition("writer_scope", name),
        WriterKind::Node => name_condition("writer_node", name),
    }
}

/// Whether no row of the row index has this name. False if the query fails.
async fn is_unrecorded(index: &RowIndex, kind: WriterKind, name: &str) -> bool {
    let columns: &[_] = match kind {
        WriterKind::Identity => &[("actions", "identity"), ("tool_caches", "identity")],
        WriterKind::Scope => &[("actions", "scope")],
        WriterKind::Node => &[("actions", "node"), ("actions", "worker"), ("audit", "node")],
    };
    let selects = (columns.iter().map(|&(table, column)| (table, name_condition(column, name))))
        .chain([("actions", writer_condition(kind, name))])
        .map(|(table, condition)| format!("SELECT 1 FROM {table} WHERE {condition}"));
    let sql = selects.collect::<Vec<_>>().join(" UNION ALL ") + " LIMIT 1";
    index.sql(&sql).await.is_ok_and(|answer| answer.rows.is_empty())
}

/// Whether any build got cache hits from a writer, and lines about those builds.
async fn affected_builds(index: &RowIndex, kind: WriterKind, name: &str) -> (bool, String) {
    let condition = writer_condition(kind, name);
    let sql = format!(
        "SELECT invocation, identity, count(*) FROM actions WHERE outcome = 'hit' AND {condition}
         GROUP BY 1, 2 ORDER BY max(ts) DESC"
    );
    let answer = match index.sql(&sql).await {
        Ok(answer) => answer,
        Err(error) => {
            return (false, format!("The builds that used its results are not known: {error}.\n"));
        }
    };
    let mut text = match answer.rows.len() {
        0 => "No recorded build has used its results. Records take some seconds to arrive.\n"
            .to_owned(),
        _ => "These builds have used its results, the latest first:\n".to_owned(),
    };
    for row in &answer.rows {
        // As JSON, so that a client's text cannot control the reader's terminal.
        text += &format!("  {} of {}, hits: {}\n", row[0], row[1], row[2]);
    }
    let cut = answer.truncated.then(|| "There are more.".to_owned());
    text.extend(answer.notes.into_iter().chain(cut).map(|note| note + "\n"));
    (!answer.rows.is_empty(), text)
}
