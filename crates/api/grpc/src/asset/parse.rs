//! Validates Remote Asset requests and converts them to `bbb-assets` types.

use bbb_assets::{AssetFetch, AssetKind, AssetPush, AssetUri, Qualifiers};
use bbb_digest::{Digest, Function, InstanceName, InstanceNameError};
use bbb_reapi::{
    Invalid, duration,
    proto::{
        asset::{FetchBlobRequest, PushBlobRequest, Qualifier},
        reapi,
    },
    requested_function, required_digest, timestamp,
};
use bbb_store::Provenance;

/// How many URIs one request may name, and how many references.
const MAX_URIS: usize = 256;
const MAX_REFERENCES: usize = 10_000;

/// Parses a `FetchBlob` or `FetchDirectory` request.
pub(super) fn fetch(kind: AssetKind, request: &FetchBlobRequest) -> Result<AssetFetch, Invalid> {
    let (uris, qualifiers) = uris_and_qualifiers(kind, &request.uris, &request.qualifiers)?;
    let timeout = request.timeout.as_ref().map(duration).transpose();
    let oldest = request.oldest_content_accepted.as_ref().map(timestamp).transpose();
    Ok(AssetFetch {
        instance: instance(&request.instance_name)?,
        kind,
        function: requested_function(request.digest_function, None)?,
        uris,
        qualifiers,
        timeout: timeout.map_err(|invalid| with_field_name(invalid, "timeout"))?,
        oldest: oldest.map_err(|invalid| with_field_name(invalid, "oldest_content_accepted"))?,
        writer: Provenance::default(),
    })
}

/// Parses a `PushBlob` or `PushDirectory` request.
pub(super) fn push(kind: AssetKind, request: &PushBlobRequest) -> Result<AssetPush, Invalid> {
    let (uris, qualifiers) = uris_and_qualifiers(kind, &request.uris, &request.qualifiers)?;
    let content = request.blob_digest.as_ref();
    let function = requested_function(request.digest_function, content)?;
    // Errors use the field name of the client's original message.
    let field = match kind {
        AssetKind::Blob => "blob_digest",
        AssetKind::Directory => "root_directory_digest",
    };
    let expires = request.expire_at.as_ref().map(timestamp).transpose();
    Ok(AssetPush {
        instance: instance(&request.instance_name)?,
        uris,
        qualifiers,
        kind,
        content: required_digest(function, field, content)?,
        blobs: references(function, "references_blobs", &request.references_blobs)?,
        directories: references(
            function,
            "references_directories",
            &request.references_directories,
        )?,
        expires: expires.map_err(|invalid| with_field_name(invalid, "expire_at"))?,
        writer: Provenance::default(),
    })
}

/// Parses the URIs and qualifiers that identify an asset.
fn uris_and_qualifiers(
    kind: AssetKind,
    uris: &[String],
    qualifiers: &[Qualifier],
) -> Result<(Vec<AssetUri>, Qualifiers), Invalid> {
    if uris.is_empty() || uris.len() > MAX_URIS {
        let what = format!("has {} entries; use 1 to {MAX_URIS}", uris.len());
        return Err(Invalid::new("uris", what));
    }
    let parse = |(index, uri): (usize, &String)| AssetUri::parse(&format!("uris[{index}]"), uri);
    let uris = uris.iter().enumerate().map(parse).collect::<Result<Vec<_>, _>>()?;
    let pairs = qualifiers.iter().map(|pair| (&*pair.name, &*pair.value));
    let qualifiers = Qualifiers::parse(kind, &uris, pairs)?;
    Ok((uris, qualifiers))
}

fn references(
    function: Function,
    field: &str,
    digests: &[reapi::Digest],
) -> Result<Vec<Digest>, Invalid> {
    if digests.len() > MAX_REFERENCES {
        return Err(Invalid::new(field, format!("has more than {MAX_REFERENCES} entries")));
    }
    let parse =
        |(index, digest)| required_digest(function, &format!("{field}[{index}]"), Some(digest));
    digests.iter().enumerate().map(parse).collect()
}

fn instance(name: &str) -> Result<InstanceName, Invalid> {
    name.parse().map_err(|error: InstanceNameError| Invalid::new("instance_name", error))
}

fn with_field_name(invalid: Invalid, field: &str) -> Invalid {
    Invalid { field: field.to_owned(), ..invalid }
}
