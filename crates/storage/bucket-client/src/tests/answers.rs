//! The parser of error responses, on damaged and hostile input.

use bbb_bucket_errors::*;

#[test]
fn answers_of_stores_have_their_meanings() {
    for (status, code, message, expected) in [
        (404, "NoSuchKey", "", ErrorClass::Missing),
        (404, "NoSuchUpload", "", ErrorClass::Missing),
        (403, "QuotaExceeded", "", ErrorClass::Full),
        (429, "QuotaExceeded", "", ErrorClass::Throttled),
        (507, "XMinioStorageFull", "", ErrorClass::Full),
        (400, "XMinioAdminBucketQuotaExceeded", "", ErrorClass::Full),
        (403, "AccessDenied", "Forbidden: Bucket size quota is reached", ErrorClass::Full),
        (403, "AccessDenied", "Forbidden: Object quota is reached", ErrorClass::Full),
        (403, "AccessDenied", "storage cap exceeded", ErrorClass::Full),
        (403, "AccessDenied", "transaction cap exceeded", ErrorClass::Refused),
        (409, "ConditionalRequestConflict", "", ErrorClass::Conflict),
        (409, "BlobAlreadyExists", "", ErrorClass::Conflict),
        (409, "OperationAborted", "", ErrorClass::Fault),
        (503, "SlowDown", "", ErrorClass::Throttled),
        (503, "", "", ErrorClass::Throttled),
        (429, "", "", ErrorClass::Throttled),
        (500, "InternalError", "", ErrorClass::Fault),
        (400, "RequestTimeout", "", ErrorClass::Fault),
    ] {
        let body = format!("<Error><Code>{code}</Code><Message>{message}</Message></Error>");
        assert_eq!(
            ServerFault::parse(status, body.as_bytes()).class(),
            expected,
            "{status} {body}"
        );
    }
}

#[test]
fn no_status_alone_means_missing_or_full() {
    for status in 100..600 {
        for body in ["", "<h1>quota is reached</h1>", r#"{"error":"QuotaExceeded"}"#] {
            crate::hostile::any_error_response(status, body.as_bytes());
        }
    }
}

#[test]
fn elements_are_found_in_errors() {
    let xml =
        "<?xml version=\"1.0\"?><Error><Code>SlowDown</Code><Message>Please\n</Message></Error>";
    assert_eq!(element(xml, "Code"), Some("SlowDown"));
    assert_eq!(element(xml, "Message"), Some("Please"));
    assert_eq!(element(xml, "Resource"), None);
    assert_eq!(element("<Code>cut", "Code"), None);
}
