//! The route `PUT /forget`, which removes a build or a user's name from the recorded rows and build
//! events. The subcommand `forget` calls it.

use axum::{
    Router,
    extract::{Query, State},
    http::{Extensions, HeaderMap, StatusCode, header::ORIGIN},
    routing::put,
};
use bbb_access::Audit;
use bbb_build_events::Builds;
use bbb_row_archive::ForgetSubject;
use bbb_row_index::RowIndex;
use bbb_rows::AuditEvent;
use futures::{StreamExt as _, TryStreamExt as _, stream};

/// How many builds have their events deleted at once.
const CONCURRENT_BUILDS: usize = 16;

/// Clients that may not write results (`client_results` is false) may not delete history either.
pub(crate) fn routes(
    index: RowIndex,
    events: Builds,
    audit: Audit,
    client_results: bool,
) -> Router {
    let method = if client_results { put(handle) } else { put(forbidden) };
    Router::new().route("/forget", method).with_state(RecordedData { index, events, audit })
}

async fn handle(
    State(data): State<RecordedData>,
    headers: HeaderMap,
    extensions: Extensions,
    Query(query): Query<Vec<(String, String)>>,
) -> (StatusCode, String) {
    // Prevents CSRF: any website can reach an unprotected node through a visitor's browser.
    if headers.contains_key(ORIGIN) {
        return (StatusCode::FORBIDDEN, "browsers cannot delete recorded data\n".into());
    }
    let mut query: Vec<_> = query.iter().map(|(kind, name)| (kind.as_str(), name.trim())).collect();
    let whole_id = match query[..] {
        [("build", typed)] => match data.whole_id(typed).await {
            Err(bbb_row_index::Error::Query(why)) => return (StatusCode::BAD_REQUEST, why + "\n"),
            found => found.ok().flatten(),
        },
        _ => None,
    };
    if let Some(id) = &whole_id {
        query[0].1 = id;
    }
    let outcome = match query[..] {
        [("build", id)] if !id.is_empty() => data.forget_build(id).await,
        [("user", name)] if !name.is_empty() => data.forget(ForgetSubject::user(name)).await,
        _ => return (StatusCode::BAD_REQUEST, "give one of build=ID and user=NAME\n".into()),
    };
    let (kind, name) = query[0];
    // A failed request is audited too, because it may have removed some data. The audit row omits a
    // user's name, which would otherwise stay recorded there.
    if !matches!(outcome, Ok(false)) {
        let detail =
            if kind == "build" { format!("the build {name}") } else { "a user".to_owned() };
        data.audit
            .record(&crate::operator::route_rules::caller(&extensions), AuditEvent::Forget, &detail)
            .await;
    }
    match outcome {
        Ok(true) => {
            let client = bbb_port::client::of(&headers, &extensions);
            tracing::info!(%client, kind, "Removed recorded data on request");
            (StatusCode::OK, format!("The {kind} {name:?} is forgotten.\n"))
        }
        Ok(false) => (StatusCode::NOT_FOUND, format!("no {kind} {name:?} is recorded\n")),
        Err(error) => (StatusCode::SERVICE_UNAVAILABLE, format!("{error:#}; repeat the request\n")),
    }
}

async fn forbidden() -> (StatusCode, &'static str) {
    (StatusCode::FORBIDDEN, "clients cannot delete recorded data here (--client_results=false)\n")
}

/// The stores of build history. The `forget` methods return whether they found the build or user.
#[derive(Clone)]
struct RecordedData {
    index: RowIndex,
    events: Builds,
    audit: Audit,
}

impl RecordedData {
    /// The id that a short one stands for, unless a build has exactly that one.
    async fn whole_id(&self, typed: &str) -> bbb_row_index::Result<Option<String>> {
        if !matches!(self.events.get(typed).await, Ok(None)) {
            return Ok(None);
        }
        self.index.whole_build_id(typed).await
    }

    /// Deletes all builds with this invocation id. Events are also looked up directly, because a
    /// node with `--insight_keep=0` stores events but no rows.
    async fn forget_build(&self, id: &str) -> anyhow::Result<bool> {
        let id = bbb_rows::InvocationAttemptId::parse(id).invocation;
        let had_events = self.events.get(id).await?.is_some();
        self.events.forget(id).await?;
        Ok(self.forget(ForgetSubject::build(id)).await? || had_events)
    }

    /// The events go first: once the name is gone from the rows, a repeated request could not find
    /// them.
    async fn forget(&self, subject: ForgetSubject) -> anyhow::Result<bool> {
        let ids = self.index.builds_of(subject).await?;
        let deletes =
            stream::iter(ids.clone()).map(|id| async move { self.events.forget(&id).await });
        deletes.buffer_unordered(CONCURRENT_BUILDS).try_collect::<()>().await?;
        Ok(self.index.forget(subject, ids).await?)
    }
}
