//! Builds actionable error messages for TLS keys and certificates that rustls rejects: unsupported
//! curves and RSA sizes, X.509 version 1, and DER instead of PEM.

use x509_parser::asn1_rs::{FromDer as _, Integer, Sequence};

use super::certificate::is_version_1;

/// Curves that `ring` lacks, with their encoded object identifiers (RFC 5480, RFC 8410, SEC 2).
const UNSUPPORTED_CURVES: [(&str, &[u8]); 4] = [
    ("P-224", &[0x06, 0x05, 0x2b, 0x81, 0x04, 0x00, 0x21]),
    ("P-521", &[0x06, 0x05, 0x2b, 0x81, 0x04, 0x00, 0x23]),
    ("secp256k1", &[0x06, 0x05, 0x2b, 0x81, 0x04, 0x00, 0x0a]),
    ("Ed448", &[0x06, 0x03, 0x2b, 0x65, 0x71]),
];

const SUPPORTED_KEYS: &str =
    "use ECDSA P-256 or P-384, Ed25519, or RSA with 2048, 3072 or 4096 bits";

/// Describes a private key that rustls has refused.
pub(super) fn private_key(der: &[u8]) -> String {
    let found = match (unsupported_curve(der), rsa_bits(der)) {
        (Some(curve), _) => format!("a key on the curve {curve}"),
        (None, Some(bits)) => format!("an RSA key of {bits} bits"),
        (None, None) => "a key of an unknown kind".to_owned(),
    };
    format!("holds {found}, which is not supported; {SUPPORTED_KEYS}")
}

/// Describes a CA's public key if its signatures cannot be verified.
pub(super) fn ca_key(public_key: &[u8]) -> Option<String> {
    let curve = unsupported_curve(public_key)?;
    Some(format!("holds a CA on the curve {curve}, which is not supported; {SUPPORTED_KEYS}"))
}

/// Describes a certificate of X.509 version 1, which `openssl x509 -req` makes when it is given no
/// extensions.
pub(super) fn version_1(certificate: &[u8]) -> Option<String> {
    is_version_1(certificate).then(|| {
        "holds a certificate of X.509 version 1; issue one of version 3 \
         (openssl x509 -req -extfile FILE, with subjectAltName=DNS:HOST in FILE)"
            .to_owned()
    })
}

/// Describes a file that is binary instead of PEM.
pub(super) fn binary_file(bytes: &[u8]) -> Option<String> {
    let (rest, _) = Sequence::from_der(bytes).ok()?;
    rest.is_empty().then(|| {
        "is binary (DER or PKCS #12); convert it to PEM with openssl x509, openssl pkey or openssl pkcs12 -nodes".to_owned()
    })
}

fn unsupported_curve(der: &[u8]) -> Option<&'static str> {
    let contains = |identifier: &[u8]| der.windows(identifier.len()).any(|at| at == identifier);
    UNSUPPORTED_CURVES.iter().find(|(_, identifier)| contains(identifier)).map(|(name, _)| *name)
}

/// The length of the modulus of a key in PKCS #1, bare or wrapped in PKCS #8.
fn rsa_bits(der: &[u8]) -> Option<usize> {
    let mut fields = fields_after_version(der)?;
    if let Ok((rest, _algorithm)) = Sequence::from_der(&fields) {
        let (_, wrapped_key) = <&[u8]>::from_der(rest).ok()?;
        fields = fields_after_version(wrapped_key)?;
    }
    let (_, modulus) = Integer::from_der(&fields).ok()?;
    let modulus: &[u8] = modulus.as_ref();
    Some(modulus.len() * 8 - modulus.first()?.leading_zeros() as usize)
}

/// The content of a sequence that begins with a version number, without that number.
fn fields_after_version(der: &[u8]) -> Option<Vec<u8>> {
    let (_, sequence) = Sequence::from_der(der).ok()?;
    let (rest, _version) = Integer::from_der(&sequence.content).ok()?;
    Some(rest.to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A DER element of under 128 bytes. Tag 0x02 is an integer, 0x04 an octet string and 0x30 a
    /// sequence.
    fn element(tag: u8, content: &[u8]) -> Vec<u8> {
        [&[tag, content.len() as u8], content].concat()
    }

    #[test]
    fn names_the_size_of_an_rsa_key_in_both_formats() {
        let version = element(0x02, &[0]);
        let modulus = element(0x02, &[&[0][..], &[0xff; 64]].concat());
        let pkcs1 = element(0x30, &[version.clone(), modulus].concat());
        let pkcs8 = element(0x30, &[version, element(0x30, &[]), element(0x04, &pkcs1)].concat());
        for key in [pkcs1, pkcs8] {
            assert!(private_key(&key).starts_with("holds an RSA key of 512 bits"), "{key:?}");
        }
        assert!(private_key(b"text").starts_with("holds a key of an unknown kind"));
    }

    #[test]
    fn a_file_is_binary_if_it_is_one_der_sequence() {
        assert!(binary_file(&element(0x30, &element(0x02, &[1]))).is_some());
        assert!(binary_file(b"0\n-----BEGIN CERTIFICATE-----\n").is_none());
    }
}
