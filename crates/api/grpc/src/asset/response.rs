//! Builds the response to a Remote Asset `Fetch` call.

use bbb_assets::{FetchError, FetchStatus, FoundAsset};
use bbb_digest::Function;
use bbb_reapi::{ToProto as _, function_code, proto::asset::FetchBlobResponse, to_timestamp};
use tonic::Status;

use crate::status::{
    IntoStatus as _, aborted, deadline_exceeded, exhausted, not_found, ok_message,
    permission_denied,
};

/// Converts the outcome of a fetch. Failures at the origin go into the response's status; all other
/// errors fail the call.
pub(super) fn to_response(
    uris: Vec<String>,
    function: Function,
    outcome: Result<FoundAsset, FetchError>,
) -> Result<FetchBlobResponse, Status> {
    let (status, uri_index, content, expires) = match outcome {
        Ok(FoundAsset { uri_index, content, expires }) => {
            (ok_message(), uri_index, Some(content), expires)
        }
        Err(FetchError::Upstream { status: failed, uri_index, what }) => {
            (to_status(failed, what).into_message(), uri_index, None, None)
        }
        Err(error) => return Err(error.into_status()),
    };
    Ok(FetchBlobResponse {
        status: Some(status),
        uri: uris.into_iter().nth(uri_index).unwrap_or_default(),
        qualifiers: Vec::new(),
        expires_at: expires.map(to_timestamp),
        blob_digest: content.map(|digest| digest.to_proto()),
        digest_function: function_code(function) as i32,
    })
}

fn to_status(failed: FetchStatus, what: String) -> Status {
    match failed {
        FetchStatus::NotFound => not_found(what),
        FetchStatus::Denied => permission_denied(what),
        FetchStatus::Aborted => aborted(what),
        FetchStatus::TimedOut => deadline_exceeded(what),
        FetchStatus::Exhausted => exhausted("origin", what),
    }
}
