//! Builds the object store clients from the settings. Sends no request.

use std::{net::IpAddr, sync::Arc};

use bbb_sync::with_causes;
use http::Uri;
use object_store::{
    ClientConfigKey, ClientOptions,
    aws::{AmazonS3Builder, AmazonS3ConfigKey},
    client::HttpConnector as _,
};

use super::{
    BucketError, BucketLocation, BucketSettings, ObjectClients, aws::AwsEnvironment,
    cloud::CloudEnvironment, folder::Folder, http_options::with_base_options,
    settings_client::SettingsClient,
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

/// Builds the clients for a bucket or a folder.
pub fn connect(settings: &BucketSettings) -> Result<ObjectClients, BucketError> {
    match &settings.location {
        BucketLocation::S3 { bucket, .. } => s3(&AwsEnvironment::of_process(), bucket, settings),
        BucketLocation::Cloud { cloud, bucket, .. } => {
            cloud.connect(&CloudEnvironment::of_process(), bucket, settings)
        }
        BucketLocation::Folder(folder) => Folder::open(folder)
            .map(ObjectClients::folder)
            .map_err(|source| BucketError::Folder { folder: folder.clone(), source }),
    }
}

/// Builds the S3 clients.
pub fn s3(
    environment: &AwsEnvironment,
    bucket: &str,
    settings: &BucketSettings,
) -> Result<ObjectClients, BucketError> {
    let bucket_url = bucket_url(environment, bucket, settings)?;
    let uses_tls = bucket_url.starts_with("https://");
    let connector = environment.connector()?;
    let mut builder = with_base_options(environment.builder(&settings.region)?)
        .with_bucket_name(bucket)
        .with_region(&settings.region)
        .with_virtual_hosted_style_request(settings.virtual_hosted_style)
        .with_http_connector(connector.clone());
    if settings.endpoint.is_some() || environment.endpoint()?.is_some() {
        // In this mode `object_store` adds nothing to the URL, which has the bucket's name in
        // either style.
        builder = builder
            .with_virtual_hosted_style_request(true)
            .with_endpoint(&bucket_url)
            .with_allow_http(!uses_tls);
    }
    // TLS already protects the body, and hashing it for the signature would cost three times as
    // much as the rest of the request.
    builder = builder.with_unsigned_payload(uses_tls);
    let failed = |error: object_store::Error| BucketError::Settings { what: with_causes(&error) };
    let bulk = builder.clone().build().map_err(failed)?;
    let http = connector.connect(&client_options(&builder)).map_err(failed)?;
    // The library would use a bulk delete even for one key, and some servers lack that request. So
    // the main client sends plain DELETEs.
    let store = builder.with_disable_bulk_delete(true).build().map_err(failed)?;
    let credentials = Arc::clone(store.credentials());
    let region = settings.region.clone();
    Ok(ObjectClients {
        bulk: Some(Arc::new(bulk)),
        settings_client: Some(Arc::new(SettingsClient { http, credentials, region, bucket_url })),
        ..ObjectClients::basic(Arc::new(store))
    })
}

/// The builder's HTTP client options, copied key by key.
fn client_options(builder: &AmazonS3Builder) -> ClientOptions {
    CLIENT_KEYS.iter().fold(ClientOptions::new(), |options, key| {
        match builder.get_config_value(&AmazonS3ConfigKey::Client(*key)) {
            Some(value) => options.with_config(*key, value),
            None => options,
        }
    })
}

/// The URL that the keys of objects are appended to, without a slash at its end.
fn bucket_url(
    environment: &AwsEnvironment,
    bucket: &str,
    settings: &BucketSettings,
) -> Result<String, BucketError> {
    let is_flag = settings.endpoint.is_some();
    let configured = if is_flag { settings.endpoint.clone() } else { environment.endpoint()? };
    let amazon = || format!("https://s3.{}.amazonaws.com", settings.region);
    let is_from_environment = configured.is_some() && !is_flag;
    let endpoint = configured.clone().unwrap_or_else(amazon);
    let endpoint = endpoint.trim_end_matches('/');
    let bad = || match configured {
        Some(_) if is_flag => BucketError::Endpoint { endpoint: endpoint.to_owned() },
        _ => BucketError::Settings { what: format!("'{endpoint}' is not the URL of a server") },
    };
    let (scheme, rest) = endpoint.split_once("://").ok_or_else(bad)?;
    let uri: Uri = endpoint.parse().map_err(|_| bad())?;
    if !matches!(scheme, "http" | "https") || is_flag && rest.contains('/') {
        return Err(bad());
    }
    let host = uri.host().ok_or_else(bad)?;
    // An IP address has no subdomains. The AWS tools use the path then, too.
    if !settings.virtual_hosted_style || host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok() {
        Ok(format!("{endpoint}/{bucket}"))
    } else if is_from_environment && host.starts_with(&format!("{bucket}.")) {
        // The host already begins with the bucket's name.
        Ok(endpoint.to_owned())
    } else {
        Ok(format!("{scheme}://{bucket}.{rest}"))
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::tests::environment;

    fn settings(endpoint: &str) -> BucketSettings {
        let mut settings = BucketSettings::new("s3://builds".parse().unwrap());
        settings.endpoint = Some(endpoint.to_owned());
        settings
    }

    #[test]
    fn endpoint_must_be_a_server_url() {
        for bad in ["localhost:9000", "ftp://a", "http://", "https://a/b c", "https://a/path"] {
            let error = connect(&settings(bad)).unwrap_err();
            assert_matches!(error, BucketError::Endpoint { .. }, "{bad}: {error}");
        }
        connect(&settings("http://127.0.0.1:9000/")).unwrap();
        let mut hosted = settings("https://storage.example");
        hosted.virtual_hosted_style = true;
        connect(&hosted).unwrap();
    }

    #[test]
    fn bucket_name_is_in_the_url_wherever_the_endpoint_comes_from() {
        for (endpoint, virtual_hosted_style, expected) in [
            ("https://s3.example/", true, "https://builds.s3.example"),
            ("https://s3.example", false, "https://s3.example/builds"),
            ("http://127.0.0.1:9000", true, "http://127.0.0.1:9000/builds"),
            ("http://[::1]:9000", true, "http://[::1]:9000/builds"),
        ] {
            let by_flag = BucketSettings { virtual_hosted_style, ..settings(endpoint) };
            assert_eq!(bucket_url(&environment(&[]), "builds", &by_flag).unwrap(), expected);
            let variables = environment(&[("AWS_ENDPOINT_URL", endpoint)]);
            let no_flag = BucketSettings { endpoint: None, ..by_flag };
            assert_eq!(bucket_url(&variables, "builds", &no_flag).unwrap(), expected);
        }
        let hosted = BucketSettings { endpoint: None, virtual_hosted_style: true, ..settings("") };
        let url = |endpoint| {
            bucket_url(&environment(&[("AWS_ENDPOINT_URL", endpoint)]), "builds", &hosted)
        };
        assert_eq!(url("https://builds.s3.example").unwrap(), "https://builds.s3.example");
        assert_eq!(url("https://example/s3").unwrap(), "https://builds.example/s3");
        assert!(url("s3.example").is_err());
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
        assert_matches!(error, BucketError::Folder { .. }, "{error}");
    }
}
