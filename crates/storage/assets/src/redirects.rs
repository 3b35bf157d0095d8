//! Follows redirects for downloads and git fetches. Each request, or hop, goes through
//! `OriginClient`, which checks its address.

use http::{HeaderMap, Method, StatusCode, header};
use tokio::time::{self, Instant};
use url::Url;

use crate::{
    OriginClient,
    failure::FetchStatus,
    origin::{INVALID_LOCATION, OriginResponse},
    retry::AttemptError,
    uri::redacted,
};

/// The maximum number of redirects to follow.
const MAX_REDIRECTS: usize = 10;

/// Requests `from`, follows redirects, and returns the final URL and response. `headers` supplies
/// each hop's headers.
///
/// A redirect from https to http requires `has_checksum` (the content will be verified). Gives up
/// on a silent origin at `deadline`, to leave time for other URLs.
pub(crate) async fn follow(
    origins: &OriginClient,
    method: &Method,
    from: &Url,
    has_checksum: bool,
    headers: impl Fn(&Url) -> HeaderMap,
    deadline: Instant,
) -> Result<(Url, OriginResponse), AttemptError> {
    let followed = follow_redirects(origins, method, from, has_checksum, headers);
    let Ok(followed) = time::timeout_at(deadline, followed).await else {
        let what = "no answer within this URL's share of the timeout";
        return Err(AttemptError::permanent(FetchStatus::TimedOut, what));
    };
    let (url, mut response) = followed?;
    response.limit_stall_to(deadline);
    Ok((url, response))
}

async fn follow_redirects(
    origins: &OriginClient,
    method: &Method,
    from: &Url,
    has_checksum: bool,
    headers: impl Fn(&Url) -> HeaderMap,
) -> Result<(Url, OriginResponse), AttemptError> {
    let mut url = from.clone();
    for _ in 0..=MAX_REDIRECTS {
        let response = origins.send(method, &url, headers(&url)).await.map_err(|error| {
            let error = AttemptError::from(error);
            if url == *from {
                return error;
            }
            error.with_context(&format!("redirected to {}", redacted(&url)))
        })?;
        if !is_redirect(response.status()) {
            return Ok((url, response));
        }
        url = redirect_target(&url, &response, has_checksum)
            .map_err(|(failed, what)| AttemptError::permanent(failed, what))?;
    }
    let what = format!("the server redirects more than {MAX_REDIRECTS} times");
    Err(AttemptError::permanent(FetchStatus::Aborted, what))
}

/// Validates and returns the target of a redirect.
fn redirect_target(
    url: &Url,
    response: &OriginResponse,
    has_checksum: bool,
) -> Result<Url, (FetchStatus, String)> {
    let target = response.header(header::LOCATION).and_then(|location| url.join(location).ok());
    let Some(mut target) = target else {
        return Err((FetchStatus::Aborted, INVALID_LOCATION.to_owned()));
    };
    if !matches!(target.scheme(), "http" | "https") {
        let what =
            format!("the server redirects to {}, which is not http or https", redacted(&target));
        return Err((FetchStatus::Denied, what));
    }
    if url.scheme() == "https" && target.scheme() == "http" && !has_checksum {
        let what = format!(
            "the server redirects from https to {}, and there is no checksum",
            redacted(&target)
        );
        return Err((FetchStatus::Denied, what));
    }
    // Only the client may supply credentials.
    let _ = (target.set_username(""), target.set_password(None));
    target.set_fragment(None);
    Ok(target)
}

fn is_redirect(status: StatusCode) -> bool {
    matches!(status.as_u16(), 301 | 302 | 303 | 307 | 308)
}
