//! Loads and reloads the port's TLS configuration for clients: the server certificate and optional
//! client CAs. Supports TLS 1.2 and 1.3 (RFC 8446).
//!
//! Each error is one line that names the flag and the path. Renewed files take effect within
//! [`CHECK_EVERY`] without a restart. While they are invalid, the old configuration stays in use.
//!
//! TLS between nodes is configured elsewhere.

pub(crate) use certificate::common_name;
use std::{
    fmt, fs,
    io::{self, Read as _},
    path::PathBuf,
    sync::{Arc, PoisonError, RwLock},
    time::{Duration, SystemTime},
};

use bbb_sync::with_causes;
use tokio::time::sleep;
use tokio_rustls::rustls::{
    self, RootCertStore, ServerConfig,
    crypto::CryptoProvider,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
    server::{ResolvesServerCert, VerifierBuilderError, WebPkiClientVerifier},
    sign::{CertifiedKey, SigningKey, SingleCertAndKey},
};

mod certificate;
mod diagnosis;

/// The default of [`ClientTls::check_every`].
const CHECK_EVERY: Duration = Duration::from_secs(15);

/// The largest file that is read, in bytes. Bundles of all public CAs are a tenth of it.
const MAX_FILE_BYTES: u64 = 4 << 20;

/// The protocols that clients are offered (ALPN), the better one first.
const PROTOCOLS: [&[u8]; 2] = [b"h2", b"http/1.1"];

/// The paths of the PEM files for client TLS.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsFiles {
    /// The server certificate and its intermediates.
    pub cert: PathBuf,
    /// The certificate's private key.
    pub key: PathBuf,
    /// The CAs that client certificates must chain to. `None` disables mTLS.
    pub client_ca: Option<PathBuf>,
}

/// A file and its flag, displayed as `--flag=path`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsFile {
    flag: &'static str,
    path: PathBuf,
}

impl fmt::Display for TlsFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "--{}={}", self.flag, self.path.display())
    }
}

/// Why the TLS files cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// The file cannot be read.
    #[error("{0}: cannot be read")]
    Unreadable(TlsFile, #[source] io::Error),
    /// The file contains no certificate.
    #[error("{0}: has no certificate in it (PEM: -----BEGIN CERTIFICATE-----)")]
    NoCertificate(TlsFile),
    /// The file contains no private key.
    #[error("{0}: has no private key in it (PEM: -----BEGIN PRIVATE KEY-----)")]
    NoKey(TlsFile),
    /// The key needs a passphrase, which a server cannot prompt for.
    #[error("{0}: is encrypted; write it without a pass phrase (openssl pkey -in OLD -out NEW)")]
    Encrypted(TlsFile),
    /// The key does not match the certificate.
    #[error("{0}: is not the key of the certificate in {1}; give a matching pair")]
    OtherKey(TlsFile, TlsFile),
    /// The certificate has expired.
    #[error("{0}: its certificate expired {1} ago; renew it")]
    Expired(TlsFile, String),
    /// The file holds a format or algorithm that rustls cannot use; the text says which, and what
    /// to do.
    #[error("{0}: {1}")]
    Unsupported(TlsFile, String),
    /// rustls rejected the file's content.
    #[error("{0}: cannot be used")]
    Unusable(TlsFile, #[source] rustls::Error),
    /// No client verifier can be built from the CA file.
    #[error("{0}: cannot be used")]
    NoAuthority(TlsFile, #[source] VerifierBuilderError),
}

/// The reloadable TLS configuration for clients.
pub struct ClientTls {
    /// The interval at which the files are reloaded.
    pub check_every: Duration,
    files: TlsFiles,
    current: RwLock<LoadedTls>,
}

struct LoadedTls {
    texts: PemTexts,
    config: Arc<ServerConfig>,
}

/// The contents of the files.
#[derive(Clone, PartialEq, Eq)]
struct PemTexts {
    cert: Vec<u8>,
    key: Vec<u8>,
    client_ca: Option<Vec<u8>>,
}

impl ClientTls {
    /// Loads the files. Blocks.
    ///
    /// # Errors
    /// If a file is unreadable or invalid.
    pub fn open(files: TlsFiles) -> Result<Self, TlsError> {
        let texts = files.read()?;
        let config = Arc::new(files.config(&texts, SystemTime::now())?);
        Ok(Self {
            check_every: CHECK_EVERY,
            files,
            current: RwLock::new(LoadedTls { texts, config }),
        })
    }

    /// Says when the certificate in use expires, if that is soon or past.
    pub fn expiry_warning(&self, now: SystemTime) -> Option<String> {
        let current = self.current.read().unwrap_or_else(PoisonError::into_inner);
        match self.files.certified(&current.texts, now, &bbb_outbound::crypto::provider()) {
            Ok(certified) => {
                let left = in_largest_unit(certificate::expiring_in(certified.cert.first()?, now)?);
                Some(format!("{}: its certificate expires in {left}", self.files.cert_file()))
            }
            Err(expired) => Some(expired.to_string()),
        }
    }

    /// The name of the CA at the end of the chain in use, and the CA's certificate if the chain
    /// includes it.
    pub fn root(&self) -> Option<(String, Option<CertificateDer<'static>>)> {
        let current = self.current.read().unwrap_or_else(PoisonError::into_inner);
        let mut chain = Vec::from_iter(CertificateDer::pem_slice_iter(&current.texts.cert));
        let last = chain.pop()?.ok()?;
        let (name, is_self_signed) = certificate::issuer(&last)?;
        Some((name, is_self_signed.then_some(last)))
    }

    /// The configuration for new handshakes.
    pub(crate) fn config(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.current.read().unwrap_or_else(PoisonError::into_inner).config)
    }

    /// Reloads the files periodically. Never returns.
    pub(crate) async fn reload_periodically(self: Arc<Self>) {
        let mut last_error = String::new();
        loop {
            sleep(self.check_every).await;
            let tls = Arc::clone(&self);
            let reloaded = bbb_sync::spawn_blocking(move || tls.reload(SystemTime::now())).await;
            let Ok(reloaded) = reloaded else { continue };
            match reloaded {
                Ok(Reload::Unchanged) => last_error.clear(),
                Ok(Reload::Renewed) => {
                    last_error.clear();
                    tracing::info!(cert = %self.files.cert.display(), "Loaded the renewed TLS certificate");
                }
                Err(error) => {
                    let error = with_causes(&error);
                    if error != last_error {
                        tracing::warn!(
                            id = "tls_reload_failed",
                            error,
                            "Failed to reload the TLS files; keeping the old certificate. Correct the files before it expires or the node restarts"
                        );
                        last_error = error;
                    }
                }
            }
        }
    }

    /// Applies the files if they have changed and are valid at `now`.
    fn reload(&self, now: SystemTime) -> Result<Reload, TlsError> {
        let texts = self.files.read()?;
        let config = Arc::new(self.files.config(&texts, now)?);
        let mut current = self.current.write().unwrap_or_else(PoisonError::into_inner);
        if current.texts == texts {
            return Ok(Reload::Unchanged);
        }
        *current = LoadedTls { texts, config };
        Ok(Reload::Renewed)
    }
}

/// The result of a reload.
#[derive(Debug, PartialEq, Eq)]
enum Reload {
    Unchanged,
    Renewed,
}

impl TlsFiles {
    fn cert_file(&self) -> TlsFile {
        TlsFile { flag: "tls_cert", path: self.cert.clone() }
    }

    fn key_file(&self) -> TlsFile {
        TlsFile { flag: "tls_key", path: self.key.clone() }
    }

    fn client_ca_file(&self) -> Option<TlsFile> {
        self.client_ca.clone().map(|path| TlsFile { flag: "tls_client_ca", path })
    }

    fn read(&self) -> Result<PemTexts, TlsError> {
        Ok(PemTexts {
            cert: self.cert_file().read()?,
            key: self.key_file().read()?,
            client_ca: self.client_ca_file().map(|file| file.read()).transpose()?,
        })
    }

    fn config(&self, texts: &PemTexts, now: SystemTime) -> Result<ServerConfig, TlsError> {
        let provider = Arc::new(bbb_outbound::crypto::provider());
        let certified = self.certified(texts, now, &provider)?;
        let builder = ServerConfig::builder_with_provider(Arc::clone(&provider));
        let builder = builder
            .with_safe_default_protocol_versions()
            .map_err(|error| TlsError::Unusable(self.cert_file(), error))?;
        let builder = match (self.client_ca_file(), &texts.client_ca) {
            (Some(file), Some(text)) => {
                let roots = Arc::new(client_ca_roots(&file, text)?);
                let verifier = WebPkiClientVerifier::builder_with_provider(roots, provider).build();
                builder.with_client_cert_verifier(
                    verifier.map_err(|error| TlsError::NoAuthority(file, error))?,
                )
            }
            _ => builder.with_no_client_auth(),
        };
        let resolver: Arc<dyn ResolvesServerCert> = Arc::new(SingleCertAndKey::from(certified));
        let mut config = builder.with_cert_resolver(resolver);
        config.alpn_protocols = PROTOCOLS.map(<[u8]>::to_vec).to_vec();
        Ok(config)
    }

    fn certified(
        &self,
        texts: &PemTexts,
        now: SystemTime,
        provider: &CryptoProvider,
    ) -> Result<CertifiedKey, TlsError> {
        let cert = self.cert_file();
        let mut chain = certificates(&cert, &texts.cert)?;
        let key = signing_key(self.key_file(), &texts.key, provider)?;
        let matches_key = |certificate: &CertificateDer<'static>| {
            CertifiedKey::new(vec![certificate.clone()], Arc::clone(&key)).keys_match()
        };
        // TLS sends the node's own certificate first, but some bundles start with the CA.
        let own = chain.iter().position(|certificate| matches_key(certificate).is_ok());
        chain[..=own.unwrap_or(0)].reverse();
        let leaf = &chain[0];
        if let Some(age) = certificate::expired_for(leaf, now) {
            return Err(TlsError::Expired(cert, in_largest_unit(age)));
        }
        if let Some(found) = diagnosis::version_1(leaf) {
            return Err(TlsError::Unsupported(cert, found));
        }
        match matches_key(leaf) {
            Ok(()) => Ok(CertifiedKey::new(chain, key)),
            Err(rustls::Error::InconsistentKeys(_)) => {
                Err(TlsError::OtherKey(self.key_file(), cert))
            }
            Err(error) => Err(TlsError::Unusable(cert, error)),
        }
    }
}

impl TlsFile {
    /// The file's text as plain PEM, whatever editor saved it.
    fn read(&self) -> Result<Vec<u8>, TlsError> {
        let mut bytes = Vec::new();
        let read = fs::File::open(&self.path)
            .and_then(|file| file.take(MAX_FILE_BYTES).read_to_end(&mut bytes));
        read.map_err(|error| TlsError::Unreadable(self.clone(), error))?;
        if let Some(found) = diagnosis::binary_file(&bytes) {
            return Err(TlsError::Unsupported(self.clone(), found));
        }
        // `cat` joins two blocks on one line if the first lacks a final newline; pasting from YAML
        // indents them.
        let text = bbb_textfile::decode(&bytes).replace("----------BEGIN", "-----\n-----BEGIN");
        Ok(text.lines().flat_map(|line| [line.trim(), "\n"]).collect::<String>().into_bytes())
    }
}

fn signing_key(
    file: TlsFile,
    text: &[u8],
    provider: &CryptoProvider,
) -> Result<Arc<dyn SigningKey>, TlsError> {
    let Ok(key) = PrivateKeyDer::from_pem_slice(text) else {
        let is_encrypted = text.windows(9).any(|word| word == b"ENCRYPTED");
        return Err(if is_encrypted { TlsError::Encrypted(file) } else { TlsError::NoKey(file) });
    };
    let loaded = provider.key_provider.load_private_key(key.clone_key());
    loaded.map_err(|_| TlsError::Unsupported(file, diagnosis::private_key(key.secret_der())))
}

/// The certificates of a file: at least one.
fn certificates(file: &TlsFile, text: &[u8]) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let all = CertificateDer::pem_slice_iter(text).collect::<Result<Vec<_>, _>>();
    all.ok().filter(|all| !all.is_empty()).ok_or_else(|| TlsError::NoCertificate(file.clone()))
}

fn client_ca_roots(file: &TlsFile, text: &[u8]) -> Result<RootCertStore, TlsError> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates(file, text)? {
        roots.add(certificate).map_err(|error| TlsError::Unusable(file.clone(), error))?;
    }
    // A bundle may hold some CAs that cannot be used; with only those, no client could connect.
    // `faults` is `None` as soon as one CA can be used.
    let faults: Option<Vec<_>> =
        roots.roots.iter().map(|root| diagnosis::ca_key(&root.subject_public_key_info)).collect();
    match faults.and_then(|mut faults| faults.pop()) {
        Some(found) => Err(TlsError::Unsupported(file.clone(), found)),
        None => Ok(roots),
    }
}

/// Formats a duration in its largest whole unit.
fn in_largest_unit(duration: Duration) -> String {
    const UNITS: [(u64, &str); 4] =
        [(86_400, "days"), (3_600, "hours"), (60, "minutes"), (1, "seconds")];
    let seconds = duration.as_secs();
    let (unit, name) =
        UNITS.into_iter().find(|(unit, _)| seconds >= *unit).unwrap_or((1, "seconds"));
    match seconds / unit {
        1 => format!("1 {}", name.trim_end_matches('s')),
        count => format!("{count} {name}"),
    }
}

#[cfg(test)]
mod tests;
