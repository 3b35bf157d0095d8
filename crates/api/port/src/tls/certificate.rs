//! Reads the fields of an X.509 certificate (RFC 5280, section 4.1) that rustls does not expose:
//! the end of its validity and its version, because the server checks its own certificate, and the
//! names of its subject and its issuer.

use std::{
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use x509_parser::{
    certificate::{X509Certificate, X509CertificateParser},
    nom::Parser as _,
    x509::X509Version,
};

const MAX_NOTICE_SECONDS: i64 = 60 * 24 * 3600;

/// The time that is left to a certificate whose renewal is overdue: in its last 60 days, or in
/// the last quarter of a short life. Tools such as cert-manager renew when a third is left.
pub(super) fn expiring_in(certificate: &[u8], now: SystemTime) -> Option<Duration> {
    let validity = parse(certificate)?.validity().clone();
    let [start, end] = [validity.not_before, validity.not_after].map(|it| it.timestamp());
    let left = end - i64::try_from(now.duration_since(UNIX_EPOCH).ok()?.as_secs()).ok()?;
    (left <= MAX_NOTICE_SECONDS.min((end - start) / 4))
        .then(|| Duration::from_secs(left.try_into().unwrap_or(0)))
}

/// The time since the certificate expired. `None` if it has not expired or cannot be parsed.
pub(super) fn expired_for(certificate: &[u8], now: SystemTime) -> Option<Duration> {
    let not_after = parse(certificate)?.validity().not_after.timestamp();
    let end = UNIX_EPOCH + Duration::from_secs(not_after.try_into().ok()?);
    now.duration_since(end).ok().filter(|age| !age.is_zero())
}

/// Whether the certificate is of X.509 version 1, which rustls refuses.
pub(super) fn is_version_1(certificate: &[u8]) -> bool {
    parse(certificate).is_some_and(|certificate| certificate.version() == X509Version::V1)
}

/// The subject's common name. Of several, the last is the most specific.
pub(crate) fn common_name(certificate: &[u8]) -> Option<Arc<str>> {
    let certificate = parse(certificate)?;
    let name = certificate.subject().iter_common_name().last()?;
    // `as_str` would refuse a TeletexString, which older tools write for names with an underscore.
    str::from_utf8(name.as_slice()).ok().map(Arc::from)
}

/// The name of the certificate's issuer, and whether that is also its subject.
pub(super) fn issuer(certificate: &[u8]) -> Option<(String, bool)> {
    parse(certificate).map(|it| (it.issuer().to_string(), it.issuer() == it.subject()))
}

fn parse(certificate: &[u8]) -> Option<X509Certificate<'_>> {
    let mut parser = X509CertificateParser::new().with_deep_parse_extensions(false);
    parser.parse(certificate).ok().map(|(_, certificate)| certificate)
}

#[cfg(test)]
mod tests {
    use std::sync::LazyLock;

    use base64::{Engine as _, engine::general_purpose::STANDARD};
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn the_common_name_is_the_subjects_not_the_issuers() {
        let named = |name: &str| {
            let mut params = rcgen::CertificateParams::default();
            params.distinguished_name = rcgen::DistinguishedName::new();
            params.distinguished_name.push(rcgen::DnType::OrganizationName, "builds");
            params.distinguished_name.push(rcgen::DnType::CommonName, name);
            params
        };
        let key = || rcgen::KeyPair::generate().unwrap();
        let issuer = rcgen::Issuer::new(named("authority"), key());
        let certificate = named("ci-ü").signed_by(&key(), &issuer).unwrap();
        assert_eq!(common_name(certificate.der()).as_deref(), Some("ci-ü"));
    }

    #[test]
    fn tells_version_1_from_version_3() {
        // From `openssl x509 -req` without extensions.
        let old = "MIHYMIGLAhQuS2QS/9gUnRJuLqRlIPleV75YtzAFBgMrZXAwDjEMMAoGA1UEAwwD\
            b2xkMCAXDTI2MTIyNzA5MjMxNVoYDzIxMjYxMjAzMDkyMzE1WjAOMQwwCgYDVQQD\
            DANvbGQwKjAFBgMrZXADIQAaq0bfywV9z6jgXxJfWBCX3kzR9bINQu0wQYamsoxj\
            mTAFBgMrZXADQQAC2tuM1XRtzfJjzMinzECfSQPok3r2eHkafVjnut6jD4HqSRSN\
            6hofu0gQ70+Yz6l0/0nN9LKRMKeG5onAWLUE";
        assert!(is_version_1(&STANDARD.decode(old).unwrap()));
        assert!(!is_version_1(&CERTIFICATE));
    }

    proptest! {
        #[test]
        fn no_bytes_panic(bytes: Vec<u8>, changes: Vec<(prop::sample::Index, u8)>, end: prop::sample::Index) {
            expired_for(&bytes, UNIX_EPOCH);
            let mut certificate = CERTIFICATE.clone();
            for (at, byte) in changes {
                let at = at.index(certificate.len());
                certificate[at] = byte;
            }
            expired_for(&certificate, UNIX_EPOCH);
            common_name(&certificate);
            expired_for(&certificate[..end.index(certificate.len())], UNIX_EPOCH);
        }
    }

    static CERTIFICATE: LazyLock<Vec<u8>> = LazyLock::new(|| {
        let key = rcgen::KeyPair::generate().unwrap();
        let params = rcgen::CertificateParams::new(vec!["a".to_owned()]).unwrap();
        params.self_signed(&key).unwrap().der().to_vec()
    });
}
