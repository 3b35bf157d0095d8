//! Turns TLS handshake errors between nodes into advice for operators.
//!
//! [`NodeTls::explain`](super::NodeTls::explain) is the entry point.

use std::{error::Error, io};

use bbb_sync::with_causes;
use rustls::{AlertDescription, CertificateError, Error as Tls, pki_types::UnixTime};

const OTHER_KEY: &str =
    "has another --secret_key, --cluster_name or bucket: give both nodes the same";

/// Returns one line whose implied subject is the other node.
pub(super) fn explain(error: &(dyn Error + 'static)) -> String {
    let Some(tls) = find(error) else { return with_causes(error) };
    match tls {
        Tls::InvalidCertificate(certificate) => explain_certificate(certificate),
        Tls::NoCertificatesPresented => {
            "presents no certificate: it is not a node of this cluster".to_owned()
        }
        Tls::AlertReceived(alert) => explain_alert(*alert),
        Tls::NoApplicationProtocol => {
            "offers no node protocol that this node supports: run the same version on all nodes"
                .to_owned()
        }
        Tls::PeerIncompatible(_) => format!("does not support TLS 1.3 as nodes use it ({tls})"),
        Tls::InvalidMessage(_) => format!("does not speak TLS: is it a node's port? ({tls})"),
        _ => with_causes(error),
    }
}

/// Explains why this node rejected the peer's certificate.
fn explain_certificate(error: &CertificateError) -> String {
    let apart = |a: UnixTime, b: UnixTime| a.as_secs().abs_diff(b.as_secs());
    match error {
        CertificateError::UnknownIssuer | CertificateError::BadSignature => OTHER_KEY.to_owned(),
        CertificateError::ExpiredContext { time, not_after } => format!(
            "presents a certificate that expired {} s ago: set the clocks of both machines",
            apart(*time, *not_after)
        ),
        CertificateError::NotValidYetContext { time, not_before } => format!(
            "presents a certificate that becomes valid in {} s: set the clocks of both machines",
            apart(*time, *not_before)
        ),
        CertificateError::Expired | CertificateError::NotValidYet => {
            "presents a certificate that is not valid now: set the clocks of both machines"
                .to_owned()
        }
        other => format!("presents an invalid node certificate ({other})"),
    }
}

/// Explains an alert sent by the peer.
fn explain_alert(alert: AlertDescription) -> String {
    match alert {
        AlertDescription::UnknownCA
        | AlertDescription::DecryptError
        | AlertDescription::BadCertificate => OTHER_KEY.to_owned(),
        AlertDescription::CertificateExpired => {
            "rejects this node's certificate as expired or not yet valid: set the clocks of both \
             machines"
                .to_owned()
        }
        AlertDescription::NoApplicationProtocol => {
            "does not know this node's protocol: run the same version on all nodes".to_owned()
        }
        other => format!("aborted the handshake ({other:?})"),
    }
}

/// Finds a rustls error in an error chain.
fn find<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a Tls> {
    let mut next = Some(error);
    while let Some(error) = next {
        if let Some(tls) = error.downcast_ref() {
            return Some(tls);
        }
        // `io::Error::source` skips the wrapped error, so use `get_ref`.
        let within = error.downcast_ref::<io::Error>().and_then(io::Error::get_ref);
        next = within.map(|error| error as _).or_else(|| error.source());
    }
    None
}
