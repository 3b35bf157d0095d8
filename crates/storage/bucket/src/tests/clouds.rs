//! The clients for Google and Azure against a scripted server. `servers/emulators.rs` has the tests
//! with Azurite.

use std::assert_matches;

pub(super) mod server;

use bbb_bucket_client::{
    CloudEnvironment,
    retry::{ErrorClass, class_of},
    store::ReadRange,
};
use futures::TryStreamExt as _;

use super::*;

const GOOGLE_KEYS: [(&str, &str); 1] = [("GOOGLE_BEARER_TOKEN", server::TOKEN)];
const ACCOUNT: (&str, &str) = ("AZURE_STORAGE_ACCOUNT", "team");

/// An environment with only these variables.
pub(super) fn variables(variables: &[(&str, &str)]) -> CloudEnvironment {
    CloudEnvironment::new(
        variables.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())),
    )
}

fn connect(
    location: &str,
    endpoint: &str,
    keys: &[(&str, &str)],
) -> Result<(ObjectClients, BucketSettings), BucketError> {
    let mut settings = BucketSettings::new(location.parse().unwrap());
    settings.endpoint = Some(endpoint.to_owned());
    let BucketLocation::Cloud { cloud, bucket, .. } = &settings.location else {
        panic!("{location}")
    };
    Ok((cloud.connect(&variables(keys), bucket, &settings)?, settings))
}

/// Like [`Bucket::open`], with `keys` as the environment.
pub(super) async fn open(
    location: &str,
    endpoint: &str,
    keys: &[(&str, &str)],
) -> Result<Arc<Bucket>, BucketError> {
    let (objects, settings) = connect(location, endpoint, keys)?;
    let cloud = settings.location.cloud().unwrap();
    let opened = Bucket::open_over(objects, settings, &TaskGroup::new("test")).await;
    opened.map_err(|error| cloud.explain(&variables(keys), error))
}

/// Checks that an error is one line with all `parts`. Secrets in tests contain "hunter".
#[track_caller]
pub(super) fn assert_says(error: &BucketError, parts: &[&str]) {
    let line = error.to_string();
    assert!(parts.iter().all(|part| line.contains(part)), "{parts:?} in {line}");
    assert!(
        !["\n", "\r", "hunter", "AWS", "s3:", "--region"].iter().any(|it| line.contains(it)),
        "{line}"
    );
}

/// Checks each kind of request that a node needs.
pub(super) async fn answers_all_requests(bucket: &Arc<Bucket>) {
    let store = &bucket.store;
    let key = bucket.key("plain/an object!%");
    assert_matches!(store.head(&key).await, Err(Failure::Missing));
    assert_matches!(store.get(&key, ReadRange::All, 64, None).await, Err(Failure::Missing));
    store.put(&key, "0123456789".into()).await.unwrap();
    let part = store.get(&key, ReadRange::Range(2..5), 3, None).await.unwrap();
    assert_eq!((&*part.bytes, part.meta.size), (&b"234"[..], 10));
    assert_eq!(bucket.objects().get_range(&key, 7..1000).await.unwrap(), "789");
    store.put(&key, Bytes::new().into()).await.unwrap();
    assert_eq!(store.head(&key).await.unwrap().size, 0);
    for _ in 0..2 {
        store.delete(&key).await.unwrap();
        assert_matches!(store.head(&key).await, Err(Failure::Missing));
    }

    let keys: Vec<_> = (0..8).map(|number| bucket.key(&format!("listed/{number}/a"))).collect();
    for key in &keys {
        store.put(key, "x".into()).await.unwrap();
    }
    let prefix = bucket.key("listed");
    let listed = store.list(prefix.clone()).map_ok(|meta| meta.location);
    assert_eq!(listed.try_collect::<Vec<_>>().await.unwrap(), keys);
    let after =
        bucket.objects().list_with_offset(Some(&prefix), &keys[2]).map_ok(|meta| meta.location);
    assert_eq!(after.try_collect::<Vec<_>>().await.unwrap(), keys[3..]);
    // The last key is gone already.
    assert_eq!(store.delete_all(&[&keys[..], &[key]].concat()).await.count, 9);
    assert_eq!(store.list(prefix).try_collect::<Vec<_>>().await.unwrap(), []);

    let cas = bucket.cas(&instance("one"));
    for (digest, bytes) in [text(100_000), text(5 << 20)] {
        put(&cas, digest, &bytes).await;
        let read = conformance::read_all(cas.get(digest, ReadOptions::ALL).await.unwrap()).await;
        assert!(read.unwrap() == bytes);
    }
    conformance::action_cache(bucket.action_cache(&instance("one"))).await;
    assert_eq!(bucket.stats().faults, 0, "{:?}", bucket.stats());
}

#[tokio::test]
async fn google_answers_all_requests() {
    let bucket = open("gs://builds/a/prefix", &server::serve().await, &GOOGLE_KEYS).await.unwrap();
    answers_all_requests(&bucket).await;
    let checked = retention::check(&bucket.store.objects, &bucket.settings).await.unwrap();
    assert_matches!(checked.findings[..], [RetentionFinding { kind: RetentionKind::Unknown, .. }]);
}

#[tokio::test]
async fn classifies_the_errors_of_google() {
    let (objects, _) = connect("gs://builds", &server::serve().await, &GOOGLE_KEYS).unwrap();
    for (answer, verdict) in [
        ("404/NoSuchBucket", ErrorClass::NoBucket),
        ("403/AccessDenied", ErrorClass::Refused),
        ("429/TooManyRequests", ErrorClass::Throttled),
        ("503/SlowDown", ErrorClass::Throttled),
        ("500/InternalError", ErrorClass::Fault),
        // A failed condition is 412.
        ("409/Conflict", ErrorClass::Fault),
        ("412/PreconditionFailed", ErrorClass::Conflict),
    ] {
        let key = Path::from(format!("error/{answer}"));
        let error = objects.store.put(&key, "x".into()).await.unwrap_err();
        assert_eq!(class_of(&error), verdict, "{error}");
    }
}

#[tokio::test]
async fn classifies_the_errors_of_azure_also_without_a_body() {
    let keys = [ACCOUNT, ("AZURE_STORAGE_SAS_TOKEN", "?sv=1&sig=hunter")];
    let (objects, _) = connect("az://builds", &server::serve().await, &keys).unwrap();
    for (answer, verdict) in [
        ("404/BlobNotFound", ErrorClass::Missing),
        ("404/ContainerNotFound", ErrorClass::NoBucket),
        ("409/ContainerBeingDeleted", ErrorClass::NoBucket),
        ("404/ResourceNotFound", ErrorClass::Refused),
        ("403/AuthenticationFailed", ErrorClass::Refused),
        ("409/ContainerDisabled", ErrorClass::Refused),
        ("409/BlobArchived", ErrorClass::Refused),
        ("409/BlobImmutableDueToPolicy", ErrorClass::Refused),
        ("412/LeaseIdMissing", ErrorClass::Refused),
        ("503/ServerBusy", ErrorClass::Throttled),
        ("500/OperationTimedOut", ErrorClass::Fault),
    ] {
        let key = Path::from(format!("error/{answer}"));
        let put = objects.store.put(&key, "x".into()).await.unwrap_err();
        let head = objects.store.head(&key).await.unwrap_err();
        for error in [put, head, objects.store.delete(&key).await.unwrap_err()] {
            assert_eq!(class_of(&error), verdict, "{answer}: {error}");
            assert!(!bbb_sync::with_causes(&error).contains("hunter"), "{error}");
        }
    }
}

#[tokio::test]
async fn refusals_name_the_settings_of_their_cloud() {
    let url = server::serve().await;
    let error = open("gs://other", &url, &GOOGLE_KEYS).await.unwrap_err();
    assert_says(&error, &["--bucket=gs://other: there is no such bucket"]);
    let error = open("gs://builds", &url, &[("GOOGLE_BEARER_TOKEN", "hunter")]).await.unwrap_err();
    assert_says(
        &error,
        &["check GOOGLE_BEARER_TOKEN", "objectUser", "401 AuthenticationRequired No. Ask."],
    );
    let application = [
        ACCOUNT,
        ("AZURE_CLIENT_ID", "client"),
        ("AZURE_TENANT_ID", "tenant"),
        ("AZURE_CLIENT_SECRET", "hunter"),
        ("AZURE_AUTHORITY_HOST", &url),
    ];
    let error = open("az://builds", &url, &application).await.unwrap_err();
    assert_says(&error, &["check AZURE_CLIENT_SECRET", "401 invalid_client AADSTS7000215"]);
    let refused =
        BucketError::of("gs://builds", "read (s3:GetObject)", Failure::Refused("no".into()));
    let error = Cloud::Google.explain(&variables(&[]), refused);
    assert_says(
        &error,
        &["may not read; check the machine's identity", "GOOGLE_APPLICATION_CREDENTIALS"],
    );
}

#[test]
fn wrong_variables_are_named_without_their_secrets() {
    let home = tempfile::tempdir().unwrap();
    let gcloud = home.path().join(".config/gcloud");
    std::fs::create_dir_all(&gcloud).unwrap();
    let login = gcloud.join("application_default_credentials.json");
    std::fs::write(login, r#"{"type": "external_account"}"#).unwrap();
    let google = [
        ("GOOGLE_BEARER_TOKEN", "hunter\nhunter", "GOOGLE_BEARER_TOKEN is not an access token"),
        ("GOOGLE_SERVICE_ACCOUNT_KEY", r#""hunter""#, "GOOGLE_SERVICE_ACCOUNT_KEY is not a key"),
        ("GOOGLE_SERVICE_ACCOUNT_KEY", r#"{"private_key": "hunter"}"#, "ACCOUNT_KEY gives neither"),
        ("GOOGLE_APPLICATION_CREDENTIALS", r#"{"private_key": "hunter"}"#, "is not a path"),
        ("GOOGLE_APPLICATION_CREDENTIALS", "/no/such/file", "CREDENTIALS gives neither"),
        ("HOME", home.path().to_str().unwrap(), "credentials.json gives neither"),
        ("CLOUDSDK_CONFIG", gcloud.to_str().unwrap(), "external_account"),
    ];
    for (name, value, says) in google {
        let error = connect("gs://builds", "http://127.0.0.1:9", &[(name, value)]).unwrap_err();
        assert_says(&error, &["cannot set up Google Cloud Storage", says]);
    }
    for (name, value, says) in [
        ("AZURE_STORAGE_ACCOUNT", "My/Team", "3 to 24"),
        ("AZURE_STORAGE_KEY", "hunter!", "AZURE_STORAGE_KEY cannot be used"),
        ("AZURE_STORAGE_SAS_TOKEN", "hunter", "AZURE_STORAGE_SAS_TOKEN cannot be used"),
        ("AZURE_CLIENT_SECRET", "hunter", "needs AZURE_CLIENT_ID and AZURE_TENANT_ID"),
    ] {
        let error =
            connect("az://builds", "http://127.0.0.1:9", &[ACCOUNT, (name, value)]).unwrap_err();
        assert_says(&error, &["cannot set up Azure Blob Storage", says]);
    }
    let error = connect("az://builds", "http://127.0.0.1:9", &[("AZURE_STORAGE_KEY", "hunter00")]);
    assert_says(&error.unwrap_err(), &["set AZURE_STORAGE_ACCOUNT to the container's"]);
    let error = connect("gs://builds", "127.0.0.1:9", &GOOGLE_KEYS).unwrap_err();
    assert_says(&error, &["--endpoint=127.0.0.1:9 is not a URL"]);
}
