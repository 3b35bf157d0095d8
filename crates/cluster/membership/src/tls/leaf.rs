//! This node's leaf certificate for mTLS between nodes, issued in memory by the cluster's CA and
//! renewed after half its lifetime.

use std::{
    fmt,
    sync::{Arc, Mutex},
    time::Duration,
};

use bbb_sync::lock;
use rcgen::{
    CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, Issuer, KeyPair,
    KeyUsagePurpose, date_time_ymd,
};
use rustls::{
    SignatureScheme,
    client::ResolvesClientCert,
    crypto::CryptoProvider,
    pki_types::PrivatePkcs8KeyDer,
    server::{ClientHello, ResolvesServerCert},
    sign::CertifiedKey,
    time_provider::TimeProvider,
};

use super::{authority::Authority, error::TlsError};

/// The DNS name in every node certificate. A certificate proves membership, not which node holds
/// it.
pub const NODE_NAME: &str = "node.bbb.internal";

/// Validity of a certificate. Its key never leaves the process; this limits the use of a stolen
/// one.
pub(super) const LIFETIME: Duration = Duration::from_hours(24);

/// Certificates are backdated for peers whose clocks are behind.
pub(super) const BACKDATED: Duration = Duration::from_mins(5);

/// The last second that a certificate can name (RFC 5280, section 4.1.2.5): 9999-12-31.
const LAST_SECOND: u64 = 253_402_300_799;

/// Supplies rustls with the current certificate, renewing it on demand.
pub(super) struct LeafResolver {
    issuer: Issuer<'static, KeyPair>,
    clock: Arc<dyn TimeProvider>,
    provider: Arc<CryptoProvider>,
    leaf: Mutex<Leaf>,
}

struct Leaf {
    issued_secs: u64,
    key: Arc<CertifiedKey>,
}

impl Leaf {
    /// Whether the certificate is in the first half of its validity. Also false if the clock was
    /// set back to before it.
    fn is_fresh(&self, now_secs: u64) -> bool {
        let from = self.issued_secs.saturating_sub(BACKDATED.as_secs());
        let until = self.issued_secs + LIFETIME.as_secs() / 2;
        (from..until).contains(&now_secs)
    }
}

impl LeafResolver {
    pub(super) fn new(
        authority: Authority,
        clock: Arc<dyn TimeProvider>,
        provider: Arc<CryptoProvider>,
    ) -> Result<Self, TlsError> {
        let issuer = authority.issuer;
        let now = clock.current_time().ok_or(rustls::Error::FailedToGetCurrentTime)?;
        let leaf = Mutex::new(issue(&issuer, &provider, now.as_secs())?);
        Ok(Self { issuer, clock, provider, leaf })
    }

    /// Returns the certificate, renewing it if needed. Renewal holds the lock for well under a
    /// millisecond, twice a day.
    fn current(&self) -> Arc<CertifiedKey> {
        let mut leaf = lock(&self.leaf);
        let now_secs = self.clock.current_time().map(|now| now.as_secs());
        if let Some(now_secs) = now_secs.filter(|now| !leaf.is_fresh(*now)) {
            match issue(&self.issuer, &self.provider, now_secs) {
                Ok(made) => *leaf = made,
                // The old certificate may be valid for half a day more. After that, peers refuse it
                // and log that it has expired.
                Err(error) => {
                    tracing::warn!(
                        id = "node_certificate_renewal_failed", %error,
                        "Failed to renew the node certificate; using the previous one. Check the clock; if this repeats, restart the node and report this bug"
                    );
                }
            }
        }
        Arc::clone(&leaf.key)
    }
}

/// A new key and its certificate.
fn issue(
    issuer: &Issuer<'static, KeyPair>,
    provider: &CryptoProvider,
    now_secs: u64,
) -> Result<Leaf, TlsError> {
    // P-256: every provider of rustls signs with it, and fast.
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let mut params = CertificateParams::new([NODE_NAME.to_owned()])?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, "bbb node");
    let at = |secs: u64| date_time_ymd(1970, 1, 1) + Duration::from_secs(secs.min(LAST_SECOND));
    params.not_before = at(now_secs.saturating_sub(BACKDATED.as_secs()));
    params.not_after = at(now_secs.saturating_add(LIFETIME.as_secs()));
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    params.use_authority_key_identifier_extension = true;
    let certificate = params.signed_by(&key, issuer)?;
    let secret = PrivatePkcs8KeyDer::from(key.serialize_der());
    let key = CertifiedKey::from_der(vec![certificate.der().clone()], secret.into(), provider)?;
    Ok(Leaf { issued_secs: now_secs, key: Arc::new(key) })
}

impl ResolvesServerCert for LeafResolver {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.current())
    }
}

impl ResolvesClientCert for LeafResolver {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.current())
    }

    fn has_certs(&self) -> bool {
        true
    }
}

impl fmt::Debug for LeafResolver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LeafResolver").finish_non_exhaustive()
    }
}
