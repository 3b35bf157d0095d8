//! Parses the error responses of object stores (S3, Google, Azure, Ceph, MinIO and others), and
//! classifies them in one table: missing, full, refused, or worth a retry. Does no I/O.
//!
//! A node deletes or forgets data after [`ErrorClass::Missing`] and [`ErrorClass::Full`]. Both
//! therefore need the store's own error code, because a proxy in front of the store can send any
//! status.

/// The class of an object store error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the variants of `Failure` have the same meaning")]
pub enum ErrorClass {
    Missing,
    Conflict,
    Full,
    NoBucket,
    WrongRegion,
    Gone,
    Refused,
    /// Retry after a longer backoff.
    Throttled,
    /// Retry.
    Fault,
}

/// An error response.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the server answers {status} {code} {message}")]
pub struct ServerFault {
    /// The HTTP status.
    pub status: u16,
    /// The error code; empty if there is none.
    pub code: String,
    /// The human-readable message.
    pub message: String,
    /// The server's time, from the header `Date`.
    pub date: Option<std::time::SystemTime>,
}

impl ServerFault {
    /// Parses the XML of a storage server, or the JSON of a token service (RFC 6749, section 5.2).
    pub fn parse(status: u16, body: &[u8]) -> Self {
        let text = String::from_utf8_lossy(body);
        let json: serde_json::Value = serde_json::from_str(&text).unwrap_or_default();
        // JSON's `error` counts as a code only beside `error_description`, as token services send
        // it. Other JSON may come from a proxy.
        let description = json["error_description"].as_str();
        let code = element(&text, "Code").or(description.and(json["error"].as_str()));
        // Keep only first lines, because Azure's further lines are IDs and times. Google names the
        // missing permission in `Details`.
        let parts = [element(&text, "Message").or(description), element(&text, "Details")];
        let lines: Vec<_> = parts.into_iter().filter_map(|part| part?.lines().next()).collect();
        Self {
            status,
            code: code.unwrap_or_default().to_owned(),
            message: lines.join(" "),
            date: None,
        }
    }

    /// Classifies the response. The first matching row counts.
    pub fn class(&self) -> ErrorClass {
        let says = |text| self.message.contains(text);
        match (self.status, self.code.as_str()) {
            // A rate limit, even if its code mentions a quota. A response to a HEAD has no body for
            // a code.
            (429, _) | (503, "") => ErrorClass::Throttled,
            // Traefik answers 404 while the store's container restarts.
            (200..=299 | 404 | 507, "") => ErrorClass::Fault,

            // S3 and Google, then Azure.
            (404, "NoSuchKey" | "NoSuchVersion" | "NoSuchUpload" | "BlobNotFound") => {
                ErrorClass::Missing
            }
            (_, "NoSuchBucket" | "ContainerNotFound" | "ContainerBeingDeleted") => {
                ErrorClass::NoBucket
            }

            // Ceph (`rgw_common.cc`), and any store that explains a 507.
            (_, "QuotaExceeded") | (507, _) => ErrorClass::Full,
            // MinIO (`api-errors.go`): its drives, with 500 in old releases, and its quota,
            // with 400.
            (_, "XMinioStorageFull" | "XMinioAdminBucketQuotaExceeded") => ErrorClass::Full,
            // Garage has no code for its quotas of bytes and objects, nor has Backblaze B2 for its
            // cap.
            (403, "AccessDenied") if says("quota is reached") || says("storage cap exceeded") => {
                ErrorClass::Full
            }

            // Azure: another program has a lease on the blob.
            (412, code) if code.starts_with("Lease") => ErrorClass::Refused,
            // Amazon answers 409 to the loser of two concurrent conditional writes.
            (412, _) | (409, "ConditionalRequestConflict") => ErrorClass::Conflict,
            // Azure's `BlobAlreadyExists`, and Ceph's `BucketAlreadyExists` for any `EEXIST`.
            (409, code) if code.ends_with("AlreadyExists") => ErrorClass::Conflict,
            // Azure's permanent conflicts.
            (409, "ContainerDisabled" | "BlobArchived" | "InvalidBlobType") => ErrorClass::Refused,
            (409, code) if code.starts_with("BlobImmutable") => ErrorClass::Refused,

            // S3, MinIO and Azure; then the other services of Amazon, and R2.
            (_, "SlowDown" | "SlowDownRead" | "SlowDownWrite" | "ServerBusy") => {
                ErrorClass::Throttled
            }
            (_, "Throttling" | "ThrottlingException" | "TooManyRequests") => ErrorClass::Throttled,
            (501, _) | (_, "NotImplemented") => ErrorClass::Refused,
            // The request was damaged or cut short on its way. The last code is R2's.
            (_, "RequestTimeout" | "BadDigest" | "IncompleteBody" | "ClientDisconnect") => {
                ErrorClass::Fault
            }
            // Request Timeout, Conflict and Too Early.
            (408 | 409 | 425, _) => ErrorClass::Fault,
            // Copies, bulk deletes and completions of uploads can fail under status 200.
            (200, "InternalError" | "ServiceUnavailable" | "OperationAborted") => ErrorClass::Fault,
            (200..=499, _) => ErrorClass::Refused,
            _ => ErrorClass::Fault,
        }
    }

    /// Whether this is a 404 without a code, which says nothing about the object.
    pub fn is_bare_not_found(&self) -> bool {
        self.status == 404 && self.code.is_empty()
    }

    /// Whether a proxy may have given up on the request while the store still works on it.
    pub fn may_still_run(&self) -> bool {
        matches!((self.status, self.code.as_str()), (502 | 504, _) | (408 | 500 | 503 | 505.., ""))
    }
}

/// The text of the first XML element with this name.
pub fn element<'a>(xml: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = xml.split_once(&format!("<{name}>"))?;
    let (text, _) = rest.split_once(&format!("</{name}>"))?;
    Some(text.trim())
}
