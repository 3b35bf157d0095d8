//! Loads the policy and the stored tokens at startup, and serves the routes below `/access`, which
//! the subcommands `token`, `whoami`, `login` and `logout` call.

use std::{net::SocketAddr, sync::Arc};

use anyhow::Context as _;
use axum::{
    Extension, Json, Router,
    extract::{Query, State},
    http::{Extensions, HeaderMap, StatusCode},
    routing::get,
};
use bbb_access::{
    AccessRules, Audit, Error, Gate, INVITE_COMMAND, Identities, Identity, PolicySource, Rights,
};
use bbb_bucket::Bucket;
use bbb_disk::Disk;
use bbb_flags::{RequiredHeader, Settings, WebUiMode};
use bbb_lifecycle::TaskGroup;
use bbb_node_rpc::work::SchedulerHandle;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::{
    node::folders::{ACCESS_FOLDER, shared_folder},
    operator::{confirmation::Propagation, route_rules::caller},
};

pub(crate) type HttpError = (StatusCode, String);

pub(crate) async fn start(
    settings: &Settings,
    bucket: Option<&Arc<Bucket>>,
    disk: &Disk,
    audit: Audit,
    tasks: &TaskGroup,
) -> anyhow::Result<Arc<Identities>> {
    let (store, on_disk) = shared_folder(bucket, disk, ACCESS_FOLDER)
        .context("cannot use the folder for tokens (--cache_dir)")?;
    let identities = Identities::start(access_rules(settings)?, store, on_disk, audit, tasks).await;
    identities.map_err(|error| match error {
        Error::Invalid(_) => anyhow::Error::new(error).context("cannot use --policy"),
        Error::Unavailable(_) => anyhow::Error::new(error).context(format!(
            "cannot read the tokens and the distrusted writers in {ACCESS_FOLDER}"
        )),
    })
}

fn access_rules(settings: &Settings) -> anyhow::Result<AccessRules> {
    let flags = &settings.access;
    let headers = |headers: &[RequiredHeader]| -> Result<Vec<_>, _> {
        headers.iter().map(|header| format!("{}={}", header.name, header.value).parse()).collect()
    };
    Ok(AccessRules {
        policy: flags.policy.clone(),
        allows_anyone: flags.allows_anyone,
        writers: headers(&flags.writers).context("--required_header")?,
        readers: headers(&flags.readers).context("--read_only_header")?,
        anonymous_reads: flags.anonymous_reads,
        certificate_writers: flags.certificate_writers.clone(),
        open_pages: settings.web_ui.mode == WebUiMode::Open,
    })
}

/// `bound` is the address of the node's port.
pub(crate) fn routes(
    gate: Gate,
    settings: &Settings,
    bound: SocketAddr,
    scheduler: SchedulerHandle,
) -> Router {
    let rotation = super::rotation::routes(gate.clone(), scheduler.clone());
    let own_url = settings.grpc_url(bound);
    let pages = &settings.web_ui;
    let has_own_address = pages.public_url.is_some() || pages.listen.is_some();
    let web_ui_url = has_own_address.then(|| settings.web_ui_url(settings.listen));
    let web_ui_url = (pages.mode != WebUiMode::Off).then(|| web_ui_url.unwrap_or_default());
    let pages = web_ui_url.clone();
    let is_for_actions = settings.worker_slots > 0 || settings.cluster.is_some();
    // What `login` must know to write Bazel's lines, and `token` to write an invitation.
    let client = async move |extensions: Extensions| {
        let caller = caller(&extensions);
        let rights = caller.identity().map(Identity::rights_anywhere);
        let may = |right| rights.is_some_and(|rights| rights.allows_any(right));
        // A single node without slots is only a cache, unless it has external workers.
        let has_workers = is_for_actions
            || scheduler.dispatch().snapshot().await.is_ok_and(|it| !it.workers.is_empty());
        Json(json!({
            "executes": has_workers && may(Rights::EXECUTE),
            "uploads": may(Rights::UPLOAD),
            "sends_events": may(Rights::EVENTS),
            "web_ui": pages,
            "server": caller.is_own_machine().then_some(own_url),
        }))
    };
    let sign_in_pages = async move |State(gate): State<Gate>| {
        let has_sign_in = identities(&gate)?.has_sign_in();
        let missing = "this cluster has no single sign-on; give a token with --token_file\n";
        web_ui_url.filter(|_| has_sign_in).ok_or((StatusCode::NOT_FOUND, missing.to_owned()))
    };
    Router::new()
        .route("/access/whoami", get(whoami))
        .route("/access/client", get(client))
        // GET returns the URL of the web UI, or an empty body if the web UI is on this port.
        .route("/access/login", get(sign_in_pages).delete(log_out))
        .route("/access/tokens", get(list).put(create).delete(revoke))
        .with_state(gate)
        .merge(rotation)
}

pub(crate) fn identities(gate: &Gate) -> Result<&Identities, HttpError> {
    let missing = "this node has no --policy, and its flags for access leave it no identities\n";
    Ok(gate.authenticator().identities().ok_or((StatusCode::NOT_FOUND, missing.to_owned()))?)
}

pub(crate) fn http_error(error: Error) -> HttpError {
    match error {
        Error::Invalid(why) => (StatusCode::BAD_REQUEST, why + "\n"),
        Error::Unavailable(why) => {
            (StatusCode::SERVICE_UNAVAILABLE, why + "; repeat the request\n")
        }
    }
}

/// Authenticates again, because the router lets a wrong credential pass where no right is needed.
async fn whoami(
    State(gate): State<Gate>,
    headers: HeaderMap,
    extensions: Extensions,
) -> Result<String, HttpError> {
    let client = bbb_port::client::of(&headers, &extensions);
    let caller = match gate.authenticator().authenticate(&headers, &client).await {
        Err(Error::Invalid(why)) => return Err((StatusCode::UNAUTHORIZED, why + "\n")),
        outcome => outcome.map_err(http_error)?,
    };
    let Some(identity) = caller.identity().filter(|identity| !identity.name().is_empty()) else {
        let rights = gate.policy().rights_everywhere(&caller);
        return Ok(match gate.authenticator().source() {
            PolicySource::Default if caller.is_own_machine() => {
                format!("You are on the node's own machine, which gives you: {rights}.\n")
            }
            PolicySource::Default => format!(
                "You have no token, and so {rights}. On a node's machine, `{INVITE_COMMAND}` makes one.\n"
            ),
            _ => format!("This node has no --policy. Its flags give you: {rights}.\n"),
        });
    };
    let mut text = identity.to_string();
    for unused in gate.authenticator().unused_credentials(&caller, &headers, &client).await {
        text += &format!("The request also has {unused}, which does not count.\n");
    }
    Ok(text)
}

async fn log_out(
    State(gate): State<Gate>,
    headers: HeaderMap,
    extensions: Extensions,
) -> Result<(), HttpError> {
    let identities = identities(&gate)?;
    let client = bbb_port::client::of(&headers, &extensions);
    match gate.authenticator().authenticate(&headers, &client).await {
        Ok(caller) => identities.sign_out(&caller, &headers).await.map_err(http_error),
        // The token is no longer valid, so there is nothing to revoke.
        Err(Error::Invalid(_)) => Ok(()),
        Err(fault) => Err(http_error(fault)),
    }
}

#[derive(Deserialize)]
struct TokenQuery {
    name: String,
    expires_in: Option<String>,
}

async fn list(State(gate): State<Gate>) -> Result<Json<Value>, HttpError> {
    Ok(Json(json!({ "tokens": identities(&gate)?.tokens().await.map_err(http_error)? })))
}

async fn create(
    State(gate): State<Gate>,
    Extension(propagation): Extension<Propagation>,
    extensions: Extensions,
    Query(TokenQuery { name, expires_in }): Query<TokenQuery>,
) -> Result<String, HttpError> {
    let by = caller(&extensions);
    let identities = identities(&gate)?;
    let is_first = identities.trusts_all_actions();
    let token = identities.create_token(&by, &name, expires_in.as_deref()).await;
    let token = token.map_err(http_error)?;
    if is_first {
        propagation.confirm().await;
    }
    Ok(token + "\n")
}

async fn revoke(
    State(gate): State<Gate>,
    Extension(propagation): Extension<Propagation>,
    extensions: Extensions,
    Query(TokenQuery { name, .. }): Query<TokenQuery>,
) -> Result<String, HttpError> {
    let revoked = identities(&gate)?.revoke(&caller(&extensions), &name).await;
    let lines = revoked
        .map_err(http_error)?
        .into_iter()
        .map(|it| format!("Revoked {} of {}.\n", it.id, it.identity));
    Ok(lines.collect::<String>() + &propagation.confirm().await)
}
