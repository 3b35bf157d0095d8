//! An invitation: one word with all that a client needs to use a cluster
//! (docs/adr/0132-an-invitation-holds-the-ca.md).
//!
//! It is `TOKEN@grpcs://HOST:PORT`. With a private CA, a slash and the CA's certificate in
//! base64url follow. Dots separate several certificates.

use std::{fmt, str::FromStr};

use anyhow::Context as _;
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use rustls::{RootCertStore, pki_types::CertificateDer};

use crate::address::Address;

/// More certificates are a system's bundle, and no cluster's CA.
pub(crate) const MAX_AUTHORITIES: usize = 4;

/// A token, with the address of its cluster and the CAs that vouch for that address.
#[derive(Clone, PartialEq, Eq)]
pub struct Invitation {
    pub(crate) token: String,
    pub(crate) server: Address,
    /// Empty if the system's CAs apply, or the server has no TLS.
    pub(crate) authorities: Vec<CertificateDer<'static>>,
}

impl Invitation {
    /// An invitation to `server`, which is written as for Bazel. `None` if that is no address.
    pub fn new(token: &str, server: &str, ca: Option<CertificateDer<'static>>) -> Option<Self> {
        let server = Address::of_bazel_flag(server)?;
        let authorities = Vec::from_iter(ca.filter(|_| server.is_tls));
        Some(Self { token: token.to_owned(), server, authorities })
    }

    /// The token, which is a secret.
    pub fn into_token(self) -> String {
        self.token
    }

    /// Whether `text` begins like an invitation, but is none.
    pub(crate) fn is_cut_off(text: &str) -> bool {
        text.contains("bbb_") && text.parse::<Self>().is_err()
    }
}

impl fmt::Display for Invitation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.token, self.server)?;
        for (index, authority) in self.authorities.iter().enumerate() {
            let separator = if index == 0 { '/' } else { '.' };
            write!(f, "{separator}{}", URL_SAFE_NO_PAD.encode(authority))?;
        }
        Ok(())
    }
}

impl fmt::Debug for Invitation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "an invitation to {}", self.server)
    }
}

impl FromStr for Invitation {
    type Err = anyhow::Error;

    /// Accepts the line breaks and quotes that mail and chat programs add. No error quotes the
    /// text, because it is a secret.
    fn from_str(text: &str) -> anyhow::Result<Self> {
        const USAGE: &str = "that is no invitation, which looks like bbb_…@grpcs://HOST:PORT/…; \
            `token create NAME --invitation` prints one. For one in a file, write login - <FILE. \
            Name a server with --server, and a token alone with --token_file";
        const DAMAGED: &str = "the invitation is cut off or damaged; copy all of it";
        let text: String = text.split_whitespace().collect();
        anyhow::ensure!(!text.is_empty(), "the invitation is empty");
        let text = text.trim_matches(|it: char| !it.is_ascii_alphanumeric() && !"-_".contains(it));
        let (token, url) = text.split_once('@').context(USAGE)?;
        let (scheme, rest) = url.split_once("://").context(USAGE)?;
        let is_token = token.bytes().all(|it| it.is_ascii_alphanumeric() || it == b'_');
        anyhow::ensure!(is_token && token.starts_with("bbb_"), USAGE);
        let (authority, encoded) = rest.split_once('/').unwrap_or((rest, ""));
        let server = Address::of_bazel_flag(&format!("{scheme}://{authority}")).context(DAMAGED)?;
        let decode = |encoded| {
            let certificate = CertificateDer::from(URL_SAFE_NO_PAD.decode(encoded).ok()?);
            RootCertStore::empty().add(certificate.clone()).ok().map(|()| certificate)
        };
        let authorities: Option<_> = encoded.split_terminator('.').map(decode).collect();
        Ok(Self { token: token.to_owned(), server, authorities: authorities.context(DAMAGED)? })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn invitation(host: &str, authorities: usize) -> Invitation {
        let authority = || rcgen::generate_simple_self_signed([]).unwrap().cert.der().clone();
        Invitation {
            token: format!("bbb_{}", "5e".repeat(32)),
            server: Address { host: host.to_owned(), port: 1234, is_tls: true },
            authorities: std::iter::repeat_with(authority).take(authorities).collect(),
        }
    }

    #[test]
    fn the_released_sample_has_a_token_a_server_and_a_ca() {
        let sample = include_str!("../../../../tests/released/invitation-1.txt");
        let Invitation { token, server, authorities } = sample.parse().unwrap();
        assert_eq!(token, sample[..68]);
        assert_eq!(server, Address { host: "localhost".to_owned(), port: 1234, is_tls: true });
        assert_eq!(Vec::from_iter(authorities.iter().map(|it| it.len())), [397]);
    }

    proptest! {
        #[test]
        fn survives_wrapping_and_quotes(
            host in r"[a-z]{1,8}(\.[a-z]{2,5})?|10\.0\.0\.7|\[fd00::1\]",
            authorities in 0..3_usize,
            width in 20..200_usize,
            line_break in "\r?\n {0,4}",
            quote in "[\"'`“]?",
        ) {
            let invitation = invitation(&host, authorities);
            let text = invitation.to_string();
            let lines = text.as_bytes().chunks(width).map(|it| str::from_utf8(it).unwrap());
            let pasted = format!(" {quote}{}{quote}\n", Vec::from_iter(lines).join(&line_break));
            prop_assert_eq!(pasted.parse::<Invitation>().unwrap(), invitation);
        }

        #[test]
        fn a_cut_certificate_is_refused_without_showing_the_token(cut in 1..300_usize) {
            let text = invitation("node", 1).to_string();
            let error = text[..text.len() - cut].parse::<Invitation>().unwrap_err().to_string();
            prop_assert!(error.contains("cut off") && !error.contains("5e5e"), "{error}");
        }
    }
}
