//! Tests of roles, SSO and `credential_process`. One server on loopback plays S3, STS and SSO.

use std::{
    collections::VecDeque,
    convert::Infallible,
    os::unix::fs::PermissionsExt as _,
    sync::Mutex,
    time::{Duration, Instant},
};

use bbb_digest::{Digest, Function};
use bbb_lifecycle::TaskGroup;
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::{Request, Response, body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use object_store::{ObjectStoreExt as _, aws::AmazonS3};
use serde_json::{Value, json};
use tokio::{net::TcpListener, time};

use super::*;

const FUTURE: &str = "2999-01-01T00:00:00Z";
const PAST: &str = "2001-01-01T00:00:00Z";

/// Every secret in these tests contains this word, and no error may.
const SECRET: &str = "hunter";

const BASE: &str = "[profile base]\naws_access_key_id = BASE\naws_secret_access_key = hunter\n";
const SSO: &str = "[profile it]\nsso_session = admin\nsso_account_id = 12\nsso_role_name = Build\n\
                   [sso-session admin]\nsso_region = eu-north-1\nsso_start_url = https://start.example\n";

/// The SHA-1 of `admin`, from the tests of the AWS SDK for Rust.
const SSO_TOKEN_FILE: &str = ".aws/sso/cache/d033e22ae348aeb5660fc2140aec35850c4da997.json";

/// A home folder, and a server that records requests and sends scripted responses in order.
struct Fixture {
    home: TempDir,
    url: String,
    responses: Arc<Mutex<VecDeque<(u16, String)>>>,
    requests: Arc<Mutex<Vec<Request<Bytes>>>>,
}

impl Fixture {
    async fn new(config: &str) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let fixture = Self {
            home: tempfile::tempdir().unwrap(),
            url: format!("http://{}", listener.local_addr().unwrap()),
            responses: Arc::default(),
            requests: Arc::default(),
        };
        fixture.write(".aws/config", config);
        let responses = Arc::clone(&fixture.responses);
        let requests = Arc::clone(&fixture.requests);
        TaskGroup::new("test").spawn("server", async move {
            let service = service_fn(|request: Request<Incoming>| async {
                let (head, body) = request.into_parts();
                let body = body.collect().await.unwrap().to_bytes();
                requests.lock().unwrap().push(Request::from_parts(head, body));
                let (status, body) = responses.lock().unwrap().pop_front().unwrap();
                let response = Response::builder().status(status).header("etag", "\"1\"");
                let response = response.header("location", "/elsewhere");
                Ok::<_, Infallible>(response.body(Full::new(Bytes::from(body))).unwrap())
            });
            while let Ok((stream, _)) = listener.accept().await {
                let mut http = http1::Builder::new();
                let _ =
                    http.keep_alive(false).serve_connection(TokioIo::new(stream), service).await;
            }
        });
        fixture
    }

    /// Writes a file below the home folder. `HOME` in the text stands for that folder.
    fn write(&self, path: &str, text: &str) {
        let path = self.home.path().join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text.replace("HOME", self.home.path().to_str().unwrap())).unwrap();
    }

    fn respond(&self, responses: impl IntoIterator<Item = (u16, String)>) {
        self.responses.lock().unwrap().extend(responses);
    }

    fn take_requests(&self) -> Vec<Request<Bytes>> {
        std::mem::take(&mut self.requests.lock().unwrap())
    }

    /// An S3 client for the profile `it`, with every endpoint at the server.
    fn client(&self) -> Result<AmazonS3, String> {
        self.client_with(&[])
    }

    fn client_with(&self, more_variables: &[(&str, &str)]) -> Result<AmazonS3, String> {
        let [sts, portal, oidc] = ["sts", "sso", "oidc"].map(|it| format!("{}/{it}", self.url));
        let variables = [
            ("AWS_PROFILE", "it"),
            ("AWS_ENDPOINT_URL_STS", &sts),
            ("AWS_ENDPOINT_URL_SSO", &portal),
            ("AWS_ENDPOINT_URL_SSO_OIDC", &oidc),
            ("AWS_METADATA_ENDPOINT", &self.url),
        ];
        let variables = [&variables, more_variables].concat();
        let builder = environment(&self.home, &variables).builder("eu-west-1");
        let builder = builder
            .map_err(|error| error.to_string())?
            .with_http_connector(BucketConnector::default())
            .with_bucket_name("builds");
        Ok(builder.with_endpoint(&self.url).with_allow_http(true).build().unwrap())
    }

    /// The key id, secret key and session token of a new client.
    async fn keys(&self) -> String {
        let keys = self.client().unwrap().credentials().get_credential().await.unwrap();
        format!("{} {} {}", keys.key_id, keys.secret_key, keys.token.as_deref().unwrap_or("-"))
    }

    /// Asserts that a write fails for lack of keys, with all of `expected` in the message. Returns
    /// whether the error is one that `retry.rs` does not retry.
    async fn assert_fails(&self, expected: &[&str]) -> bool {
        let error = self.client().unwrap().put(&"a".into(), "x".into()).await.unwrap_err();
        let message = with_causes(&error);
        assert!(expected.iter().all(|part| message.contains(part)), "{expected:?}: {message}");
        assert!(!format!("{message} {error:?}").contains(SECRET), "{error:?}");
        crate::retry::class_of(&error) == crate::retry::ErrorClass::Refused
    }
}

fn header<'a>(request: &'a Request<Bytes>, name: &str) -> &'a str {
    request.headers().get(name).map_or("", |value| value.to_str().unwrap())
}

fn assumed(action: &str, key_id: &str) -> (u16, String) {
    let xml = format!(
        "<{action}Response xmlns=\"https://sts.amazonaws.com/doc/2011-06-15/\"><{action}Result>
         <AssumedRoleUser><Arn>arn</Arn></AssumedRoleUser>
         <Credentials><AccessKeyId>{key_id}</AccessKeyId><SecretAccessKey>hunter</SecretAccessKey>
         <SessionToken>hunter-{key_id}</SessionToken><Expiration>{FUTURE}</Expiration></Credentials>
         </{action}Result><ResponseMetadata><RequestId>1</RequestId></ResponseMetadata></{action}Response>"
    );
    (200, xml)
}

fn sts_error(status: u16, code: &str, message: &str) -> (u16, String) {
    let error = format!("<Type>Sender</Type><Code>{code}</Code><Message>{message}</Message>");
    (status, format!("<ErrorResponse><Error>{error}</Error></ErrorResponse>"))
}

fn sso_keys() -> (u16, String) {
    let keys = json!({"accessKeyId": "SSO", "secretAccessKey": "hunter", "sessionToken": "hunter-SSO",
                      "expiration": 32_000_000_000_000_u64});
    (200, json!({ "roleCredentials": keys }).to_string())
}

fn renewable_token(expires: &str) -> String {
    let token = json!({"accessToken": "hunter-old", "expiresAt": expires, "clientId": "id",
                       "clientSecret": "hunter-client", "refreshToken": "hunter-refresh",
                       "registrationExpiresAt": FUTURE, "startUrl": "https://start.example"});
    token.to_string()
}

#[tokio::test]
async fn each_role_of_a_chain_is_assumed_with_the_keys_before_it() {
    let config = format!(
        "[profile it]\nrole_arn = arn:last\nsource_profile = middle\nexternal_id = a&b\n\
         role_session_name = ci\nduration_seconds = 900\n\
         [profile middle]\nrole_arn = arn:middle\nsource_profile = base\n\
         {BASE}role_arn = arn:ignored\nsource_profile = it\n"
    );
    let fixture = Fixture::new(&config).await;
    fixture.respond([assumed("AssumeRole", "MIDDLE"), assumed("AssumeRole", "LAST")]);
    fixture.respond([(200, String::new()), (200, String::new())]);
    let client = fixture.client().unwrap();
    for _ in 0..2 {
        client.put(&"a".into(), "x".into()).await.unwrap();
    }
    let requests = fixture.take_requests();
    let start = "Action=AssumeRole&Version=2011-06-15&RoleArn=arn%3A";
    let last = format!("{start}last&RoleSessionName=ci&DurationSeconds=900&ExternalId=a%26b");
    let expected = [
        ("/sts/", "BASE", "", format!("{start}middle&RoleSessionName=buildbuildbuild")),
        ("/sts/", "MIDDLE", "hunter-MIDDLE", last),
        ("/builds/a", "LAST", "hunter-LAST", "x".to_owned()),
        ("/builds/a", "LAST", "hunter-LAST", "x".to_owned()),
    ];
    assert_eq!(requests.len(), expected.len());
    for (request, (path, key_id, token, body)) in requests.iter().zip(expected) {
        assert_eq!((request.uri().path(), &**request.body()), (path, body.as_bytes()));
        assert!(header(request, "authorization").contains(&format!("Credential={key_id}/")));
        assert_eq!(header(request, "x-amz-security-token"), token);
        let hash = Digest::of(Function::Sha256, request.body()).hex().to_string();
        assert_eq!(header(request, "x-amz-content-sha256"), hash);
    }
    assert!(header(&requests[0], "authorization").contains("/eu-west-1/sts/aws4_request"));
}

#[tokio::test]
async fn chain_starts_at_own_keys_a_process_sso_or_a_web_identity() {
    let role = "[profile it]\nrole_arn = arn:it\nsource_profile";
    let process =
        r#"credential_process = echo '{"Version":1,"AccessKeyId":"P","SecretAccessKey":"s"}'"#;
    let web = "role_arn = arn:web\nweb_identity_token_file = HOME/token";
    let web_keys = assumed("AssumeRoleWithWebIdentity", "WEB");
    for (config, first_response, key_id) in [
        (format!("{role} = it\n{}", BASE.replace("base", "it")), None, "BASE"),
        (format!("{role} = p\n[profile p]\n{process}"), None, "P"),
        (format!("{role} = s\n{}", SSO.replace(" it]", " s]")), Some(sso_keys()), "SSO"),
        (format!("{role} = w\n[profile w]\n{web}"), Some(web_keys), "WEB"),
    ] {
        let fixture = Fixture::new(&config).await;
        fixture.write("token", "jwt\n");
        fixture.write(SSO_TOKEN_FILE, &renewable_token(FUTURE));
        fixture.respond(first_response.into_iter().chain([assumed("AssumeRole", "IT")]));
        assert_eq!(fixture.keys().await, "IT hunter hunter-IT");
        let requests = fixture.take_requests();
        let signature = header(requests.last().unwrap(), "authorization");
        assert!(signature.contains(&format!("Credential={key_id}/")), "{signature}");
        assert_eq!(requests[0].body().ends_with(b"&WebIdentityToken=jwt"), key_id == "WEB");
    }
}

const MACHINE_ROLE: &str = "[profile it]\nrole_arn = arn:it\ncredential_source";

#[tokio::test]
async fn role_is_assumed_with_the_keys_of_its_credential_source_and_no_other() {
    let keys = json!({"AccessKeyId": "MACHINE", "SecretAccessKey": "hunter", "Token": "hunter-m",
                      "Expiration": FUTURE});
    let metadata = [
        "/latest/api/token",
        "/latest/meta-data/iam/security-credentials/",
        "/latest/meta-data/iam/security-credentials/name",
    ];
    for (source, has_token_file, paths) in [
        ("Ec2InstanceMetadata", true, &metadata[..]),
        ("EcsContainer", true, &["/container"]),
        ("EcsContainer", false, &["/container"]),
    ] {
        let fixture = Fixture::new(&format!("{MACHINE_ROLE} = {source}")).await;
        fixture.write("token", "jwt");
        fixture.respond(paths[1..].iter().map(|_| (200, "name".to_owned())));
        fixture.respond([(200, keys.to_string()), assumed("AssumeRole", "IT")]);
        let token = format!("{}/token", fixture.home.path().display());
        let client = fixture.client_with(&[
            ("AWS_WEB_IDENTITY_TOKEN_FILE", &token),
            ("AWS_ROLE_ARN", "arn:web"),
            ("AWS_CONTAINER_CREDENTIALS_FULL_URI", &format!("{}/container", fixture.url)),
            ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", if has_token_file { &token } else { "" }),
        ]);
        assert_eq!(client.unwrap().credentials().get_credential().await.unwrap().key_id, "IT");
        let mut requests = fixture.take_requests();
        let sts = requests.pop().unwrap();
        assert_eq!(requests.iter().map(|it| it.uri().path()).collect::<Vec<_>>(), paths);
        assert!(header(&sts, "authorization").contains("Credential=MACHINE/"), "{source}");
        assert_eq!(header(&sts, "x-amz-security-token"), "hunter-m");
    }
}

#[tokio::test]
async fn failing_or_disabled_credential_source_gives_no_keys() {
    let fixture = Fixture::new(&format!("{MACHINE_ROLE} = Ec2InstanceMetadata")).await;
    fixture.respond([(503, String::new())]);
    assert!(!fixture.assert_fails(&["EC2 metadata service", "503"]).await, "it is retried");
    assert_eq!(fixture.take_requests().len(), 1);
    let error = fixture.client_with(&[("AWS_EC2_METADATA_DISABLED", "true")]).unwrap_err();
    assert!(error.contains("but AWS_EC2_METADATA_DISABLED is set"), "{error}");
}

#[tokio::test]
async fn other_sources_of_keys_take_precedence_over_credential_source() {
    let role = format!("{MACHINE_ROLE} = Environment\n");
    let fixture = Fixture::new(&format!("{BASE}{role}source_profile = base")).await;
    let variables = [("AWS_ACCESS_KEY_ID", "VARIABLE"), ("AWS_SECRET_ACCESS_KEY", "s")];
    let client = fixture.client_with(&variables).unwrap();
    assert_eq!(client.credentials().get_credential().await.unwrap().key_id, "VARIABLE");
    fixture.respond([assumed("AssumeRole", "IT")]);
    assert_eq!(fixture.keys().await, "IT hunter hunter-IT");
    fixture.write(".aws/config", &format!("{role}{}", BASE.replace("base", "it")));
    assert_eq!(fixture.keys().await, "BASE hunter -");
}

#[tokio::test]
async fn invalid_settings_are_refused_before_any_request() {
    let role = "role_arn = r\nsource_profile";
    let named = "role_arn = r\ncredential_source";
    for (settings, expected) in [
        (
            format!("{role} = b\n[profile b]\n{role} = c\n[profile c]\n{role} = b"),
            "it -> b -> c -> b",
        ),
        (format!("{role} = it"), "its source_profile is the profile itself"),
        (format!("{role} = absent"), "source_profile 'absent': there is neither"),
        (format!("{role} = base\nduration_seconds = 899"), "from 900 to 43200"),
        (format!("{role} = base\nmfa_serial = m"), "mfa_serial needs a code"),
        ("role_arn = r\ncredential_process = true".to_owned(), "neither source_profile"),
        ("source_profile = base".to_owned(), "lacks role_arn"),
        ("credential_source = EcsContainer".to_owned(), "credential_source, but lacks role_arn"),
        (format!("{named} = Ec2"), "is Ec2, but must be Ec2InstanceMetadata"),
        (format!("{named} = EcsContainer"), "no AWS_CONTAINER_CREDENTIALS_ variable"),
        (format!("{named} = Environment"), "AWS_ACCESS_KEY_ID is not set"),
        (format!("{named} = Ec2InstanceMetadata\nmfa_serial = m"), "mfa_serial needs a code"),
        ("credential_process = get 'hunter".to_owned(), "unclosed quote"),
        ("sso_account_id = 1\nsso_session = x".to_owned(), "[sso-session x]"),
        ("sso_account_id = 1\nsso_region = r".to_owned(), "lacks sso_start_url"),
        ("sso_account_id = 1\nsso_region = r\nsso_start_url = u".to_owned(), "lacks sso_role_name"),
    ] {
        let fixture = Fixture::new(&format!("{BASE}[profile it]\n{settings}")).await;
        let error = fixture.client().unwrap_err();
        assert!(error.contains(expected) && !error.contains(SECRET), "{expected}: {error}");
    }
}

#[tokio::test]
async fn unsupported_default_profile_leaves_the_choice_to_later_sources() {
    let default = "[default]\nrole_arn = r\nsource_profile = base\nmfa_serial = m";
    let fixture = Fixture::new(&format!("{BASE}{default}")).await;
    let source = |variables| environment(&fixture.home, variables).credential_source();
    assert!(matches!(source(&[]), Ok(CredentialSource::Machine(MachineSource::MetadataService))));
    let Err(error) = source(&[("AWS_EC2_METADATA_DISABLED", "true")]) else { panic!("has keys") };
    assert!(error.to_string().contains("mfa_serial needs a code"), "{error}");
}

#[tokio::test]
async fn sts_failures_name_the_role_and_a_remedy() {
    let config = format!(
        "{BASE}aws_session_token = hunter-token\n[profile it]\nrole_arn = arn:it\nsource_profile = base"
    );
    let fixture = Fixture::new(&config).await;
    let echo = "bad signature for hunter-token\nx-amz-security-token:hunter";
    for (response, expected, is_permanent) in [
        (sts_error(403, "AccessDenied", "no"), "403 AccessDenied no; check the role's trust", true),
        (sts_error(403, "SignatureDoesNotMatch", echo), "<hidden>; check the keys", true),
        (sts_error(400, "Throttling", "slow down"), "try again later", false),
        ((503, String::new()), "STS answers 503", false),
        ((307, String::new()), "STS answers 307", true),
        ((200, "<a>hunter</a>".to_owned()), "has no keys; check AWS_ENDPOINT_URL_STS", true),
    ] {
        fixture.respond([response]);
        assert_eq!(fixture.assert_fails(&["arn:it", expected]).await, is_permanent, "{expected}");
        assert_eq!(fixture.take_requests().len(), 1);
    }
    fixture.respond([(200, SECRET.repeat(20_000))]);
    fixture.assert_fails(&["length limit", "AWS_ENDPOINT_URL_STS"]).await;
}

#[tokio::test]
async fn sso_exchanges_the_cached_token_for_keys() {
    let legacy = "[profile it]\nsso_start_url = https://d-92671207e4.awsapps.com/start\n\
                  sso_region = eu-north-1\nsso_account_id = 12\nsso_role_name = Build";
    let legacy_file = ".aws/sso/cache/13f9d35043871d073ab260e020f0ffde092cb14b.json";
    for (config, file, expires) in
        [(SSO, SSO_TOKEN_FILE, FUTURE), (legacy, legacy_file, "2999-01-01T00:00:00UTC")]
    {
        let fixture = Fixture::new(config).await;
        fixture.write(file, &json!({"accessToken": "hunter-a", "expiresAt": expires}).to_string());
        fixture.respond([sso_keys()]);
        assert_eq!(fixture.keys().await, "SSO hunter hunter-SSO");
        let request = &fixture.take_requests()[0];
        assert_eq!(request.uri(), "/sso/federation/credentials?role_name=Build&account_id=12");
        assert_eq!(header(request, "x-amz-sso_bearer_token"), "hunter-a");
    }
}

#[tokio::test]
async fn expired_sso_token_is_renewed_and_written_back() {
    let fixture = Fixture::new(SSO).await;
    fixture.write(SSO_TOKEN_FILE, &renewable_token(PAST));
    let renewed = json!({"accessToken": "new", "expiresIn": 3600, "refreshToken": "next"});
    fixture.respond([(200, renewed.to_string()), sso_keys(), sso_keys()]);
    for _ in 0..2 {
        assert_eq!(fixture.keys().await, "SSO hunter hunter-SSO");
    }
    let requests = fixture.take_requests();
    assert_eq!(requests[0].uri(), "/oidc/token");
    assert_eq!(
        serde_json::from_slice::<Value>(requests[0].body()).unwrap(),
        json!({"grantType": "refresh_token", "clientId": "id", "clientSecret": "hunter-client",
               "refreshToken": "hunter-refresh"})
    );
    let tokens: Vec<_> = requests.iter().map(|it| header(it, "x-amz-sso_bearer_token")).collect();
    assert_eq!(tokens, ["", "new", "new"]);
    let file = fixture.home.path().join(SSO_TOKEN_FILE);
    let cached: Value = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
    assert_eq!([&cached["refreshToken"], &cached["startUrl"]], ["next", "https://start.example"]);
    assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);
}

#[tokio::test]
async fn expiring_sso_token_is_used_if_its_renewal_fails() {
    let fixture = Fixture::new(SSO).await;
    let soon = std::time::SystemTime::now() + Duration::from_secs(240);
    let soon = chrono::DateTime::<chrono::Utc>::from(soon).to_rfc3339();
    fixture.write(SSO_TOKEN_FILE, &renewable_token(&soon));
    fixture.respond([(500, String::new()), sso_keys()]);
    assert_eq!(fixture.keys().await, "SSO hunter hunter-SSO");
    assert_eq!(header(&fixture.take_requests()[1], "x-amz-sso_bearer_token"), "hunter-old");
}

#[tokio::test]
async fn sso_failures_name_a_remedy() {
    let login = "run `aws sso login --profile 'it'`";
    let fixture = Fixture::new(SSO).await;
    assert!(fixture.assert_fails(&["cannot be read", login]).await);
    for (token, status, expected) in [
        ("\"hunter\"".to_owned(), None, ["is not JSON", login]),
        (renewable_token(PAST).replace(FUTURE, PAST), None, ["has expired", login]),
        (renewable_token(PAST), Some(400), ["cannot renew the SSO token", login]),
        (renewable_token(FUTURE), Some(401), ["401", login]),
        (renewable_token(FUTURE), Some(403), ["Build of the account 12", "check sso_account_id"]),
        (renewable_token(FUTURE), Some(200), ["has no keys", "AWS_ENDPOINT_URL_SSO"]),
    ] {
        fixture.write(SSO_TOKEN_FILE, &token);
        fixture.respond(status.map(|status| (status, "\"hunter\"".to_owned())));
        assert!(fixture.assert_fails(&expected).await, "{expected:?}");
    }
}

const PROCESS: &str = "[profile it]\ncredential_process = sh \"HOME/get keys\" 'hunter $x'";

#[tokio::test]
async fn process_gets_its_arguments_without_expansion() {
    let fixture = Fixture::new(PROCESS).await;
    let keys = json!({"Version": 1, "AccessKeyId": "P", "SecretAccessKey": "%s", "SessionToken": "t",
                      "Expiration": "2999-01-01T00:00:00.5+00:00"});
    fixture.write("get keys", &format!("printf '{keys}' \"$1\""));
    assert_eq!(fixture.keys().await, "P hunter $x t");
}

#[tokio::test]
async fn process_may_leave_an_agent_that_holds_its_output_open() {
    let fixture = Fixture::new(PROCESS).await;
    let keys = json!({"Version": 1, "AccessKeyId": "P", "SecretAccessKey": "s"});
    let agent = "while [ -d HOME ]; do sleep 0.1; done";
    fixture.write("get keys", &format!("{agent} & printf '{keys}'"));
    assert_eq!(fixture.keys().await, "P s -");
}

#[tokio::test]
async fn process_failures_quote_neither_arguments_nor_output() {
    let fixture = Fixture::new(PROCESS).await;
    let print = |more: &str| {
        format!(r#"printf %s '{{"AccessKeyId": "P", "SecretAccessKey": "hunter", {more}}}'"#)
    };
    for (script, expected) in [
        ("echo hunter; echo hunter >&2; exit 3".to_owned(), "sh ended with exit status: 3; run it"),
        ("echo '\"hunter\"'".to_owned(), "printed no JSON"),
        ("yes hunter".to_owned(), "more than 65536 bytes"),
        (print(r#""Version": 2"#), "Version 1"),
        (print(r#""Version": 1, "Expiration": "hunter""#), "RFC 3339"),
        (print(&format!(r#""Version": 1, "Expiration": "{PAST}""#)), "have expired"),
        (print(r#""Version": 1, "SessionToken": "hunter\n""#), "control character"),
    ] {
        fixture.write("get keys", &script);
        assert!(fixture.assert_fails(&[expected]).await, "{expected}");
    }
    fixture.write(".aws/config", "[profile it]\ncredential_process = HOME/absent hunter");
    fixture.assert_fails(&["absent failed: No such file"]).await;
}

#[tokio::test]
async fn hanging_process_is_killed_at_its_timeout() {
    let fixture = Fixture::new(PROCESS).await;
    fixture.write("get keys", "echo $$ >HOME/new; mv HOME/new HOME/pid; exec sleep 600");
    let pid_file = fixture.home.path().join("pid");
    let skip_to_timeout = async {
        let started = Instant::now();
        while !pid_file.exists() {
            assert!(started.elapsed() < Duration::from_secs(20), "the program has not started");
            time::sleep(Duration::from_millis(5)).await;
        }
        time::pause();
    };
    tokio::join!(fixture.assert_fails(&["did not end within 8s"]), skip_to_timeout);
    let pid = fs::read_to_string(pid_file).unwrap();
    assert!(!Path::new("/proc").join(pid.trim()).exists());
}

#[test]
fn only_sts_uses_the_general_endpoint() {
    let home = home();
    let urls = |variables: &[(&str, &str)], region: &str| {
        let services = environment(&home, variables).services(region).unwrap();
        [AwsService::Sts, AwsService::SsoPortal, AwsService::SsoOidc]
            .map(|service| services.url(service, region, "/").unwrap().to_string())
    };
    let general = ("AWS_ENDPOINT_URL", "https://s3.example/");
    let expected = [
        "https://s3.example/",
        "https://portal.sso.eu-west-1.amazonaws.com/",
        "https://oidc.eu-west-1.amazonaws.com/",
    ];
    assert_eq!(urls(&[general], "eu-west-1"), expected);
    let ignored = [general, ("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS", "true")];
    assert_eq!(urls(&ignored, "cn-north-1")[0], "https://sts.cn-north-1.amazonaws.com.cn/");
}
