//! Reads two fields of an X.509 certificate (RFC 5280, section 4.1) that rustls does not expose: the end of its
//! validity, because the server checks its own certificate, and the common name of its subject.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use super::der::{SEQUENCE, VERSION, any_element, element};

/// The object identifier 2.5.4.3.
const COMMON_NAME: [u8; 3] = [0x55, 0x04, 0x03];
const UTC_TIME: u8 = 0x17;
const GENERALIZED_TIME: u8 = 0x18;

/// The time since the certificate expired. `None` if it has not expired or cannot be parsed.
pub(super) fn expired_for(certificate: &[u8], now: SystemTime) -> Option<Duration> {
    let end = UNIX_EPOCH + Duration::from_secs(not_after(certificate)?);
    now.duration_since(end).ok().filter(|age| !age.is_zero())
}

/// The subject's common name. Of several, the last is the most specific.
pub(crate) fn common_name(certificate: &[u8]) -> Option<&str> {
    let (_, _, fields) = any_element(fields_from_validity(certificate)?)?;
    let (subject, _) = element(fields, SEQUENCE)?;
    let attributes = contents(subject).flat_map(contents).filter_map(|attribute| {
        let mut parts = contents(attribute);
        Some((parts.next()?, parts.next()?))
    });
    let (_, name) = attributes.filter(|(kind, _)| *kind == COMMON_NAME).last()?;
    str::from_utf8(name).ok()
}

/// The contents of consecutive elements.
fn contents(mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let (_, content, rest) = any_element(bytes)?;
        bytes = rest;
        Some(content)
    })
}

/// The fields of the signed part, beginning with `validity` and `subject`.
fn fields_from_validity(certificate: &[u8]) -> Option<&[u8]> {
    let (certificate, _) = element(certificate, SEQUENCE)?;
    let (mut fields, _) = element(certificate, SEQUENCE)?;
    if let Some((_, rest)) = element(fields, VERSION) {
        fields = rest;
    }
    // Skip the serial number, the algorithm and the issuer.
    for _ in 0..3 {
        (_, _, fields) = any_element(fields)?;
    }
    Some(fields)
}

/// The last second in which it is valid, in Unix time.
fn not_after(certificate: &[u8]) -> Option<u64> {
    let (validity, _) = element(fields_from_validity(certificate)?, SEQUENCE)?;
    let (_, _, not_after) = any_element(validity)?;
    let (tag, time, _) = any_element(not_after)?;
    match tag {
        UTC_TIME => {
            let (year, rest) = digits(time, 2)?;
            unix_time(if year < 50 { 2_000 + year } else { 1_900 + year }, rest)
        }
        GENERALIZED_TIME => {
            let (year, rest) = digits(time, 4)?;
            unix_time(year, rest)
        }
        _ => None,
    }
}

/// Parses `count` digits. Returns the number and the rest.
fn digits(text: &[u8], count: usize) -> Option<(u64, &[u8])> {
    let (digits, rest) = text.split_at_checked(count)?;
    let number = digits.iter().try_fold(0, |number, digit| {
        digit.is_ascii_digit().then(|| number * 10 + u64::from(digit - b'0'))
    });
    Some((number?, rest))
}

/// Converts a year and `MMDDHHMMSSZ` to Unix time.
fn unix_time(year: u64, rest: &[u8]) -> Option<u64> {
    let (month, rest) = digits(rest, 2)?;
    let (day, rest) = digits(rest, 2)?;
    let (hour, rest) = digits(rest, 2)?;
    let (minute, rest) = digits(rest, 2)?;
    let (second, rest) = digits(rest, 2)?;
    let right =
        rest == b"Z" && (1..=12).contains(&month) && (1..=31).contains(&day) && year >= 1970;
    right.then(|| ((days(year, month, day) * 24 + hour) * 60 + minute) * 60 + second)
}

/// The days from 1970-01-01 to a date, by the Gregorian calendar.
fn days(year: u64, month: u64, day: u64) -> u64 {
    // Start the year in March, so that the leap day is its last day.
    let (year, month) = if month > 2 { (year, month - 3) } else { (year - 1, month + 9) };
    const TO_1970: u64 = 719_468;
    let leaps = year / 4 - year / 100 + year / 400;
    year * 365 + leaps + (153 * month + 2) / 5 + day - 1 - TO_1970
}

#[cfg(test)]
mod tests {
    use std::sync::LazyLock;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn dates_become_unix_time() {
        for (year, rest, expected) in [
            (1970, "0101000000Z", 0),
            (1999, "1231235959Z", 946_684_799),
            (2000, "0229120000Z", 951_825_600),
            (2024, "0301000000Z", 1_709_251_200),
            (2100, "0301000000Z", 4_107_542_400),
        ] {
            assert_eq!(unix_time(year, rest.as_bytes()), Some(expected), "{year}{rest}");
        }
        for bad in ["", "0101000000", "1301000000Z", "0100000000Z", "01010000xxZ"] {
            assert_eq!(unix_time(2000, bad.as_bytes()), None, "{bad}");
        }
    }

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
        assert_eq!(common_name(certificate.der()), Some("ci-ü"));
    }

    proptest! {
        #[test]
        fn no_bytes_panic(bytes: Vec<u8>, changes: Vec<(prop::sample::Index, u8)>, end: prop::sample::Index) {
            not_after(&bytes);
            let mut certificate = CERTIFICATE.clone();
            for (at, byte) in changes {
                let at = at.index(certificate.len());
                certificate[at] = byte;
            }
            not_after(&certificate);
            common_name(&certificate);
            not_after(&certificate[..end.index(certificate.len())]);
        }
    }

    static CERTIFICATE: LazyLock<Vec<u8>> = LazyLock::new(|| {
        let key = rcgen::KeyPair::generate().unwrap();
        let params = rcgen::CertificateParams::new(vec!["a".to_owned()]).unwrap();
        params.self_signed(&key).unwrap().der().to_vec()
    });
}
