//! The AWS variables, with the real client against servers on loopback.

use std::{
    fs,
    sync::atomic::{AtomicUsize, Ordering},
};

use bbb_test_bucket::s3::{KEYS, error, serve};
use rustls::{ServerConfig, pki_types::PrivateKeyDer};
use tokio_rustls::TlsAcceptor;

use super::*;

async fn write(endpoint: &str, variables: &[(&str, &str)]) -> Result<(), String> {
    let settings = BucketSettings { endpoint: Some(endpoint.to_owned()), ..settings() };
    let objects = connect::s3(&environment(variables), "builds", &settings);
    let objects = objects.map_err(|error| error.to_string())?;
    for client in [&objects.store, &objects.store, objects.bulk.as_ref().unwrap()] {
        let put = client.put(&Path::from("a"), "x".into()).await;
        put.map_err(|error| bbb_sync::with_causes(&error))?;
    }
    Ok(())
}

/// TLS for a server on loopback, and its certificate in PEM.
pub(super) fn self_signed() -> (TlsAcceptor, String) {
    let issued = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let key = PrivateKeyDer::try_from(issued.signing_key.serialize_der()).unwrap();
    let tls = ServerConfig::builder_with_provider(Arc::new(bbb_outbound::crypto::provider()))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![issued.cert.der().clone()], key);
    let base64 = base64::Engine::encode(&base64::prelude::BASE64_STANDARD, issued.cert.der());
    let pem = format!("-----BEGIN CERTIFICATE-----\n{base64}\n-----END CERTIFICATE-----\n");
    (Arc::new(tls.unwrap()).into(), pem)
}

#[tokio::test]
async fn trusts_the_authorities_of_the_ca_bundle() {
    let (tls, pem) = self_signed();
    let endpoint = serve(|_| None, Some(tls)).await;
    let home = tempfile::tempdir().unwrap();
    fs::write(home.path().join("ca.pem"), pem).unwrap();
    fs::write(home.path().join("config"), "[default]\nca_bundle = ~/ca.pem\n").unwrap();
    let home = ("HOME", home.path().to_str().unwrap());
    let with = async |variable| write(&endpoint, &[KEYS[0], KEYS[1], home, variable]).await;
    assert!(with(home).await.unwrap_err().contains("certificate"));
    with(("AWS_CA_BUNDLE", "~/ca.pem")).await.unwrap();
    with(("AWS_CONFIG_FILE", "~/config")).await.unwrap();
    for (bundle, cause) in [("~/absent", "No such file"), ("~/config", "certificates in PEM")] {
        let error = with(("AWS_CA_BUNDLE", bundle)).await.unwrap_err();
        assert!(error.contains("AWS_CA_BUNDLE") && error.contains(cause), "{error}");
    }
}

#[tokio::test]
async fn container_credentials_need_no_token_file() {
    const ANSWER: &str = r#"{"AccessKeyId": "CONTAINER", "SecretAccessKey": "s", "Token": "t",
                             "Expiration": "2999-01-01T00:00:00Z"}"#;
    static FETCHES: AtomicUsize = AtomicUsize::new(0);
    let server = serve(
        |request| {
            let authorization = request.headers.get("authorization").map(|it| it.to_str().unwrap());
            match (request.uri.path(), authorization) {
                ("/open", None) | ("/guarded", Some("Basic abc")) => {
                    FETCHES.fetch_add(1, Ordering::Relaxed);
                    Some((200, ANSWER.into()))
                }
                (_, Some(signed)) if signed.contains("Credential=CONTAINER/") => None,
                _ => Some(error(403, "AccessDenied")),
            }
        },
        None,
    );
    let server = server.await;
    let with = async |uri: &str, token| {
        let variables = [
            ("AWS_CONTAINER_CREDENTIALS_FULL_URI", uri),
            ("AWS_CONTAINER_AUTHORIZATION_TOKEN", token),
            // A fallback to the machine's role would end at the test's server too.
            ("AWS_METADATA_ENDPOINT", &server),
        ];
        write(&server, &variables).await
    };
    with(&format!("{server}/open"), "").await.unwrap();
    with(&format!("{server}/guarded"), "Basic abc").await.unwrap();
    assert_eq!(FETCHES.load(Ordering::Relaxed), 2, "the keys are cached");
    let refused = with(&format!("{server}/guarded"), "wrong").await.unwrap_err();
    assert!(refused.contains("AWS_CONTAINER_CREDENTIALS_FULL_URI"), "{refused}");
}

#[test]
fn incomplete_or_unsafe_sources_of_credentials_are_refused_before_any_request() {
    for (variable, cause) in [
        (("AWS_CONTAINER_CREDENTIALS_FULL_URI", "http://keys.invalid/"), "https://"),
        (("AWS_WEB_IDENTITY_TOKEN_FILE", "/run/token"), "needs AWS_ROLE_ARN"),
    ] {
        let error = environment(&[variable]).builder("eu-west-1").unwrap_err().to_string();
        assert!(error.contains(cause), "{error}");
    }
}
