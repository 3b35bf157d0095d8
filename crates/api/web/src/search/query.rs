//! Classifies the text that people paste into the search box or pass to `buildbuildbuild why`: a
//! link, a digest, an operation's name, or other text.

use bbb_digest::{Digest, Function};
use bbb_html::Url;

/// The beginnings of the paths of pages that name one thing.
const OWN_PATHS: [&str; 6] = ["/i/", "/invocation/", "/a/", "/tree/", "/blob/", "/t?"];

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum SearchQuery {
    /// A link to these pages, maybe on a node that is gone.
    Page(Url),
    /// `hash/size`, or a resource name or `bytestream://` URI, which also has the instance.
    Digest(Digest, Option<String>),
    /// The id in an operation's name.
    Operation(String),
    /// An id, hash, label, name or the URL of a CI job.
    Text(String),
}

impl SearchQuery {
    pub(crate) fn parse(typed: &str) -> Self {
        let text =
            typed.trim_matches(|char: char| char.is_whitespace() || "\"'`<>,".contains(char));
        let after_scheme = text.split_once("://").map(|(_, rest)| rest);
        let path = after_scheme.and_then(|rest| Some(&rest[rest.find('/')?..])).unwrap_or(text);
        if !text.starts_with("bytestream:") && OWN_PATHS.iter().any(|own| path.starts_with(own)) {
            return Self::Page(Url::new(path.split('#').next().unwrap_or(path)));
        }
        if let Some(digest) = digest(path) {
            return Self::Digest(digest, instance(path));
        }
        match path.rsplit_once("operations/") {
            Some((_, id)) if id.len() == 32 && is_hex(id) => Self::Operation(id.to_lowercase()),
            _ => Self::Text(text.split(' ').find(|word| is_uuid(word)).unwrap_or(text).to_owned()),
        }
    }
}

pub(crate) fn is_hex(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

fn is_uuid(text: &str) -> bool {
    text.split('-').map(str::len).eq([8, 4, 4, 4, 12]) && text.split('-').all(is_hex)
}

/// A hash followed by a size. Tools separate them by `/`, `:`, `-` or `size_bytes:`.
fn digest(text: &str) -> Option<Digest> {
    let text = text.to_ascii_lowercase();
    let words = text.split(|char: char| !char.is_ascii_alphanumeric());
    let words: Vec<_> =
        words.filter(|word| !["", "size", "bytes", "sizebytes"].contains(word)).collect();
    let named = words.iter().rev().find_map(|word| Function::from_name(word));
    words.windows(2).find_map(|pair| {
        let function = named.or(Function::inferred_from_hex_len(pair[0].len()))?;
        Digest::parse(function, pair[0], pair[1].parse().ok()?).ok()
    })
}

fn instance(resource: &str) -> Option<String> {
    let segments: Vec<_> = resource.trim_start_matches('/').split('/').collect();
    let is_keyword = |segment: &&str| ["blobs", "compressed-blobs", "uploads"].contains(segment);
    Some(segments[..segments.iter().position(is_keyword)?].join("/"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_digests_as_tools_print_them() {
        let digest = Digest::of(Function::Sha256, b"abc");
        let hash = digest.hex();
        for typed in [
            format!(" {hash}/3\n"),
            format!("'{hash}:3'").to_uppercase(),
            format!("sha256-{hash}-3"),
            format!("hash: \"{hash}\" size_bytes: 3"),
        ] {
            assert_eq!(SearchQuery::parse(&typed), SearchQuery::Digest(digest, None), "{typed}");
        }
        let uri = format!("bytestream://node:1/a/b/blobs/{hash}/3");
        assert_eq!(SearchQuery::parse(&uri), SearchQuery::Digest(digest, Some("a/b".to_owned())));
    }

    #[test]
    fn reads_lines_of_bazel_output() {
        let id = "0f8fad5b-d9cb-469f-a165-70867728950e";
        let line = format!("INFO: Streaming build results to: http://gone:1/i/{id}");
        assert_eq!(SearchQuery::parse(&line), SearchQuery::Page(Url::new("/i").join(id)));
        assert_eq!(
            SearchQuery::parse(&format!("INFO: Invocation ID: {id}")),
            SearchQuery::Text(id.to_owned())
        );
    }

    proptest::proptest! {
        #[test]
        fn never_leads_to_another_host(typed in r"(http://|/i/|/|\\|operations/|blobs|[0-9a-f]{32}|\PC){0,9}") {
            if let SearchQuery::Page(url) = SearchQuery::parse(&typed) {
                assert!(url.to_string().as_bytes()[1].is_ascii_lowercase());
            }
        }
    }
}
