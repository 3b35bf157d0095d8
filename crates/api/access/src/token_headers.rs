//! Finds the token in the headers of a request, in any of the ways in which clients can send one.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use http::{HeaderMap, HeaderName, header::AUTHORIZATION};

use crate::entries::TOKEN_PREFIX;

/// The header for a token, for clients that cannot send `Authorization` or whose proxy uses it.
pub const TOKEN_HEADER: &str = "x-build-key";

static TOKEN_HEADER_NAME: HeaderName = HeaderName::from_static(TOKEN_HEADER);

/// The headers that can carry a token, `Authorization` first. Workspaces that were set up for
/// BuildBuddy send the last.
static TOKEN_HEADERS: [HeaderName; 3] = [
    AUTHORIZATION,
    HeaderName::from_static(TOKEN_HEADER),
    HeaderName::from_static("x-buildbuddy-api-key"),
];

/// The longest header that is parsed. The tokens of issuers have 1 to 4 KiB.
const MAX_HEADER_BYTES: usize = 16 << 10;

/// One value of a header that can carry a token.
#[derive(Clone, Copy)]
pub(crate) struct TokenHeader<'a> {
    pub(crate) header: &'static HeaderName,
    pub(crate) value: &'a [u8],
}

impl TokenHeader<'_> {
    /// Whether it came in the header that `login` and credential helpers use.
    pub(crate) fn is_authorization(self) -> bool {
        *self.header == AUTHORIZATION
    }
}

/// All values of the token headers, `Authorization` first. A proxy may have joined the values of
/// one header with commas.
pub(crate) fn all(headers: &HeaderMap) -> impl Iterator<Item = TokenHeader<'_>> {
    TOKEN_HEADERS.iter().flat_map(move |header| {
        let lines = headers.get_all(header).into_iter();
        let values = lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b','));
        values.map(move |value| TokenHeader { header, value: value.trim_ascii() })
    })
}

/// The first token of the cluster, valid or not.
pub(crate) fn cluster_token(headers: &HeaderMap) -> Option<String> {
    all(headers).filter_map(|it| token(it.value)).find(|token| token.starts_with(TOKEN_PREFIX))
}

/// The value that is meant as a token, for a request in which none was recognised.
pub(crate) fn fallback_value(headers: &HeaderMap) -> Option<&[u8]> {
    let value = headers.get(&TOKEN_HEADER_NAME).or_else(|| headers.get(AUTHORIZATION))?;
    Some(value.as_bytes())
}

/// The token in a header value: alone, after `Bearer`, or as the password of basic authentication,
/// or else its user name.
pub(crate) fn token(value: &[u8]) -> Option<String> {
    let value = str::from_utf8(value).ok().filter(|it| it.len() <= MAX_HEADER_BYTES)?.trim();
    match value.split_once(' ') {
        None => Some(value.to_owned()),
        Some((scheme, token)) if scheme.eq_ignore_ascii_case("bearer") => {
            Some(token.trim().to_owned())
        }
        Some((scheme, encoded)) if scheme.eq_ignore_ascii_case("basic") => {
            let pair = String::from_utf8(STANDARD.decode(encoded.trim()).ok()?).ok()?;
            let (user, password) = pair.split_once(':')?;
            Some(if password.trim().is_empty() { user } else { password }.trim().to_owned())
        }
        Some(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn every_form_gives_the_token_and_no_bytes_panic(secret in "[a-z0-9_.]{1,80}", bytes: Vec<u8>) {
            let basic = |pair: String| format!("basic {}", STANDARD.encode(pair));
            for value in [
                format!(" {secret} "),
                format!("BEARER  {secret}"),
                basic(format!("ann:{secret}\n")),
                basic(format!("{secret}:")),
            ] {
                prop_assert_eq!(token(value.as_bytes()), Some(secret.clone()));
            }
            token(&bytes);
        }
    }
}
