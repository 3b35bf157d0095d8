//! Builds the object store clients for `Bucket::open` from the settings. Sends no request.

use std::sync::Arc;

use bbb_sync::with_causes;
use object_store::{
    ClientConfigKey, ClientOptions, HeaderMap, HeaderValue, RetryConfig,
    aws::{AmazonS3Builder, AmazonS3ConfigKey},
};

use super::{
    BucketError, BucketLocation, BucketSettings, Objects, aws::AwsEnvironment, folder::Folder,
    wire::Wire,
};

/// The HTTP client options that this module or the environment may have set.
const CLIENT_KEYS: [ClientConfigKey; 12] = [
    ClientConfigKey::AllowHttp,
    ClientConfigKey::AllowInvalidCertificates,
    ClientConfigKey::ConnectTimeout,
    ClientConfigKey::Http1Only,
    ClientConfigKey::Http2Only,
    ClientConfigKey::PoolIdleTimeout,
    ClientConfigKey::PoolMaxIdlePerHost,
    ClientConfigKey::ProxyUrl,
    ClientConfigKey::ProxyCaCertificate,
    ClientConfigKey::ProxyExcludes,
    ClientConfigKey::Timeout,
    ClientConfigKey::UserAgent,
];

/// Builds the clients for an S3 bucket or a folder.
pub(super) fn connect(settings: &BucketSettings) -> Result<Objects, BucketError> {
    match &settings.location {
        BucketLocation::S3 { bucket, .. } => {
            let environment = AwsEnvironment::of_process();
            let mut builder = environment.builder()?;
            if settings.endpoint.is_none()
                && let Some(url) = environment.endpoint()
            {
                builder = builder.with_allow_http(url.starts_with("http://")).with_endpoint(url);
            }
            s3(builder, bucket, settings)
        }
        BucketLocation::Folder(folder) => Folder::open(folder)
            .map(Objects::folder)
            .map_err(|source| BucketError::Folder { folder: folder.clone(), source }),
    }
}

/// Builds the S3 clients from a builder that already has the credentials.
pub(super) fn s3(
    builder: AmazonS3Builder,
    bucket: &str,
    settings: &BucketSettings,
) -> Result<Objects, BucketError> {
    // Fails harmlessly if a provider is already installed.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let mut builder = builder
        .with_bucket_name(bucket)
        .with_region(&settings.region)
        .with_virtual_hosted_style_request(settings.virtual_hosted_style)
        // `retry.rs` does the retries, under one overall deadline.
        .with_retry(RetryConfig { max_retries: 0, ..RetryConfig::default() })
        .with_http_connector(Wire::default());
    for (key, value) in [
        (ClientConfigKey::ConnectTimeout, "5 seconds"),
        // Long enough that the per-attempt timeout of `retry.rs` always fires first.
        (ClientConfigKey::Timeout, "10 minutes"),
        (ClientConfigKey::PoolIdleTimeout, "60 seconds"),
        (ClientConfigKey::PoolMaxIdlePerHost, "256"),
        (ClientConfigKey::UserAgent, concat!("buildbuildbuild/", env!("CARGO_PKG_VERSION"))),
    ] {
        builder = builder.with_config(AmazonS3ConfigKey::Client(key), value);
    }
    if let Some(endpoint) = &settings.endpoint {
        builder = with_endpoint(builder, endpoint, bucket, settings.virtual_hosted_style)?;
    }
    let endpoint = [AmazonS3ConfigKey::S3Endpoint, AmazonS3ConfigKey::Endpoint]
        .iter()
        .find_map(|key| builder.get_config_value(key));
    let uses_tls = endpoint.is_none_or(|endpoint| endpoint.starts_with("https://"));
    // TLS already protects the body, and hashing it for the signature would cost three times as
    // much as the rest of the request.
    builder = builder.with_unsigned_payload(uses_tls);
    let failed = |error: object_store::Error| BucketError::Settings { what: with_causes(&error) };
    let copier = copier(builder.clone()).build().map_err(failed)?;
    let bulk = builder.clone().build().map_err(failed)?;
    // Every server has the plain DELETE; the library would send even one key in bulk.
    let store = builder.with_disable_bulk_delete(true).build().map_err(failed)?;
    Ok(Objects::with_parts(Arc::new(store))
        .with_copier(Arc::new(copier))
        .with_bulk_delete(Arc::new(bulk)))
}

/// Configures a client whose copies replace the metadata. S3 copies an object onto itself only in
/// that mode.
fn copier(builder: AmazonS3Builder) -> AmazonS3Builder {
    let options = CLIENT_KEYS.iter().fold(ClientOptions::new(), |options, key| {
        match builder.get_config_value(&AmazonS3ConfigKey::Client(*key)) {
            Some(value) => options.with_config(*key, value),
            None => options,
        }
    });
    let mut headers = HeaderMap::new();
    headers.insert("x-amz-metadata-directive", HeaderValue::from_static("REPLACE"));
    builder.with_client_options(options.with_default_headers(headers))
}

fn with_endpoint(
    builder: AmazonS3Builder,
    endpoint: &str,
    bucket: &str,
    virtual_hosted_style: bool,
) -> Result<AmazonS3Builder, BucketError> {
    let endpoint = endpoint.trim_end_matches('/');
    let bad = || BucketError::Endpoint { endpoint: endpoint.to_owned() };
    let (scheme, host) = endpoint.split_once("://").ok_or_else(bad)?;
    if !matches!(scheme, "http" | "https") || host.is_empty() || host.contains(['/', ' ']) {
        return Err(bad());
    }
    // For virtual-hosted requests, `object_store` expects the bucket name in the endpoint.
    let url = if virtual_hosted_style {
        format!("{scheme}://{bucket}.{host}")
    } else {
        endpoint.to_owned()
    };
    Ok(builder.with_endpoint(url).with_allow_http(scheme == "http"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(endpoint: &str) -> BucketSettings {
        let mut settings = BucketSettings::new("s3://builds".parse().unwrap());
        settings.endpoint = Some(endpoint.to_owned());
        settings
    }

    #[test]
    fn endpoint_must_be_a_server_url() {
        for bad in ["localhost:9000", "ftp://a", "http://", "https://a/b c", "https://a/path"] {
            let error = connect(&settings(bad)).unwrap_err();
            assert!(matches!(error, BucketError::Endpoint { .. }), "{bad}: {error}");
        }
        let good = connect(&settings("http://127.0.0.1:9000/")).unwrap();
        assert!(good.parts.is_some());
        let mut hosted = settings("https://storage.example");
        hosted.virtual_hosted_style = true;
        connect(&hosted).unwrap();
    }

    #[test]
    fn creates_the_bucket_folder() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("a/b");
        connect(&BucketSettings::new(BucketLocation::Folder(path.clone()))).unwrap();
        assert!(path.is_dir());
        let file = folder.path().join("file");
        std::fs::write(&file, "").unwrap();
        let error = connect(&BucketSettings::new(BucketLocation::Folder(file))).unwrap_err();
        assert!(matches!(error, BucketError::Folder { .. }), "{error}");
    }
}
