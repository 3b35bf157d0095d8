//! The private CA of `init`, and the one certificate that all nodes show to clients.
//!
//! A renewal keeps both keys. So clients need nothing new, and nodes need one file.

use std::{
    collections::BTreeSet,
    io::Write as _,
    net::IpAddr,
    path::Path,
    time::{Duration, UNIX_EPOCH},
};

use anyhow::Context as _;
use base64::{Engine as _, engine::general_purpose::STANDARD};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose,
};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject};
use x509_parser::{extensions::GeneralName, parse_x509_certificate};

use crate::flags::read_text;

pub(super) const CA: &str = "ca.pem";
const CA_KEY: &str = "ca.key";
pub(super) const CERTIFICATE: &str = "server.pem";
pub(super) const KEY: &str = "server.key";

const DAY: Duration = Duration::from_hours(24);
const CA_DAYS: u32 = 30 * 365;
/// macOS refuses a server's certificate for more than 825 days.
const CERTIFICATE_DAYS: u32 = 2 * 365;

/// The values of `--tls_names` as a certificate has them. Clients use the first name of a new
/// certificate, so that one cannot be a wildcard.
pub(super) fn parse_names(typed: &[String], is_renewal: bool) -> anyhow::Result<Vec<String>> {
    let parse = |(index, typed): (usize, &String)| {
        let name = typed.trim().trim_matches(['[', ']']).trim_end_matches('.').to_ascii_lowercase();
        let host = name.strip_prefix("*.").filter(|_| is_renewal || index > 0).unwrap_or(&name);
        anyhow::ensure!(
            ServerName::try_from(host).is_ok(),
            "--tls_names has {typed:?}: use a host name or an IP address, without scheme or port. \
             All but the first may begin with *."
        );
        Ok(name)
    };
    typed.iter().enumerate().map(parse).collect()
}

/// The names and texts of the files of a new CA, and of a certificate for `names`.
pub(super) fn create(names: BTreeSet<String>) -> anyhow::Result<[(&'static str, String); 4]> {
    let (ca_key, key) = (KeyPair::generate()?, KeyPair::generate()?);
    Ok([
        (CA, pem("CERTIFICATE", authority(&ca_key)?.self_signed(&ca_key)?.der())),
        (CA_KEY, pem("PRIVATE KEY", ca_key.serialized_der())),
        (CERTIFICATE, issue(names, &key, &ca_key)?),
        (KEY, pem("PRIVATE KEY", key.serialized_der())),
    ])
}

/// Replaces the certificate in `dir`, and returns what to do next.
pub(super) fn renew(dir: &Path, more_names: Vec<String>) -> anyhow::Result<String> {
    let read_key = |name| anyhow::Ok(KeyPair::try_from(&read::<PrivateKeyDer<'_>>(dir, name)?)?);
    let (ca_key, key) = (read_key(CA_KEY)?, read_key(KEY)?);
    let ca: CertificateDer<'_> = read(dir, CA)?;
    let (_, ca) = parse_x509_certificate(&ca)?;
    anyhow::ensure!(
        ca.public_key().subject_public_key.as_ref() == ca_key.public_key_raw()
            && ca.subject().to_string().ends_with(&authority_name(&ca_key)),
        "{CA} and {CA_KEY} in {} are not a CA that init has made",
        dir.display()
    );
    let mut names = names_in(&read(dir, CERTIFICATE)?)?;
    names.extend(more_names);
    let listed = Vec::from_iter(names.iter().cloned()).join(", ");
    let path = dir.join(CERTIFICATE);
    let mut file = tempfile::NamedTempFile::new_in(dir)?;
    file.write_all(issue(names, &key, &ca_key)?.as_bytes())?;
    file.persist(&path)?;
    Ok(format!(
        "Wrote {}, valid for {CERTIFICATE_DAYS} days for {listed}.\n\
         If a load balancer has this certificate too, replace its copy and reload it.\n\
         On each node, copy it over the file of --tls_cert. No restart is needed.\n",
        path.display()
    ))
}

/// Each CA has its own name, so that a client can trust several clusters.
fn authority_name(key: &KeyPair) -> String {
    let id = key.public_key_raw().last_chunk().map_or(0, |bytes| u32::from_be_bytes(*bytes));
    format!("buildbuildbuild CA {id:08x}")
}

fn authority(key: &KeyPair) -> anyhow::Result<CertificateParams> {
    let mut params = params(&authority_name(key), Vec::new(), CA_DAYS)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    Ok(params)
}

fn issue(names: BTreeSet<String>, key: &KeyPair, ca_key: &KeyPair) -> anyhow::Result<String> {
    let mut params = params("buildbuildbuild", Vec::from_iter(names), CERTIFICATE_DAYS)?;
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    params.use_authority_key_identifier_extension = true;
    let certificate = params.signed_by(key, &Issuer::new(authority(ca_key)?, ca_key))?;
    Ok(pem("CERTIFICATE", certificate.der()))
}

fn params(subject: &str, names: Vec<String>, days: u32) -> anyhow::Result<CertificateParams> {
    let mut params = CertificateParams::new(names)?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, subject);
    // The default depends only on the key, and browsers refuse a repeated number.
    params.serial_number = Some(rand::random::<u64>().into());
    let now = rcgen::date_time_ymd(1970, 1, 1) + UNIX_EPOCH.elapsed()?;
    // A client's clock may be behind.
    params.not_before = now - DAY;
    params.not_after = now + DAY * days;
    Ok(params)
}

fn names_in(certificate: &CertificateDer<'_>) -> anyhow::Result<BTreeSet<String>> {
    let (_, certificate) = parse_x509_certificate(certificate)?;
    let names = certificate.subject_alternative_name()?.context("the certificate has no names")?;
    let text = |name: &GeneralName<'_>| match *name {
        GeneralName::DNSName(name) => Some(name.to_owned()),
        GeneralName::IPAddress(&[a, b, c, d]) => Some(IpAddr::from([a, b, c, d]).to_string()),
        GeneralName::IPAddress(v6) => {
            Some(IpAddr::from(<[u8; 16]>::try_from(v6).ok()?).to_string())
        }
        _ => None,
    };
    Ok(names.value.general_names.iter().filter_map(text).collect())
}

fn read<T: PemObject>(dir: &Path, name: &str) -> anyhow::Result<T> {
    let path = dir.join(name);
    let text = read_text(&path).map_err(|why| {
        anyhow::anyhow!(
            "{} {why}; give the --dir that init --tls_names has written",
            path.display()
        )
    })?;
    T::from_pem_slice(text.as_bytes()).with_context(|| format!("{} is damaged", path.display()))
}

fn pem(label: &str, der: &[u8]) -> String {
    let lines: String = der.chunks(48).map(|line| STANDARD.encode(line) + "\n").collect();
    format!("-----BEGIN {label}-----\n{lines}-----END {label}-----\n")
}
