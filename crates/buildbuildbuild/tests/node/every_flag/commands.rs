//! Runs every subcommand with each of its flags against a real node, and compares what ran with
//! what the binary has.

use std::{
    collections::BTreeSet,
    fs,
    process::{Command, Stdio},
};

use bbb_digest::{Digest, Function};
use bbb_flags::Flags;
use clap::CommandFactory as _;
use tempfile::TempDir;

use crate::{
    released_stores::unpack,
    rig::{Node, files},
    servers::registry,
    subcommands::certificate,
};

/// The flags that all client commands take from one struct.
const SHARED: [&str; 5] =
    ["--server", "--header", "--tls_certificate", "--tls_client_certificate", "--tls_client_key"];
const POLICY: &str = "[[rule]]\ntoken = 'ci'\nrights = ['upload']";

/// A user with a folder and the node's admin token.
struct Terminal {
    folder: TempDir,
    node: Node,
    /// The words of each command that has run.
    history: Vec<Vec<String>>,
    failures: Vec<String>,
}

impl Terminal {
    /// Runs a line of `sh` that begins with the binary's arguments. Its output must have
    /// `expected`. `$NODE` and `$PID` are the node's. A line that begins with `!` must fail.
    fn run(&mut self, line: &str, expected: &str) -> String {
        let arguments = line.trim_start_matches('!');
        let output = Command::new("sh")
            .args(["-c", &format!("\"$0\" {arguments}"), env!("CARGO_BIN_EXE_buildbuildbuild")])
            .current_dir(&self.folder)
            .env_clear()
            .envs([("PATH", "/usr/bin:/bin"), ("BBB_TOKEN", "admin")])
            .envs(["NODE", "BBB_SERVER"].map(|it| (it, format!("grpc://{}", self.node.address()))))
            .env("PID", self.node.id().to_string())
            .env("HOME", self.folder.path())
            .stdin(Stdio::null())
            .output()
            .unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        if output.status.success() != (arguments == line) || !text.contains(expected) {
            self.failures
                .push(format!("{line}: {}, expected {expected:?} in {text}", output.status));
        }
        let words = arguments.split_whitespace().take_while(|it| !["&&", "|"].contains(it));
        self.history.push(words.map(|it| it.split('=').next().unwrap().to_owned()).collect());
        text
    }

    fn write(&self, path: &str, text: &str) {
        let path = self.folder.path().join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    /// Adds the subcommands, flags and choices of `command` that have not run. `path` is its words.
    fn find_untested(&self, command: &clap::Command, path: &[&str], all: &mut BTreeSet<String>) {
        let flags = command.get_arguments().filter(|it| !it.is_hide_set() && !path.is_empty());
        let flags = flags.filter_map(|it| Some(format!("--{}", it.get_long()?)));
        let choices = command.get_positionals().flat_map(clap::Arg::get_possible_values);
        let names = command.get_subcommands().map(|it| it.get_name().to_owned());
        for word in flags.chain(choices.map(|it| it.get_name().to_owned())).chain(names) {
            let path = if SHARED.contains(&&*word) && path != ["bench"] { &[] } else { path };
            let has_it = |line: &Vec<String>| {
                line.iter().take(path.len()).eq(path) && line[path.len()..].contains(&word)
            };
            if !self.history.iter().any(has_it) {
                all.insert(format!("{} {word}", path.join(" ")));
            }
        }
        for below in command.get_subcommands() {
            self.find_untested(below, &[path, &[below.get_name()]].concat(), all);
        }
    }
}

#[tokio::test]
async fn every_subcommand_runs_with_each_of_its_flags() {
    bbb_testing::needs!(Sandbox);
    let folder = tempfile::tempdir().unwrap();
    let registry = registry(None);
    fs::write(folder.path().join("policy"), POLICY).unwrap();
    let policy = format!("--policy={}/policy", folder.path().display());
    let allowed = format!("--allowed_images={registry}");
    let mut node = Node::start(&[&policy, "--required_header=x-build-key=admin", &allowed]).await;
    node.token = Some("admin".into());
    let mut actions = Vec::new();
    for text in ["old", "new"] {
        let request = node.upload(&files([("in", text)]), "cat in", Default::default()).await;
        let digest = request.action_digest.unwrap();
        actions.push(format!("{}/{}", digest.hash, digest.size_bytes));
    }
    let mut terminal = Terminal { folder, node, history: Vec::new(), failures: Vec::new() };
    machine(&mut terminal);
    builds(&mut terminal, &actions[0], &actions[1], &registry);
    setup_for_an_image(&mut terminal, &registry).await;
    other_tools(&mut terminal);
    warm_checkout(&mut terminal);
    bench(&mut terminal);
    administration(&mut terminal);

    let [cert, key] = certificate(terminal.folder.path());
    let tls = [("cert", &cert), ("key", &key), ("client_ca", &cert)];
    let tls = tls.map(|(name, path)| format!("--tls_{name}={path}"));
    terminal.node = Node::start(&[&tls[0], &tls[1], &tls[2], "--required_header=a=b"]).await;
    let flags = format!(
        "--server=grpcs://{} --header=a=b --tls_certificate=cert --tls_client_certificate=cert --tls_client_key=key",
        terminal.node.address()
    );
    terminal.run(&format!("status {flags}"), "Health ");
    terminal.run(&format!("bench {flags} --only=write-1KiB --runs=1 --count=1"), "write-1KiB");

    assert!(terminal.failures.is_empty(), "{}", terminal.failures.join("\n"));
    let mut untested = BTreeSet::new();
    terminal.find_untested(&Flags::command(), &[], &mut untested);
    assert!(untested.is_empty(), "add lines to this test for {untested:?}");
}

fn machine(terminal: &mut Terminal) {
    terminal.run(
        "init --dir=set-up --listen=127.0.0.1 --tls_names=a && ls set-up",
        "\nthis-machine.env\n",
    );
    terminal.run("init --dir=set-up --renew", "for 127.0.0.1, a, localhost.");
    terminal.run("init --dir=set-up --renew --new_ca && grep -c BEGIN set-up/ca.pem", "\n2\n");
    // The suites `manual` and `deploy` have machines. These lines end before one is called.
    terminal.run("!deploy --dir=set-up --here --dry_run --binary=absent", "cannot read absent");
    terminal.run("!deploy --dir=set-up --worker a --skip=b --switch", "not among the cluster's");
    terminal.run("!deploy --rotate --dry_run", "cannot be used with");
    terminal.run("!deploy --remove a --recover=b", "cannot be used with");
    terminal.run(
        "!worker --server=$NODE --cache_dir=worker --sandbox=none",
        "lacks the permission work",
    );
    terminal.run("sockaddr 127.0.0.7", "127.0.0.7\n");
    for shell in ["bash", "zsh", "fish", "elvish", "powershell"] {
        terminal.run(&format!("completions {shell}"), "best_effort");
    }
    unpack("bucket-2.tar.zst", &terminal.folder.path().join("bucket"));
    terminal.run("bucket check --repair --bucket=$HOME/bucket", "Rebuilt the index");
    terminal.run("bucket upgrade --force --bucket=$HOME/bucket", "has format 2 already");
    terminal.write("rc", "build --jobs=1");
    let member = "--bucket=$HOME/bucket --listen=127.0.0.1 --port=0 --bind_host=127.0.0.1 \
                  --advertise_host=127.0.0.1 --bind_port=0 --autojoin_udp=false";
    let peer = terminal.node.address().to_owned();
    let line = format!("!doctor {member} --bazelrc=rc --peer={peer} --json");
    let text = terminal.run(&line, "rc sets neither");
    assert!(text.starts_with('{') && text.contains(&peer), "{text}");
}

fn builds(terminal: &mut Terminal, old: &str, new: &str, registry: &str) {
    terminal.run("!status --test_webhook", "this node has no --webhook");
    terminal.run("status --json --check", r#""ok": true"#);
    terminal.run(&format!("log blobs/{}/3", Digest::of(Function::Sha256, b"old").hex()), "old");
    terminal.run(&format!("why {new} --against={old}"), "+ new");
    terminal.run(&format!("!why {new} --against={old} --instance=other"), "not in the cache");
    terminal.run("!report absent --wait=0s", "the node shows no build \"absent\"");
    terminal.run(&format!("replay {old} --image=none | sed s/^/ran:/"), "ran:old");
    terminal.run(&format!("replay {old} --download_only --dir=inputs && ls inputs"), "in\n");
    terminal.run(&format!("!replay {old} --instance=other"), "is not in the cache");
    terminal.run(&format!("image pin {registry}/tools"), "/tools@sha256:");
    terminal.run(&format!("image warm {registry}/tools --instance=other"), ": ready\n");
}

/// The image is empty, so the worker provides its own tools under that name.
async fn setup_for_an_image(terminal: &mut Terminal, registry: &str) {
    let pinned = terminal.run(&format!("image pin {registry}/tools"), "@sha256:");
    let provided = format!("--platform=container-image={}", pinned.trim());
    let node =
        Node::start(&[&provided, "--pool=large", &format!("--allowed_images={registry}")]).await;
    terminal.write("MODULE.bazel", "");
    let line = format!(
        "setup bazel --server=grpc://{} --image={registry}/tools --write --compiler=none \
         --platform=Pool=large --package=far --config_name=big && grep build:big .bazelrc && \
         cat far/BUILD.bazel && rm MODULE.bazel .bazelrc",
        node.address()
    );
    let text = terminal.run(&line, r#""Pool": "large""#);
    assert!(text.contains(pinned.trim()) && !text.contains("toolchain("), "{text}");
}

fn warm_checkout(terminal: &mut Terminal) {
    let git = Command::new("git").args(["init", "--quiet"]).current_dir(&terminal.folder).status();
    assert!(git.unwrap().success());
    terminal.write(".gitignore", "*");
    terminal.run(
        "run --image=none --instance=other --fresh --env=SAID=hello --secret=PID --output=said \
         --platform=Pool=default --apply --keep=build --save --warm=true --timeout=10m \
         -- sh -c 'echo $SAID ${#PID} >said' && cat said",
        &format!("hello {}", terminal.node.id().to_string().len()),
    );
}

fn other_tools(terminal: &mut Terminal) {
    terminal.run("setup ccache --instance=other", "/ccache/other/");
    terminal.write("job/a/file", "saved");
    let place = "--directory=job --instance=other";
    terminal.run(&format!("cache save k-1 a absent --best_effort {place}"), "saved \"k-1\"");
    terminal.run("cache restore k-1", "miss");
    let place = "--directory=copy --instance=other";
    terminal.run(&format!("cache restore k-2 --fallback=k- {place} && cat copy/a/file"), "saved");
    terminal.run(&format!("cache restore k-1 a --best_effort {place}"), "hit \"k-1\"");
    // A job that sees a hit does not make `b`.
    terminal.run(&format!("cache restore k-1 a b --best_effort {place}"), "fallback \"k-1\"");
    let hash = Digest::of(Function::Sha256, b"imported").hex();
    terminal.write(&format!("remote/cas/{hash}"), "imported");
    terminal.run("cache import remote --instance=other", "imported 1 entries");
    terminal.run(&format!("log other/blobs/{hash}/8"), "imported");
    // The output is empty, and its id is the SHA-256 of that.
    let output = r#""OutputID": "47DEQpj8HBSa+/TImW+5JCeuQeRkm5NMpJWZG3hSuFU=""#;
    terminal
        .write("put", &format!(r#"{{"ID": 1, "Command": "put", "ActionID": "YQ==", {output}}}"#));
    terminal.write("get", r#"{"ID": 1, "Command": "get", "ActionID": "YQ=="}"#);
    terminal.run("gocacheprog --dir=first --instance=other <put", "/first/");
    terminal.run("gocacheprog --dir=second --stats <get", "0 remote hits");
    terminal.run("gocacheprog --dir=second --stats --instance=other <get", "1 remote hits");
}

fn bench(terminal: &mut Terminal) {
    terminal.run("bench --list", "execute-noop");
    let once = "bench --server=$NODE --header=x-build-key=admin --runs=1 --concurrency=1";
    let others = "--server_pid=$PID --vs=$NODE --vs_pid=$PID --through=$NODE --through_pid=$PID \
                  --vs_through=$NODE --vs_through_pid=$PID --also_pid=$PID --ceiling";
    let writes = "--only=write-2KiB --sizes=2KiB --write_bytes=6KiB --duration=60 --message_size=1KiB \
                  --frame_size=32KiB --connections=1 --instance=other --digest_function=blake3";
    let text =
        terminal.run(&format!("{once} {others} {writes} --json=json && cat json"), " ceiling ");
    for part in [r#""calls": 3"#, "end, server, through: ", "end, vs, through: ", "CPU ms: also "] {
        assert!(text.contains(part), "{part}: {text}");
    }
    let unserved = "--only=execute-noop --count=1 --platform=Pool=absent --timeout=1";
    terminal.run(&format!("!{once} {unserved}"), "1 calls failed");
}

fn administration(terminal: &mut Terminal) {
    for writer in ["--identity=token:someone", "--scope=someone", "--node=someone"] {
        terminal.run(&format!("distrust now {writer}"), "someone");
    }
    terminal.run("!forget --build=absent", "no build \"absent\"");
    terminal.run("!forget --user=absent", "no user");
    terminal.run("token create ci --expires_in=1h >token && \"$0\" token list", "Z  token:ci");
    terminal.run("token list --json", "\"token:ci\"");
    terminal.run("login --token_file=token", "--credential_helper=127.0.0.1=");
    terminal.run("whoami", "token:ci");
    terminal.write("request", r#"{"uri": "https://127.0.0.1/"}"#);
    terminal.run("get <request", "Bearer bbb_");
    terminal.run("logout", "Signed out");
    terminal.run("token create ci --invitation >invitation", "");
    terminal.run("login - --bazelrc=rc <invitation && cat rc", "--credential_helper=127.0.0.1=");
    terminal.run("token revoke ci", "Revoked");
    terminal.run("logout", "Signed out");
    terminal.run("!login --token_file=token", "401");
    terminal.run("!login --github_audience=builds", "id-token: write");
}
