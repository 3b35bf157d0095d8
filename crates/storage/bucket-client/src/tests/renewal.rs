//! The sources of temporary keys that `object_store` implements, while their service fails. One
//! server on loopback plays the bucket and all services.

use std::{
    collections::BTreeMap,
    fs,
    sync::Mutex,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use bbb_test_bucket::s3::{Answer, error, serve};
use chrono::{DateTime, Utc};
use hyper::http::request::Parts;
use tokio::time;

use super::{aws::self_signed, *};
use crate::credentials::MIN_RENEWAL_INTERVAL;

/// How often each source has been asked for keys.
static FETCHES: Mutex<BTreeMap<String, u32>> = Mutex::new(BTreeMap::new());

/// Below `/keys/SOURCE`, issues the keys `FIRST` once and then fails. They last 200 s, so they are
/// due for renewal at once, or have expired if the source's name says so. The bucket accepts only
/// them.
fn issues_once(request: &Parts) -> Option<Answer> {
    let Some(path) = request.uri.path().strip_prefix("/keys/") else {
        let is_signed = request.headers["authorization"].to_str().unwrap().contains("FIRST");
        return (!is_signed).then(|| error(403, "AccessDenied"));
    };
    // The first two calls to the metadata service of EC2.
    if path.ends_with("/api/token") || path.ends_with("/security-credentials/") {
        return Some((200, "name".into()));
    }
    let source = path.split('/').next().unwrap();
    if *FETCHES.lock().unwrap().entry(source.to_owned()).and_modify(|it| *it += 1).or_insert(1) > 1
    {
        return Some((503, "restarting".into()));
    }
    let lifetime_s = if source == "expired" { 0 } else { 200 };
    let expires = SystemTime::now() + Duration::from_secs(lifetime_s);
    let expiration = DateTime::<Utc>::from(expires).to_rfc3339();
    let expires_on = expires.duration_since(UNIX_EPOCH).unwrap().as_secs().to_string();
    let body = match source {
        "sts" => format!(
            "<Response><AssumeRoleWithWebIdentityResult><Credentials><AccessKeyId>FIRST</AccessKeyId>\
             <SecretAccessKey>s</SecretAccessKey><SessionToken>t</SessionToken><Expiration>{expiration}</Expiration>\
             </Credentials></AssumeRoleWithWebIdentityResult></Response>"
        ),
        "managed" => format!(r#"{{"access_token": "FIRST", "expires_on": "{expires_on}"}}"#),
        "secret" | "federated" => {
            format!(r#"{{"access_token": "FIRST", "expires_in": {lifetime_s}}}"#)
        }
        _ => format!(
            r#"{{"AccessKeyId": "FIRST", "SecretAccessKey": "s", "Token": "t", "Expiration": "{expiration}"}}"#
        ),
    };
    Some((200, body.into()))
}

/// Lets a renewal become due, and writes an object.
async fn write_later(objects: &ObjectClients) -> object_store::Result<()> {
    time::pause();
    time::advance(MIN_RENEWAL_INTERVAL).await;
    time::resume();
    objects.store.put(&Path::from("a"), "x".into()).await.map(drop)
}

/// Writes until two renewals have failed, so that one write comes after a failure.
async fn writes_while_renewals_fail(source: &str, objects: &ObjectClients) {
    for _ in 0..300 {
        write_later(objects).await.unwrap_or_else(|error| panic!("{source}: {error}"));
        if FETCHES.lock().unwrap()[source] >= 3 {
            return;
        }
        // Another jump of the clock would time out the fetch that has just begun.
        time::sleep(Duration::from_millis(100)).await;
    }
    panic!("{source}: the keys are not renewed");
}

fn s3(server: &str, variables: &[(&str, &str)]) -> ObjectClients {
    let settings = BucketSettings { endpoint: Some(server.to_owned()), ..settings() };
    // A fallback to the machine's role would end at the test's server too.
    let metadata = format!("{server}/keys/metadata");
    let variables = [variables, &[("AWS_METADATA_ENDPOINT", &*metadata)]].concat();
    connect::s3(&environment(&variables), "builds", &settings).unwrap()
}

#[tokio::test]
async fn valid_keys_of_aws_outlast_their_service() {
    let (tls, pem) = self_signed();
    let server = serve(issues_once, Some(tls)).await;
    let folder = tempfile::tempdir().unwrap();
    let [token, bundle] = [("token", "jwt"), ("ca.pem", &*pem)].map(|(name, content)| {
        fs::write(folder.path().join(name), content).unwrap();
        folder.path().join(name).to_str().unwrap().to_owned()
    });
    let [pod, sts, expired] = ["pod", "sts", "expired"].map(|name| format!("{server}/keys/{name}"));
    let bundle = ("AWS_CA_BUNDLE", &*bundle);
    let token_file = ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", &*token);
    let agent = "AWS_CONTAINER_CREDENTIALS_FULL_URI";
    let web_identity = [
        bundle,
        ("AWS_WEB_IDENTITY_TOKEN_FILE", &token),
        ("AWS_ROLE_ARN", "arn"),
        ("AWS_ENDPOINT_URL_STS", &sts),
    ];
    writes_while_renewals_fail("pod", &s3(&server, &[bundle, token_file, (agent, &pod)])).await;
    writes_while_renewals_fail("sts", &s3(&server, &web_identity)).await;
    writes_while_renewals_fail("metadata", &s3(&server, &[bundle])).await;

    let objects = s3(&server, &[bundle, token_file, (agent, &expired)]);
    write_later(&objects).await.unwrap();
    let error = write_later(&objects).await.unwrap_err();
    assert!(bbb_sync::with_causes(&error).contains("503"), "{error}");
    assert_eq!(retry::class_of(&error), retry::ErrorClass::Throttled, "the request is retried");
}

#[tokio::test]
async fn valid_tokens_of_azure_outlast_their_service() {
    let server = serve(issues_once, None).await;
    let token = tempfile::NamedTempFile::new().unwrap();
    let authority = format!("{server}/keys");
    let managed = format!("{server}/keys/managed");
    for (source, secret) in [
        ("managed", ("AZURE_CLIENT_SECRET", "")),
        ("secret", ("AZURE_CLIENT_SECRET", "s")),
        ("federated", ("AZURE_FEDERATED_TOKEN_FILE", token.path().to_str().unwrap())),
    ] {
        let variables = [
            ("AZURE_CLIENT_ID", "client"),
            ("AZURE_TENANT_ID", source),
            ("AZURE_AUTHORITY_HOST", &authority),
            ("IDENTITY_ENDPOINT", &managed),
            secret,
        ];
        // The account is `builds` too, which gives the paths that the server expects.
        let endpoint = format!("{server}/builds");
        let settings = BucketSettings { endpoint: Some(endpoint), ..settings() };
        let objects =
            Cloud::Azure.connect(&super::variables(&variables), "builds", &settings).unwrap();
        writes_while_renewals_fail(source, &objects).await;
    }
}
