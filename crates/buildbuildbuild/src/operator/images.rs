//! Sets up the node's access to container registries, and serves `PUT /images/pin` (resolve a tag
//! to a digest) and `PUT /images/pull` (copy the layers into the CAS). The subcommands `image pin`
//! and `replay` call them.

use std::sync::Arc;

use axum::{
    Json, Router,
    extract::{Path, Query, State},
    http::{Extensions, HeaderMap, StatusCode, header::ORIGIN},
    routing::put,
};
use bbb_access::{Gate, Rights};
use bbb_digest::InstanceName;
use bbb_distrust::Distrust;
use bbb_grpc::execution::registry_credentials;
use bbb_images::ARCHITECTURE;
use bbb_registry::{Image, ImageRequest, ImageSource, PullCredentials, PullError, Registries};
use bbb_sync::with_causes;
use serde_json::{Value, json};
use tokio::sync::watch;

use crate::{
    node::membership::Membership,
    operator::{WorkerMetrics, route_rules::caller},
};

type HttpError = (StatusCode, String);

/// The node's sources of container images.
#[derive(Clone)]
pub(crate) struct NodeImages {
    /// Pulls from registries directly.
    pub(crate) local: Registries,
    /// In a cluster, forwards each pull to the node that owns the image. Otherwise the same as
    /// `local`.
    pub(crate) shared: Arc<dyn ImageSource>,
    /// Counts pulled bytes. The worker adds its own metrics when it starts.
    pub(crate) metrics: WorkerMetrics,
}

impl NodeImages {
    pub(crate) fn new(local: Registries, membership: Option<&Membership>) -> Self {
        let shared: Arc<dyn ImageSource> = match membership {
            Some(membership) => Arc::new(membership.cluster_images(local.clone())),
            None => Arc::new(local.clone()),
        };
        Self { metrics: WorkerMetrics::new(local.clone()), local, shared }
    }

    pub(crate) fn routes(&self, gate: Gate, distrust: Arc<Distrust>) -> Router {
        Router::new().route("/images/{verb}", put(handle)).with_state((
            self.clone(),
            gate,
            distrust,
        ))
    }

    async fn pull(&self, pull: &ImageRequest) -> Result<Arc<Image>, PullError> {
        let image = self.shared.resolve(pull).await?;
        self.shared.fetch_layers(pull, &image, &watch::Sender::default()).await?;
        Ok(image)
    }
}

async fn handle(
    State((images, gate, distrust)): State<(NodeImages, Gate, Arc<Distrust>)>,
    Path(verb): Path<String>,
    Query(query): Query<Vec<(String, String)>>,
    headers: HeaderMap,
    extensions: Extensions,
) -> Result<Json<Value>, HttpError> {
    // Prevents CSRF: any website can reach an unprotected node through a visitor's browser.
    if headers.contains_key(ORIGIN) {
        return Err((StatusCode::FORBIDDEN, "browsers cannot pull images".into()));
    }
    let pull =
        parse(&query, &headers).map_err(|error| (StatusCode::BAD_REQUEST, error.to_string()))?;
    let allowed = gate.authorize(&caller(&extensions), &pull.instance, Rights::EXECUTE);
    allowed.map_err(|error| (StatusCode::FORBIDDEN, error.to_string()))?;
    let image = match verb.as_str() {
        "pin" => images.local.resolve_now(&pull).await,
        "pull" => images.pull(&pull).await,
        _ => return Err((StatusCode::NOT_FOUND, "use /images/pin or /images/pull".into())),
    };
    let image = image.map_err(|error| (status(&error), with_causes(&error)))?;
    let layers: Vec<_> = image.layers.iter().map(ToString::to_string).collect();
    Ok(Json(json!({
        "pinned": image.digest_reference,
        "layers": layers,
        "environment": image.environment,
        "entrypoint": image.entrypoint,
        "exec_root": distrust.exec_root.path(),
    })))
}

fn parse(query: &[(String, String)], headers: &HeaderMap) -> anyhow::Result<ImageRequest> {
    let value =
        |wanted| query.iter().find(|(name, _)| name == wanted).map_or("", |(_, value)| value);
    let credentials = registry_credentials(headers)?;
    Ok(ImageRequest {
        instance: value("instance").parse::<InstanceName>()?,
        reference: value("image").to_owned(),
        architecture: ARCHITECTURE.to_owned(),
        credentials: credentials.map(|it| PullCredentials {
            username: it.username.clone(),
            password: it.password.clone(),
        }),
    })
}

const fn status(error: &PullError) -> StatusCode {
    match error {
        PullError::Invalid(_) => StatusCode::BAD_REQUEST,
        PullError::Absent(_) | PullError::Refused(_) => StatusCode::UNPROCESSABLE_ENTITY,
        PullError::Unreachable(_) => StatusCode::BAD_GATEWAY,
        PullError::Storage(_) => StatusCode::SERVICE_UNAVAILABLE,
    }
}
