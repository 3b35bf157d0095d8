//! Classifies the requests that pass the S3 proxy by operation (their *kind*), for its counts and
//! for limiting faults.

use std::fmt;

use http::{HeaderMap, Method, Uri};

/// The S3 operation of a request.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum S3Operation {
    /// Reads an object or a range of it.
    Get,
    /// Asks whether there is an object.
    Head,
    /// Writes an object whole.
    Put,
    /// Writes a part of an object.
    Part,
    /// Copies an object, possibly onto itself.
    Copy,
    /// Lists keys.
    List,
    /// Deletes one object.
    Delete,
    /// Deletes a list of objects.
    DeleteMany,
    /// Starts a multipart upload.
    Begin,
    /// Completes a multipart upload, which makes the object visible.
    Complete,
    /// Aborts a multipart upload.
    Abort,
    /// Anything else.
    Other,
}

impl S3Operation {
    /// Every operation, so that counts list those with no request too.
    pub const ALL: [Self; 12] = [
        Self::Get,
        Self::Head,
        Self::Put,
        Self::Part,
        Self::Copy,
        Self::List,
        Self::Delete,
        Self::DeleteMany,
        Self::Begin,
        Self::Complete,
        Self::Abort,
        Self::Other,
    ];

    /// The kind of a request, by the rules of the S3 API.
    pub fn of(method: &Method, uri: &Uri, headers: &HeaderMap) -> Self {
        let has = |name| parameters(uri).any(|(key, _)| key == name);
        match *method {
            Method::GET if ["list-type", "prefix", "delimiter"].into_iter().any(has) => Self::List,
            Method::GET if !has("uploads") && !has("uploadId") && !has("location") => Self::Get,
            Method::HEAD => Self::Head,
            Method::PUT if headers.contains_key("x-amz-copy-source") => Self::Copy,
            Method::PUT if has("uploadId") => Self::Part,
            Method::PUT => Self::Put,
            Method::POST if has("uploads") => Self::Begin,
            Method::POST if has("uploadId") => Self::Complete,
            Method::POST if has("delete") => Self::DeleteMany,
            Method::DELETE if has("uploadId") => Self::Abort,
            Method::DELETE => Self::Delete,
            _ => Self::Other,
        }
    }

    /// Whether the request uses storage space.
    pub const fn uses_space(self) -> bool {
        matches!(self, Self::Put | Self::Part | Self::Copy | Self::Begin | Self::Complete)
    }

    /// Its name in counts and in `only=`.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Get => "get",
            Self::Head => "head",
            Self::Put => "put",
            Self::Part => "part",
            Self::Copy => "copy",
            Self::List => "list",
            Self::Delete => "delete",
            Self::DeleteMany => "delete_many",
            Self::Begin => "begin",
            Self::Complete => "complete",
            Self::Abort => "abort",
            Self::Other => "other",
        }
    }

    /// The kind of this name.
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.name() == name)
    }
}

impl fmt::Display for S3Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The query parameters, not percent-decoded. A missing value is empty.
pub(super) fn parameters(uri: &Uri) -> impl Iterator<Item = (&str, &str)> {
    let parts = uri.query().unwrap_or("").split('&').filter(|part| !part.is_empty());
    parts.map(|part| part.split_once('=').unwrap_or((part, "")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kind(method: Method, uri: &'static str) -> S3Operation {
        S3Operation::of(&method, &Uri::from_static(uri), &HeaderMap::new())
    }

    #[test]
    fn classifies_requests() {
        assert_eq!(kind(Method::GET, "/bucket/key"), S3Operation::Get);
        assert_eq!(kind(Method::GET, "/bucket/?list-type=2&prefix=v1"), S3Operation::List);
        assert_eq!(kind(Method::GET, "/bucket?uploads"), S3Operation::Other);
        assert_eq!(kind(Method::HEAD, "/bucket/key"), S3Operation::Head);
        assert_eq!(kind(Method::PUT, "/bucket/key"), S3Operation::Put);
        assert_eq!(kind(Method::PUT, "/bucket/key?partNumber=1&uploadId=x"), S3Operation::Part);
        assert_eq!(kind(Method::POST, "/bucket/key?uploads"), S3Operation::Begin);
        assert_eq!(kind(Method::POST, "/bucket/key?uploads="), S3Operation::Begin);
        assert_eq!(kind(Method::POST, "/bucket/key?uploadId=x"), S3Operation::Complete);
        assert_eq!(kind(Method::POST, "/bucket?delete"), S3Operation::DeleteMany);
        assert_eq!(kind(Method::DELETE, "/bucket/key"), S3Operation::Delete);
        assert_eq!(kind(Method::DELETE, "/bucket/key?uploadId=x"), S3Operation::Abort);
    }

    #[test]
    fn copy_header_distinguishes_copy_from_put() {
        let headers = HeaderMap::from_iter([(
            http::HeaderName::from_static("x-amz-copy-source"),
            http::HeaderValue::from_static("/bucket/other"),
        )]);
        let uri = Uri::from_static("/bucket/key");
        assert_eq!(S3Operation::of(&Method::PUT, &uri, &headers), S3Operation::Copy);
    }

    #[test]
    fn names_round_trip() {
        for kind in S3Operation::ALL {
            assert_eq!(S3Operation::named(kind.name()), Some(kind));
        }
        assert_eq!(S3Operation::named("steal"), None);
    }
}
