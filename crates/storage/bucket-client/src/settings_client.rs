//! Reads an S3 bucket's lifecycle rules and versioning state, so that a node can warn about
//! settings that harm the cache. `object_store` lacks both requests
//! (GetBucketLifecycleConfiguration and GetBucketVersioning).

use std::time::Duration;

use bbb_sync::with_causes;
use http_body_util::{BodyExt as _, Limited};
use object_store::{
    aws::{AwsAuthorizer, AwsCredentialProvider},
    client::{HttpClient, HttpRequest, HttpRequestBody},
};

use crate::{
    answers::ServerFault,
    retry::{self, Failure, cause},
    stats::{Counters, Request},
};

/// The time for a request with its retries.
const DEADLINE: Duration = Duration::from_secs(5);

/// Enough for S3's limit of 1,000 rules.
const MAX_ANSWER_BYTES: usize = 4 << 20;

/// Reads settings of one bucket.
#[derive(Debug)]
pub struct SettingsClient {
    pub(crate) http: HttpClient,
    pub(crate) credentials: AwsCredentialProvider,
    pub(crate) region: String,
    pub(crate) bucket_url: String,
}

/// Why a setting could not be read.
#[derive(Debug, thiserror::Error)]
pub enum SettingReadError {
    /// The permission is missing, or the server lacks the request.
    #[error("{0}")]
    Refused(String),
    /// The server has not answered in time.
    #[error("{0}")]
    NoAnswer(String),
}

impl SettingsClient {
    /// The XML of a setting, such as `lifecycle`. It is empty if the bucket has no such setting.
    pub async fn get(&self, setting: &str) -> Result<String, SettingReadError> {
        // A refusal here is no fault of the bucket, so it stays out of the bucket's counters and
        // health.
        let counters = Counters::default();
        match retry::run(
            DEADLINE,
            &counters,
            Request::Get,
            /* body_bytes */ 0,
            || self.get_once(setting),
        )
        .await
        {
            Ok(answer) => answer,
            Err(Failure::Refused(why)) => Err(SettingReadError::Refused(why)),
            Err(failure) => Err(SettingReadError::NoAnswer(failure.to_string())),
        }
    }

    /// One attempt. `retry::run` classifies the outer error; the inner one is final.
    async fn get_once(
        &self,
        setting: &str,
    ) -> object_store::Result<Result<String, SettingReadError>> {
        let mut request = HttpRequest::new(HttpRequestBody::empty());
        *request.uri_mut() = format!("{}?{setting}=", self.bucket_url).parse().map_err(failed)?;
        let credential = self.credentials.get_credential().await?;
        AwsAuthorizer::new(&credential, "s3", &self.region).try_authorize(&mut request, None)?;
        let response = match self.http.execute(request).await.map_err(failed) {
            Ok(response) => response,
            Err(error) => {
                return match cause::<ServerFault>(&error) {
                    Some(fault) if fault.code == "NoSuchLifecycleConfiguration" => {
                        Ok(Ok(String::new()))
                    }
                    Some(fault)
                        if fault.class() == retry::ErrorClass::Refused
                            || fault.is_bare_not_found() =>
                    {
                        Ok(Err(SettingReadError::Refused(with_causes(fault))))
                    }
                    _ => Err(error),
                };
            }
        };
        if !response.status().is_success() {
            return Ok(Err(SettingReadError::Refused(format!(
                "the server answers {}",
                response.status()
            ))));
        }
        let body = Limited::new(response.into_body(), MAX_ANSWER_BYTES).collect().await;
        Ok(Ok(String::from_utf8_lossy(&body.map_err(failed)?.to_bytes()).into_owned()))
    }
}

fn failed(source: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> object_store::Error {
    object_store::Error::Generic { store: "S3", source: source.into() }
}
