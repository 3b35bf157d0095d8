//! Recognises the placeholder credentials that tools send when their CI job has no token, as in a
//! pull request from a fork. The server treats such a request as anonymous instead of rejecting it.

use bbb_access::TOKEN_HEADER;
use http::{HeaderMap, HeaderValue, header::AUTHORIZATION};

/// Turborepo uses no remote cache without a token, so its setup snippet sends this one.
pub(crate) const NO_TOKEN: &str = "none";
/// Base64 of `token:`, the user name in Gradle's setup snippet with an empty password.
const EMPTY_PASSWORD: &str = "dG9rZW46";

/// The headers without placeholder credentials. `None` if they contain none.
pub(crate) fn without_placeholders(headers: &HeaderMap) -> Option<HeaderMap> {
    let mut rest = headers.clone();
    for name in [AUTHORIZATION.as_str(), TOKEN_HEADER] {
        if headers.get(name).is_some_and(is_placeholder) {
            rest.remove(name);
        }
    }
    (rest.len() < headers.len()).then_some(rest)
}

fn is_placeholder(value: &HeaderValue) -> bool {
    let Ok(value) = value.to_str() else { return false };
    let (scheme, token) = value.trim().split_once(' ').unwrap_or((value.trim(), ""));
    match scheme.to_ascii_lowercase().as_str() {
        "" | "bearer" => matches!(token.trim(), "" | NO_TOKEN),
        "basic" => token.trim() == EMPTY_PASSWORD,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_empty_credentials_are_dropped() {
        let headers = |key: &str, authorization: &str| {
            let pairs = [(TOKEN_HEADER, key), ("authorization", authorization)];
            HeaderMap::from_iter(pairs.map(|it| (it.0.parse().unwrap(), it.1.parse().unwrap())))
        };
        for empty in ["", " ", "Bearer", "bearer  ", "Bearer none", "Basic dG9rZW46"] {
            let rest = without_placeholders(&headers("bbb_a", empty)).unwrap();
            assert_eq!(rest.keys().collect::<Vec<_>>(), [TOKEN_HEADER], "{empty:?}");
            assert!(without_placeholders(&headers("", empty)).unwrap().is_empty());
        }
        for token in ["bbb_a", "Bearer bbb_a", "Bearer nonesuch", "Basic dG9rZW46eA==", "Basic"] {
            assert_eq!(without_placeholders(&headers("bbb_a", token)), None, "{token:?}");
        }
    }
}
