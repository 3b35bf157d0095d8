//! The client for Azure against Azurite, and that for Google with a key from `openssl`.

use super::*;
use crate::tests::clouds::{self, answers_all_requests, assert_says};

// As in scripts/s3-server.
const ACCOUNT: (&str, &str) = ("AZURE_STORAGE_ACCOUNT", "team");
const KEYS: [(&str, &str); 2] = [ACCOUNT, ("AZURE_STORAGE_KEY", SECRET)];

fn azurite() -> (Server, String) {
    let server = start("azurite", "");
    let url = format!("http://{}", server.address);
    (server, url)
}

#[tokio::test]
#[ignore = "needs Azurite: run by `scripts/test emulators`"]
async fn azurite_answers_all_requests() {
    let (_server, url) = azurite();
    let bucket = clouds::open("az://bbb/a/prefix", &url, &KEYS).await.unwrap();
    answers_all_requests(&bucket).await;
    cluster_key::agrees(&bucket).await;
    let [one, other] = ["records", "records/b"].map(|name| bucket.records(&instance(name)));
    conformance::records(&*one, &*other).await;
    // Tables are uploaded in parts.
    let key = bucket.key("table");
    let mut upload = bucket.objects().put_multipart(&key).await.unwrap();
    future::try_join(upload.put_part("in ".into()), upload.put_part("parts".into())).await.unwrap();
    upload.complete().await.unwrap();

    let connection = format!("AccountName=team;AccountKey={SECRET};BlobEndpoint={url}/team;");
    let settings = BucketSettings::new("az://bbb".parse().unwrap());
    let environment = clouds::variables(&[("AZURE_STORAGE_CONNECTION_STRING", &connection)]);
    let later = Cloud::Azure.connect(&environment, BUCKET, &settings).unwrap();
    assert_eq!(later.store.get(&key).await.unwrap().bytes().await.unwrap(), "in parts");
}

#[tokio::test]
#[ignore = "needs Azurite: run by `scripts/test emulators`"]
async fn azurite_refuses_what_is_wrong() {
    let (_server, url) = azurite();
    let error = clouds::open("az://other", &url, &KEYS).await.unwrap_err();
    assert_says(&error, &["there is no such container", "AZURE_STORAGE_ACCOUNT"]);
    let wrong = [ACCOUNT, ("AZURE_STORAGE_KEY", "hunter00")];
    let error = clouds::open("az://bbb", &url, &wrong).await.unwrap_err();
    assert_says(&error, &["may not", "check AZURE_STORAGE_KEY"]);
}

#[tokio::test]
#[ignore = "needs openssl: run by `scripts/test emulators`"]
async fn google_client_signs_tokens_with_the_key_of_a_service_account() {
    let made = Command::new("openssl").args(["genpkey", "-algorithm", "RSA"]).output().unwrap();
    let key = serde_json::json!({
        "type": "service_account",
        "private_key": String::from_utf8(made.stdout).unwrap(),
        "private_key_id": "1",
        "client_email": "node@example.org",
    });
    let key = key.to_string();
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, &key).unwrap();
    let url = clouds::server::serve().await;
    let path = file.path().to_str().unwrap();
    for variable in
        [("GOOGLE_SERVICE_ACCOUNT_KEY", &*key), ("GOOGLE_APPLICATION_CREDENTIALS", path)]
    {
        clouds::open("gs://builds", &url, &[variable]).await.unwrap();
    }
}
