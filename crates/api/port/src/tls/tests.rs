//! Tests with valid, invalid and renewed TLS files.

use std::assert_matches;
use std::time::UNIX_EPOCH;

use super::*;

#[allow(dead_code, reason = "shared with the tests of bbb-grpc")]
mod certificates;

use certificates::Authority;

/// The second day of 2026.
fn now() -> SystemTime {
    UNIX_EPOCH + Duration::from_secs(1_767_312_000)
}

fn files([cert, key, client_ca]: [PathBuf; 3]) -> TlsFiles {
    TlsFiles { cert, key, client_ca: Some(client_ca) }
}

fn problem(files: &TlsFiles) -> String {
    match files.read().and_then(|texts| files.config(&texts, now())) {
        Ok(_) => "nothing is wrong".to_owned(),
        Err(error) => with_causes(&error),
    }
}

#[test]
fn errors_name_the_flag_and_the_file() {
    let folder = tempfile::tempdir().unwrap();
    let authority = Authority::new("authority");
    let path = |name: &str| folder.path().join(name);
    let good = || files(authority.leaf().write(folder.path(), &authority));
    assert_eq!(problem(&good()), "nothing is wrong");
    let encrypted =
        "-----BEGIN ENCRYPTED PRIVATE KEY-----\nAAAA\n-----END ENCRYPTED PRIVATE KEY-----\n";
    let broken = "-----BEGIN CERTIFICATE-----\nMAAwAA==\n-----END CERTIFICATE-----\n";
    let leaf = authority.leaf();
    let both = leaf.key_pem() + &leaf.cert_pem();
    for (name, text, flag, what) in [
        ("cert.pem", "", "tls_cert", "has no certificate in it"),
        ("cert.pem", leaf.key_pem().as_str(), "tls_cert", "has no certificate in it"),
        ("cert.pem", broken, "tls_cert", "cannot be used: invalid peer certificate"),
        (
            "cert.pem",
            authority.leaf_until(2024).cert_pem().as_str(),
            "tls_cert",
            "its certificate expired 367 days ago",
        ),
        ("key.pem", "", "tls_key", "has no private key in it"),
        ("key.pem", leaf.cert_pem().as_str(), "tls_key", "has no private key in it"),
        ("key.pem", encrypted, "tls_key", "is encrypted; write it without a pass phrase"),
        (
            "key.pem",
            authority.leaf().key_pem().as_str(),
            "tls_key",
            "is not the key of the certificate in --tls_cert=",
        ),
        ("client_ca.pem", "", "tls_client_ca", "has no certificate in it"),
        ("client_ca.pem", broken, "tls_client_ca", "cannot be used"),
    ] {
        let files = good();
        fs::write(path(name), text).unwrap();
        let problem = problem(&files);
        let expected = format!("--{flag}={}: {what}", path(name).display());
        assert!(problem.starts_with(&expected), "{problem}\n  and not\n{expected}");
        assert_eq!(problem.lines().count(), 1, "{problem}");
    }
    let files = good();
    fs::remove_file(path("key.pem")).unwrap();
    let expected = format!("--tls_key={}: cannot be read: No such file", path("key.pem").display());
    assert!(problem(&files).starts_with(&expected), "{}", problem(&files));
    // One file for both is usual.
    fs::write(path("both.pem"), both).unwrap();
    let files = TlsFiles { cert: path("both.pem"), key: path("both.pem"), client_ca: None };
    assert_eq!(problem(&files), "nothing is wrong");
}

#[test]
fn accepts_pem_as_people_save_it() {
    let folder = tempfile::tempdir().unwrap();
    let authority = Authority::new("authority");
    let leaf = authority.leaf();
    let files = files(leaf.write(folder.path(), &authority));
    let editors: [fn(String) -> Vec<u8>; 5] = [
        |text| format!("\u{feff}{}\r\n\r\n", text.replace('\n', "\r\n")).into(),
        |text| format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect(),
        |text| format!("Bag Attributes\n{text}the end").into(),
        |text| format!("    {}", text.replace('\n', " \n    ")).into(),
        |text| text.replace("-----\n-----", "----------").trim().into(),
    ];
    let expected =
        certificates(&files.cert_file(), (leaf.cert_pem() + &authority.pem()).as_bytes()).unwrap();
    for save in editors {
        for chain in [leaf.cert_pem() + &authority.pem(), authority.pem() + &leaf.cert_pem()] {
            fs::write(&files.cert, save(chain)).unwrap();
            fs::write(&files.key, save(leaf.key_pem())).unwrap();
            let certified =
                files.certified(&files.read().unwrap(), now(), &bbb_outbound::crypto::provider());
            assert_eq!(certified.unwrap().cert, expected);
        }
    }
}

#[test]
fn a_certificate_is_good_until_its_last_second() {
    let leaf = Authority::new("authority").leaf_until(2025);
    let der = CertificateDer::from_pem_slice(leaf.cert_pem().as_bytes()).unwrap();
    // 2025-12-31T00:00:00Z
    let end = UNIX_EPOCH + Duration::from_secs(1_767_139_200);
    assert_eq!(certificate::expired_for(&der, end), None);
    let late = Duration::from_secs(1);
    assert_eq!(certificate::expired_for(&der, end + late), Some(late));
}

#[test]
fn the_end_of_a_certificate_is_announced_once_its_renewal_is_overdue() {
    let days = |count: u64| Duration::from_hours(24 * count);
    for (life, left, is_soon) in [
        (825, 61, false),
        (825, 60, true),
        (90, 30, false),
        (90, 22, true),
        (6, 2, false),
        (6, 1, true),
    ] {
        let mut params = rcgen::CertificateParams::default();
        params.not_after = params.not_before + days(life);
        let der = params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap().der().clone();
        let now = SystemTime::from(params.not_after - days(left));
        assert_eq!(certificate::expiring_in(&der, now), is_soon.then(|| days(left)));
    }
}

#[test]
fn renewed_files_are_taken_and_bad_ones_are_not() {
    let folder = tempfile::tempdir().unwrap();
    let authority = Authority::new("authority");
    let tls = ClientTls::open(files(authority.leaf().write(folder.path(), &authority))).unwrap();
    let first = tls.config();
    assert_eq!(tls.reload(now()).unwrap(), Reload::Unchanged);
    assert!(Arc::ptr_eq(&tls.config(), &first));
    let renewed = authority.leaf();
    fs::write(&tls.files.cert, renewed.cert_pem()).unwrap();
    // The key is still the old one.
    assert_matches!(tls.reload(now()), Err(TlsError::OtherKey(..)));
    assert!(Arc::ptr_eq(&tls.config(), &first));
    fs::write(&tls.files.key, renewed.key_pem()).unwrap();
    assert_eq!(tls.reload(now()).unwrap(), Reload::Renewed);
    assert!(!Arc::ptr_eq(&tls.config(), &first));
    let later = now() + Duration::from_secs(100 * 366 * 86_400);
    assert_matches!(tls.reload(later), Err(TlsError::Expired(..)));
}

#[test]
fn formats_durations_in_their_largest_unit() {
    for (seconds, expected) in
        [(0, "0 seconds"), (1, "1 second"), (7_199, "1 hour"), (200_000, "2 days")]
    {
        assert_eq!(in_largest_unit(Duration::from_secs(seconds)), expected);
    }
}
