//! The private CA of `init`, and the one certificate that all nodes show to clients.
//!
//! A renewal keeps both keys. So clients need nothing new, and nodes need one file. That file
//! ends with the certificate of the CA, which the page `/tokens` puts into invitations.

use std::{
    collections::BTreeSet,
    net::IpAddr,
    path::Path,
    time::{Duration, UNIX_EPOCH},
};

use anyhow::Context as _;
use bbb_client::pem;
use bbb_flags::read_text;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose,
};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject};
use x509_parser::{certificate::X509Certificate, extensions::GeneralName, parse_x509_certificate};

use super::replace_private;

pub(crate) const CA: &str = "ca.pem";
pub(super) const CA_KEY: &str = "ca.key";
pub(crate) const CERTIFICATE: &str = "server.pem";
pub(crate) const KEY: &str = "server.key";

const BALANCER_NOTE: &str = "A load balancer with a copy of it needs the new one too.";

const DAY: Duration = Duration::from_hours(24);
const CA_DAYS: u32 = 30 * 365;
/// macOS refuses a server's certificate for more than 825 days.
const CERTIFICATE_DAYS: u32 = 2 * 365;
/// The start of the name of each CA that `init` makes.
pub const AUTHORITY_PREFIX: &str = "buildbuildbuild CA ";

/// What `deploy` does about the certificate.
pub(crate) enum Renewal {
    NotDue,
    /// It is due, but the CA's key is missing. The text says what to do.
    Impossible(String),
    Issued {
        certificate: String,
        report: String,
    },
}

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
    let ca = pem("CERTIFICATE", authority(&ca_key)?.self_signed(&ca_key)?.der());
    let chain = issue(names, &key, &ca_key)? + &ca;
    Ok([
        (CA, ca),
        (CA_KEY, pem("PRIVATE KEY", ca_key.serialized_der())),
        (CERTIFICATE, chain),
        (KEY, pem("PRIVATE KEY", key.serialized_der())),
    ])
}

/// Replaces the certificate in `dir`, and returns what to do next.
pub(super) fn renew(
    dir: &Path,
    more_names: Vec<String>,
    has_new_ca: bool,
) -> anyhow::Result<String> {
    let mut names = names_in(&read(dir, CERTIFICATE)?)?;
    names.extend(more_names);
    let mut report = format!("Wrote {}, {}.\n", dir.join(CERTIFICATE).display(), validity(&names));
    let files = if has_new_ca {
        let mut files = create(names)?;
        // Clients that get this file trust the nodes before and after they change.
        files[0].1 += &read_text(dir.join(CA)).unwrap_or_default();
        report += "It is from a new CA, so each client needs a new invitation or the new ca.pem.\n";
        files.to_vec()
    } else {
        anyhow::ensure!(
            dir.join(CA_KEY).exists(),
            "{} lacks {CA_KEY}; put it back, or add --new_ca if it is lost",
            dir.display()
        );
        vec![(CERTIFICATE, reissue(dir, names)?)]
    };
    super::hide_from_git(dir, [])?;
    for (name, text) in files {
        replace_private(&dir.join(name), text.as_bytes())?;
    }
    let next = if has_new_ca {
        "The nodes keep their certificate until you run deploy --switch"
    } else {
        "To install it on the nodes, run deploy"
    };
    Ok(format!("{report}{BALANCER_NOTE}\n{next}.\n"))
}

/// Whether the certificate in `dir` is from a CA of `init`, and not the team's own.
pub(crate) fn is_from_init(dir: &Path) -> bool {
    issuer_in(dir).is_some_and(|issuer| issuer.contains(AUTHORITY_PREFIX))
}

/// Whether `dir` has the key of the CA that its certificate is from.
pub(crate) fn has_key(dir: &Path) -> bool {
    let both = issuer_in(dir).zip(read_key(dir, CA_KEY).ok());
    both.is_some_and(|(issuer, key)| issuer.ends_with(&authority_name(&key)))
}

/// Whether two PEM certificates have different issuers, of which one is a CA of `init`.
pub(crate) fn changes_private_ca(old: &[u8], new: &[u8]) -> bool {
    let issuers = [old, new].map(|bytes| issuer_of(&bbb_textfile::decode(bytes)));
    issuers[0] != issuers[1] && issuers.iter().flatten().any(|it| it.contains(AUTHORITY_PREFIX))
}

fn issuer_in(dir: &Path) -> Option<String> {
    issuer_of(&read_text(dir.join(CERTIFICATE)).ok()?)
}

fn issuer_of(pem: &str) -> Option<String> {
    let certificate = CertificateDer::from_pem_slice(pem.as_bytes()).ok()?;
    Some(parse_x509_certificate(&certificate).ok()?.1.issuer().to_string())
}

/// Issues a new certificate if the one in `dir` lacks one of `hosts` or its CA, or is past half of
/// its life.
pub(crate) fn renewal(dir: &Path, hosts: Vec<String>) -> anyhow::Result<Renewal> {
    let certificate = read(dir, CERTIFICATE)?;
    let mut names = names_in(&certificate)?;
    let count = names.len();
    // An alias for `ssh` need not be a name that a certificate can have.
    names.extend(hosts.into_iter().flat_map(|host| parse_names(&[host], false)).flatten());
    let left = parse_x509_certificate(&certificate)?.1.validity().time_to_expiration();
    let is_old = left.is_none_or(|left| left.whole_days() < i64::from(CERTIFICATE_DAYS / 2));
    let chain = read_text(dir.join(CERTIFICATE)).unwrap_or_default();
    let lacks_ca = CertificateDer::pem_slice_iter(chain.as_bytes()).count() < 2 && has_key(dir);
    if names.len() == count && !is_old && !lacks_ca {
        return Ok(Renewal::NotDue);
    }
    if !has_key(dir) {
        return Ok(Renewal::Impossible(without_key(dir)?));
    }
    let report = format!("The nodes get a new certificate, {}. {BALANCER_NOTE}", validity(&names));
    Ok(Renewal::Issued { certificate: reissue(dir, names)?, report })
}

/// Says what follows from the loss of the CA's key.
pub(crate) fn without_key(dir: &Path) -> anyhow::Result<String> {
    let end = parse_x509_certificate(&read::<CertificateDer<'_>>(dir, CERTIFICATE)?)?
        .1
        .validity()
        .not_after;
    Ok(format!(
        "The folder lacks the CA's {CA_KEY}, so the certificate gets no new names and no renewal. Clients need \
         nothing new until it ends on {}. Before then, copy the key from the operator who has it. \
         If it is lost, run init --renew --new_ca, give each client a \
         new invitation or the new {CA}, and run deploy --switch.",
        end.to_datetime().date()
    ))
}

fn validity(names: &BTreeSet<String>) -> String {
    let listed = Vec::from_iter(names.iter().cloned()).join(", ");
    format!("valid for {CERTIFICATE_DAYS} days for {listed}")
}

/// A certificate for `names` with the keys in `dir`.
fn reissue(dir: &Path, names: BTreeSet<String>) -> anyhow::Result<String> {
    anyhow::ensure!(
        has_key(dir),
        "{CA_KEY} in {} is not the key of the CA that init has made {CERTIFICATE} with",
        dir.display()
    );
    let ca_key = read_key(dir, CA_KEY)?;
    // While the CA changes, the file has two.
    let is_own = |ca: &CertificateDer<'_>| {
        let key = |it: X509Certificate<'_>| it.public_key().subject_public_key.data.to_vec();
        parse_x509_certificate(ca).is_ok_and(|(_, it)| key(it) == ca_key.public_key_raw())
    };
    let all = read_text(dir.join(CA)).unwrap_or_default();
    let ca = CertificateDer::pem_slice_iter(all.as_bytes()).flatten().find(is_own);
    let ca = ca.with_context(|| format!("{CA} in {} lacks the CA of {CA_KEY}", dir.display()))?;
    Ok(issue(names, &read_key(dir, KEY)?, &ca_key)? + &pem("CERTIFICATE", &ca))
}

fn read_key(dir: &Path, name: &str) -> anyhow::Result<KeyPair> {
    Ok(KeyPair::try_from(&read::<PrivateKeyDer<'_>>(dir, name)?)?)
}

/// Each CA has its own name, so that a client can trust several clusters.
fn authority_name(key: &KeyPair) -> String {
    let id = key.public_key_raw().last_chunk().map_or(0, |bytes| u32::from_be_bytes(*bytes));
    format!("{AUTHORITY_PREFIX}{id:08x}")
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
            "{} {why}; give the --dir in which init has made a certificate",
            path.display()
        )
    })?;
    T::from_pem_slice(text.as_bytes()).with_context(|| format!("{} is damaged", path.display()))
}
