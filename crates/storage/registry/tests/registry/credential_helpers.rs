//! `credHelpers` and `credsStore`, with shell scripts as helpers.

use std::{
    env, fs, os::unix::fs::PermissionsExt as _, path::PathBuf, process::Command, thread,
    time::Duration,
};

use bbb_registry::{DockerConfig, ImageRequest, ImageSource as _, Registries, Settings};
use serde_json::{Value, json};

use crate::{
    logins::require,
    rig::{Log, Rig, assert_refused, fetch, forgetful, pull, until, with_password},
    server::Server,
};

/// The variable with the folder of `docker-credential-test`.
const FOLDER: &str = "TEST_HELPER_FOLDER";

const NOT_FOUND: &str = "echo credentials not found in native keychain; exit 1";

/// A registry that wants the password `secret`, and the program `docker-credential-test`.
struct Fixture {
    folder: PathBuf,
    rig: Rig,
    server: Server,
    tag: ImageRequest,
}

impl Fixture {
    /// A test cannot change its own `PATH`. So this repeats the test in a child process, and
    /// returns `None` once that has passed.
    async fn in_child_process() -> Option<Self> {
        if let Some(folder) = env::var_os(FOLDER) {
            let server = Server::start().await;
            server.push("1", &[b"a", b"b"]);
            require(&server, "secret");
            let tag = pull(server.reference(":1"));
            return Some(Self { folder: folder.into(), rig: Rig::new(), server, tag });
        }
        let folder = tempfile::tempdir().unwrap();
        let mut test = Command::new(env::current_exe().unwrap());
        test.args(["--exact", thread::current().name().unwrap()]).env(FOLDER, folder.path());
        test.env("PATH", format!("{}:/usr/bin:/bin", folder.path().display()));
        let output = String::from_utf8(test.output().unwrap().stdout).unwrap();
        assert!(output.contains("ok. 1 passed"), "{output}");
        None
    }

    /// The helper appends its argument and input to the file `asked`, and then runs `script`.
    fn install(&self, script: &str) {
        let path = self.folder.join("docker-credential-test");
        fs::write(&path, format!("#!/bin/sh\ncd ${FOLDER}; echo $1 $(cat) >>asked\n{script}"))
            .unwrap();
        fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.folder.join(name)).unwrap_or_default()
    }

    fn start(&self, config: &Value, settings: Settings) -> Registries {
        let path = self.rig.path("config.json");
        fs::write(&path, config.to_string()).unwrap();
        self.rig.start(Settings { config: Some(DockerConfig::load(path).unwrap()), ..settings })
    }

    fn cred_helpers(&self) -> Value {
        json!({"credHelpers": {&self.server.host: "test"}})
    }
}

fn print_login(username: &str, secret: &str) -> String {
    format!("echo '{}'", json!({"ServerURL": "", "Username": username, "Secret": secret}))
}

/// Settings with which every lookup runs the helper.
fn asking_always() -> Settings {
    Settings {
        helper_fresh_for: Duration::ZERO,
        helper_timeout: Duration::from_secs(60),
        ..forgetful()
    }
}

#[tokio::test]
async fn one_run_of_a_helper_serves_many_pulls() {
    let Some(it) = Fixture::in_child_process().await else { return };
    it.install(&print_login("me", "secret"));
    for config in [it.cred_helpers(), json!({"credsStore": "test"})] {
        let settings = Settings { helper_fresh_for: Duration::from_secs(3600), ..asking_always() };
        let source = it.start(&config, settings);
        let absent = pull(it.server.reference(":2"));
        let (found, _) = tokio::join!(fetch(&source, &it.tag), source.resolve(&absent));
        found.unwrap();
        fetch(&source, &it.tag).await.unwrap();
    }
    assert_eq!(it.read("asked"), format!("get {}\n", it.server.host).repeat(2));
}

#[tokio::test]
async fn a_login_from_the_client_or_for_one_repository_needs_no_helper() {
    let Some(it) = Fixture::in_child_process().await else { return };
    it.install(&print_login("me", "wrong"));
    let repository = it.server.reference("").replace("docker://", "");
    for mut config in [it.cred_helpers(), json!({"credsStore": "test"})] {
        let clients = with_password(&it.tag, "secret");
        it.start(&config, asking_always()).resolve(&clients).await.unwrap();
        config["auths"] = json!({&repository: {"username": "me", "password": "secret"}});
        it.start(&config, asking_always()).resolve(&it.tag).await.unwrap();
    }
    assert_eq!(it.read("asked"), "");
}

#[tokio::test]
async fn the_login_in_the_file_counts_only_if_the_helper_gives_none() {
    let Some(it) = Fixture::in_child_process().await else { return };
    for mut config in [it.cred_helpers(), json!({"credsStore": "test"})] {
        for (script, in_file) in [
            (&*print_login("me", "secret"), "expired"),
            (NOT_FOUND, "secret"),
            ("exit 1", "secret"),
        ] {
            it.install(script);
            config["auths"] = json!({&it.server.host: {"username": "me", "password": in_file}});
            let image = it.start(&config, asking_always()).resolve(&it.tag).await.unwrap();
            assert_eq!(image.unconfirmed, None);
        }
    }
}

#[tokio::test]
async fn a_login_rotates_and_outlasts_a_failure_of_its_helper() {
    let Some(it) = Fixture::in_child_process().await else { return };
    let (log, _guard) = Log::capture();
    let source = it.start(&it.cred_helpers(), asking_always());
    it.install(&print_login("me", "expired"));
    assert_refused(source.resolve(&it.tag).await, "the login from --registry_config is refused");
    for script in [&print_login("me", "secret"), "exit 1", NOT_FOUND] {
        it.install(script);
        assert_eq!(source.resolve(&it.tag).await.unwrap().unconfirmed, None);
    }
    assert_eq!(log.text().matches("Failed to get a login from a credential helper").count(), 1);
}

#[tokio::test]
async fn a_store_without_a_login_means_an_anonymous_pull() {
    let Some(it) = Fixture::in_child_process().await else { return };
    let source = it.start(&json!({"credsStore": "test"}), asking_always());
    for script in [NOT_FOUND, &print_login("", "")] {
        it.install(&print_login("me", "secret"));
        source.resolve(&it.tag).await.unwrap();
        it.install(script);
        assert_refused(source.resolve(&it.tag).await, "it needs a login, from");
    }
}

#[tokio::test]
async fn a_failure_names_its_cause_but_no_secret_and_spares_public_images() {
    let Some(it) = Fixture::in_child_process().await else { return };
    let (log, _guard) = Log::capture();
    let source = it.start(&json!({"credsStore": "absent"}), asking_always());
    assert_refused(
        source.resolve(&it.tag).await,
        "docker-credential-absent is not in the node's PATH",
    );
    let public = Server::start().await;
    public.push("1", &[b"c"]);
    fetch(&source, &pull(public.reference(":1"))).await.unwrap();
    for (script, cause) in [
        ("echo secret; echo secret >&2; exit 3", "ended with exit status: 3"),
        ("echo '{\"Username\": [\"secret\"]}'", "printed no JSON"),
        ("yes secret", "failed: it printed more than 65536 bytes"),
        (&print_login("<token>", "secret"), "gave an identity token"),
        (NOT_FOUND, "has no login for 127.0.0.1"),
    ] {
        it.install(script);
        let outcome = it.start(&it.cred_helpers(), asking_always()).resolve(&it.tag).await;
        let seen = format!("{outcome:?} {}", log.text());
        assert!(!seen.contains("secret"), "{seen}");
        assert_refused(outcome, &format!("it needs a login, but docker-credential-test {cause}"));
    }
}

#[tokio::test]
async fn a_helper_that_hangs_is_killed_with_its_children() {
    let Some(it) = Fixture::in_child_process().await else { return };
    it.install("sleep 1000 & echo $! >child; wait");
    let source = it.start(&it.cred_helpers(), asking_always());
    let time_out = async {
        until(|| it.read("child").ends_with('\n')).await;
        tokio::time::pause();
        tokio::time::advance(asking_always().helper_timeout).await;
        tokio::time::resume();
    };
    let (outcome, ()) = tokio::join!(source.resolve(&it.tag), time_out);
    assert_refused(outcome, "did not answer within 60s");
    // A process that has ended has no command line.
    let command_line = format!("/proc/{}/cmdline", it.read("child").trim());
    until(|| fs::read(&command_line).unwrap_or_default().is_empty()).await;
}
