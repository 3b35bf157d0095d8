//! Tests of how variables and profiles are read. They send no request.

mod temporary_keys;

use std::fs;

use proptest::{prelude::*, test_runner::RngSeed};
use tempfile::TempDir;

use super::*;

const CONFIG: &str = "\u{feff}[default]\r
region = eu-west-1\r
aws_access_key_id = DEFAULT
aws_secret_access_key=a=b/c
[ profile  ci ] # for the build machines
aws_access_key_id: CI
; aws_session_token = no
AWS_SECRET_ACCESS_KEY = s
aws_session_token = t
endpoint_url = http://127.0.0.1:9000
s3 =
  region = nested
[profile \"my team\"]
region = ap-south-1
[profile sso]
sso_session = company
[profile pod]
role_arn = arn:aws:iam::1:role/x
web_identity_token_file = /run/token
[unprefixed]
aws_access_key_id = NO
aws_secret_access_key = no
";

fn home() -> TempDir {
    let home = tempfile::tempdir().unwrap();
    fs::create_dir(home.path().join(".aws")).unwrap();
    fs::write(home.path().join(".aws/config"), CONFIG).unwrap();
    home
}

fn environment(home: &TempDir, variables: &[(&str, &str)]) -> AwsEnvironment {
    let home = ("HOME", home.path().to_str().unwrap());
    let all = variables.iter().copied().chain([home]);
    AwsEnvironment::new(all.map(|(name, value)| (name.to_owned(), value.to_owned())))
}

fn keys(home: &TempDir, profile: &str) -> String {
    let settings = environment(home, &[("AWS_PROFILE", profile)]).profile().read().unwrap();
    let keys = settings.keys().unwrap();
    format!("{} {} {:?}", keys.key_id, keys.secret_key, keys.token)
}

#[test]
fn credentials_file_takes_precedence_over_config_file() {
    let home = home();
    assert_eq!(keys(&home, "ci"), "CI s Some(\"t\")");
    let credentials = "[ci]\naws_access_key_id=OTHER\naws_secret_access_key=o\n";
    fs::write(home.path().join(".aws/credentials"), credentials).unwrap();
    assert_eq!(keys(&home, "ci"), "OTHER o None");
    assert_eq!(keys(&home, ""), "DEFAULT a=b/c None");
}

#[test]
fn variables_take_precedence_over_the_profile() {
    let home = home();
    let region = |variables| environment(&home, variables).region();
    assert_eq!(region(&[("AWS_REGION", "")]).unwrap(), "eu-west-1");
    assert_eq!(region(&[("AWS_PROFILE", "my team")]).unwrap(), "ap-south-1");
    assert_eq!(region(&[("AWS_PROFILE", "ci")]), None);
    assert_eq!(region(&[("AWS_DEFAULT_REGION", "b")]).unwrap(), "b");
    assert_eq!(region(&[("AWS_DEFAULT_REGION", "b"), ("AWS_REGION", "a\r")]).unwrap(), "a");
    let endpoint = |variables| environment(&home, variables).endpoint().unwrap();
    assert_eq!(endpoint(&[]), None);
    assert_eq!(endpoint(&[("AWS_PROFILE", "ci")]).unwrap(), "http://127.0.0.1:9000");
    assert_eq!(
        endpoint(&[("AWS_ENDPOINT_URL", "all"), ("AWS_ENDPOINT_URL_S3", "s3")]).unwrap(),
        "s3"
    );
}

#[test]
fn web_identity_of_a_profile_reaches_the_client() {
    let builder = environment(&home(), &[("AWS_PROFILE", "pod")]).builder("eu-west-1").unwrap();
    let value = |key| builder.get_config_value(&key).unwrap();
    assert_eq!(value(AmazonS3ConfigKey::RoleArn), "arn:aws:iam::1:role/x");
    assert_eq!(value(AmazonS3ConfigKey::WebIdentityTokenFile), "/run/token");
}

const SERVICES: &str = "\u{feff}[default]\r
services = local\r
endpoint_url = https://general
[services other]
s3 =
  endpoint_url = https://other
[services local]\r
endpoint_url = https://misplaced
s3 =\r
  addressing_style = path
  # A comment.
  endpoint_url = https://s3:9000\r
sts =
\tendpoint_url = https://sts
sso =
  endpoint_url = https://portal
sso_oidc =
  endpoint_url = https://oidc
[profile partial]
services = other
endpoint_url = https://general
[profile ignoring]
services = local
ignore_configured_endpoint_urls = true
[profile mistyped]
services = locl
";

#[test]
fn services_section_ranks_between_the_variables_and_the_endpoint_of_the_profile() {
    let home = home();
    fs::write(home.path().join(".aws/config"), SERVICES).unwrap();
    for (variable, expected) in [
        (("AWS_PROFILE", "default"), "s3:9000 sts portal oidc"),
        (("AWS_PROFILE", "partial"), "other general - -"),
        (("AWS_ENDPOINT_URL", "all"), "all all portal oidc"),
        (("AWS_ENDPOINT_URL_SSO", "own"), "s3:9000 sts own oidc"),
        (("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS", "true"), "- - - -"),
        (("AWS_PROFILE", "ignoring"), "- - - -"),
    ] {
        let environment = environment(&home, &[variable]);
        let AwsServices { sts, sso_portal, sso_oidc, .. } = environment.services("r").unwrap();
        let urls = [environment.endpoint().unwrap(), sts, sso_portal, sso_oidc];
        let hosts = urls.map(|url| url.as_deref().unwrap_or("-").replace("https://", ""));
        assert_eq!(hosts.join(" "), expected, "{variable:?}");
    }
}

#[test]
fn web_identity_uses_the_sts_of_the_services_section() {
    let home = home();
    fs::write(home.path().join(".aws/config"), SERVICES).unwrap();
    let variables = [("AWS_WEB_IDENTITY_TOKEN_FILE", "/run/token"), ("AWS_ROLE_ARN", "arn")];
    let builder = environment(&home, &variables).builder("eu-west-1").unwrap();
    assert_eq!(builder.get_config_value(&AmazonS3ConfigKey::StsEndpoint).unwrap(), "https://sts");
}

#[test]
fn missing_services_section_is_refused_unless_a_variable_names_the_endpoint() {
    let home = home();
    fs::write(home.path().join(".aws/config"), SERVICES).unwrap();
    let profile = ("AWS_PROFILE", "mistyped");
    let error = environment(&home, &[profile]).endpoint().unwrap_err().to_string();
    assert!(error.contains("no [services locl]"), "{error}");
    environment(&home, &[profile, ("AWS_ENDPOINT_URL", "all")]).endpoint().unwrap();
}

#[test]
fn endpoint_that_belongs_to_no_service_is_refused() {
    let home = home();
    let config = "[default]\nservices = local\n[services local]\ns3 =\nendpoint_url = https://s3\n";
    fs::write(home.path().join(".aws/config"), config).unwrap();
    let error = environment(&home, &[]).endpoint().unwrap_err().to_string();
    assert!(error.contains("indent endpoint_url"), "{error}");
}

#[test]
fn unusable_profile_is_refused_with_the_cause() {
    let home = home();
    for (variable, cause) in [
        (("AWS_PROFILE", "sso"), "by sso_session"),
        (("AWS_PROFILE", "my team"), "holds no keys"),
        (("AWS_PROFILE", "unprefixed"), "[profile NAME]"),
        (("AWS_CONFIG_FILE", "~/.aws"), ".aws: Is a directory"),
    ] {
        let error = environment(&home, &[variable]).builder("eu-west-1").unwrap_err().to_string();
        assert!(error.contains(cause), "{error}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn text_above_a_profile_does_not_change_it(text in "([\\[\\]=:#\" \n\tä]|profile|region|x)*") {
        crate::hostile::any_aws_config(text.as_bytes());
    }
}
