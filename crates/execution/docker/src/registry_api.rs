//! A read-only OCI registry: the manifest and blob routes of the distribution specification, with
//! which `proxy` answers the pulls of an action's Docker daemon.

use std::sync::Arc;

use axum::{
    Json,
    body::Body,
    response::{IntoResponse as _, Response},
};
use bbb_digest::{Digest, Function};
use bbb_registry::oci_digest;
use bytes::Bytes;
use futures::TryFutureExt as _;
use http::{Method, StatusCode, header::CONTENT_LENGTH};
use serde_json::{Value, json};

use crate::pulls::{ImageBlob, Pulls};

const ONLY_PULLS: &str = "the Docker daemon of an action can only pull images";

#[derive(Debug, PartialEq, Eq)]
enum Route<'a> {
    VersionCheck,
    /// `version` is a tag or a digest.
    Manifest {
        repository: &'a str,
        version: &'a str,
    },
    Blob {
        digest: &'a str,
    },
}

impl<'a> Route<'a> {
    fn parse(path: &'a str) -> Option<Self> {
        let path = path.strip_prefix("/v2/")?;
        if path.is_empty() {
            return Some(Self::VersionCheck);
        }
        // From the end, because a repository may be called `manifests`.
        let (path, last) = path.rsplit_once('/')?;
        match path.rsplit_once('/')? {
            (repository, "manifests") => Some(Self::Manifest { repository, version: last }),
            (_, "blobs") => Some(Self::Blob { digest: last }),
            _ => None,
        }
    }
}

/// Answers a request that was meant for `registry`.
pub(crate) async fn answer(
    pulls: &Arc<Pulls>,
    registry: &str,
    method: &Method,
    path: &str,
) -> Response {
    if ![Method::GET, Method::HEAD].contains(method) {
        return error(StatusCode::METHOD_NOT_ALLOWED, "UNSUPPORTED", ONLY_PULLS);
    }
    match Route::parse(path) {
        Some(Route::VersionCheck) => {
            ([("docker-distribution-api-version", "registry/2.0")], Json(json!({}))).into_response()
        }
        Some(Route::Manifest { repository, version }) => {
            // The digest of a manifest in an index that was served needs no lookup.
            if let Some(ImageBlob::Document(body)) = pulls.content(version) {
                return manifest(body);
            }
            let separator = if version.contains(':') { '@' } else { ':' };
            match pulls
                .resolve(format!("docker://{registry}/{repository}{separator}{version}"))
                .await
            {
                Ok(body) => manifest(body),
                // This status and code make Docker show the reason. It prints no message for a 5xx,
                // and wrongly advises `docker login` for `DENIED`.
                Err(why) => error(StatusCode::FORBIDDEN, "UNAVAILABLE", &why.to_string()),
            }
        }
        Some(Route::Blob { digest }) => match pulls.content(digest) {
            Some(ImageBlob::Document(body)) => body.into_response(),
            Some(ImageBlob::Layer(layer)) => {
                let length = [(CONTENT_LENGTH, layer.digest.size_bytes())];
                // The headers go first, because the cluster may take minutes to pull the image.
                let bytes = Arc::clone(pulls).read(layer).try_flatten_stream();
                (length, Body::from_stream(bytes)).into_response()
            }
            None => error(StatusCode::NOT_FOUND, "BLOB_UNKNOWN", "no pulled image has this blob"),
        },
        None => error(StatusCode::NOT_FOUND, "UNSUPPORTED", ONLY_PULLS),
    }
}

fn manifest(body: Bytes) -> Response {
    let parsed: Value = serde_json::from_slice(&body).unwrap_or_default();
    // Only OCI's formats may leave out their type.
    let media_type = parsed["mediaType"].as_str().unwrap_or(match parsed["manifests"] {
        Value::Null => "application/vnd.oci.image.manifest.v1+json",
        _ => "application/vnd.oci.image.index.v1+json",
    });
    let digest = oci_digest(Digest::of(Function::Sha256, &body));
    ([("content-type", media_type), ("docker-content-digest", &digest)], body).into_response()
}

fn error(status: StatusCode, code: &str, message: &str) -> Response {
    (status, Json(json!({"errors": [{"code": code, "message": message}]}))).into_response()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn any_repository_is_routed(
            repository in "((v2|manifests|blobs|a)/){0,3}(manifests|blobs|a)",
            version in "manifests|blobs|1|sha256:ab",
        ) {
            let (repository, version) = (&*repository, &*version);
            let [manifest, blob, other] =
                ["manifests", "blobs", "referrers"].map(|it| format!("/v2/{repository}/{it}/{version}"));
            prop_assert_eq!(Route::parse(&manifest), Some(Route::Manifest { repository, version }));
            prop_assert_eq!(Route::parse(&blob), Some(Route::Blob { digest: version }));
            prop_assert_eq!(Route::parse(&other), None);
        }
    }
}
