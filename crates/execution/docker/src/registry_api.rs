//! A read-only OCI registry: the pull side of the distribution specification, with which `proxy`
//! answers an action's Docker daemon.

use std::sync::Arc;

use axum::{
    Json,
    body::Body,
    response::{IntoResponse as _, Response},
};
use bbb_digest::{Digest, Function};
use bbb_registry::{PullError, Version, oci_digest};
use bytes::Bytes;
use futures::TryFutureExt as _;
use http::{
    Method, StatusCode,
    header::{AUTHORIZATION, CONTENT_LENGTH, CONTENT_TYPE, WWW_AUTHENTICATE},
    request,
};
use serde_json::{Value, json};

use crate::{
    Route,
    pulls::{ImageBlob, Pulls},
    route::TOKEN_PATH,
};

const ONLY_PULLS: &str = "the Docker daemon of an action can only pull images";
const INDEX_TYPE: &str = "application/vnd.oci.image.index.v1+json";
const DIGEST_HEADER: &str = "docker-content-digest";

/// Answers a request that was meant for `registry`.
pub(crate) async fn answer(
    pulls: &Arc<Pulls>,
    registry: &str,
    request: &request::Parts,
) -> Response {
    match Route::parse(registry, request.uri.path()) {
        // A client with an identity token uses POST.
        Route::Token => Json(json!({"access_token": "anonymous"})).into_response(),
        _ if ![Method::GET, Method::HEAD].contains(&request.method) => {
            error(StatusCode::METHOD_NOT_ALLOWED, "UNSUPPORTED", ONLY_PULLS)
        }
        // Only a login repeats this request with its token.
        Route::VersionCheck if request.headers.contains_key(AUTHORIZATION) => {
            error(StatusCode::FORBIDDEN, "UNSUPPORTED", &pulls.refuse_login(registry))
        }
        Route::VersionCheck => challenge(registry),
        Route::Manifest(reference) => match pulls.manifest(&reference).await {
            Ok(body) => manifest(body),
            Err(PullError::Absent(why)) => error(StatusCode::NOT_FOUND, "MANIFEST_UNKNOWN", &why),
            // This status and code make Docker show the reason. It prints no message for a 5xx,
            // and wrongly advises `docker login` for `DENIED`.
            Err(why) => error(StatusCode::FORBIDDEN, "UNAVAILABLE", &why.to_string()),
        },
        Route::Blob(hash) => blob(pulls, hash),
        // The cluster keeps no referrers, because they change while an image's digest stays. After
        // a 404, the client would ask for a tag, which `--require_image_digests` refuses.
        Route::Referrers => {
            let none = json!({"schemaVersion": 2, "mediaType": INDEX_TYPE, "manifests": []});
            ([(CONTENT_TYPE, INDEX_TYPE)], none.to_string()).into_response()
        }
        Route::Malformed => {
            let why = "the repository or tag is malformed, or the digest is not SHA-256";
            error(StatusCode::BAD_REQUEST, "NAME_INVALID", why)
        }
        Route::Unsupported => error(StatusCode::NOT_FOUND, "UNSUPPORTED", ONLY_PULLS),
    }
}

/// No pull needs a token. But without a challenge, `docker login` reports success for any password.
fn challenge(registry: &str) -> Response {
    let version = [("docker-distribution-api-version", "registry/2.0")];
    let challenge =
        [(WWW_AUTHENTICATE, format!(r#"Bearer realm="https://{registry}{TOKEN_PATH}""#))];
    let body = error(StatusCode::UNAUTHORIZED, "UNAUTHORIZED", "the request has no token");
    (version, challenge, body).into_response()
}

fn blob(pulls: &Arc<Pulls>, hash: [u8; 32]) -> Response {
    let digest = [(DIGEST_HEADER, Version::Digest(hash).to_string())];
    match pulls.blob(hash) {
        Some(ImageBlob::Configuration(body)) => (digest, body).into_response(),
        Some(ImageBlob::Layer(layer)) => {
            let length = [(CONTENT_LENGTH, layer.digest.size_bytes())];
            // The headers go first, because the cluster may take minutes to pull the image.
            let bytes = Arc::clone(pulls).read(layer).try_flatten_stream();
            (digest, length, Body::from_stream(bytes)).into_response()
        }
        None => error(StatusCode::NOT_FOUND, "BLOB_UNKNOWN", "no pulled image has this blob"),
    }
}

fn manifest(body: Bytes) -> Response {
    let parsed: Value = serde_json::from_slice(&body).unwrap_or_default();
    // Only OCI's formats may leave out their type.
    let media_type = parsed["mediaType"].as_str().unwrap_or(match parsed["manifests"] {
        Value::Null => "application/vnd.oci.image.manifest.v1+json",
        _ => INDEX_TYPE,
    });
    let digest = oci_digest(Digest::of(Function::Sha256, &body));
    ([("content-type", media_type), (DIGEST_HEADER, &digest)], body).into_response()
}

fn error(status: StatusCode, code: &str, message: &str) -> Response {
    (status, Json(json!({"errors": [{"code": code, "message": message}]}))).into_response()
}
