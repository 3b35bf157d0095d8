//! Every subcommand and flag runs in the main tier. A new one fails a test here until it does.
//!
//! Subcommands share the names of flags, so theirs count only if they run here. A flag of the node
//! counts wherever a test of the binary or a suite of the main tier has it.

mod commands;
mod node_flags;

use std::{
    fs,
    io::{BufRead as _, BufReader, Write as _},
    net::TcpListener,
    path::Path,
    thread,
};

use bbb_digest::{Digest, Function};
use buildbuildbuild::flags::Flags;
use clap::CommandFactory as _;
use serde_json::json;

#[test]
fn every_flag_of_the_node_is_in_a_test() {
    let root = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."));
    let runner = fs::read_to_string(root.join("tests/e2e/run")).unwrap();
    let (suites, _) = runner.split_once("\nmain_suites=(").unwrap().1.split_once(')').unwrap();
    let mut code = code_in(&root.join("crates/buildbuildbuild/tests/node"));
    code += &code_in(&root.join("scripts/s3.sh"));
    code.extend(suites.split_whitespace().map(|it| code_in(&root.join("tests/e2e").join(it))));
    let words: Vec<_> =
        code.split(|it: char| !it.is_alphanumeric() && !"-_".contains(it)).collect();
    let command = Flags::command();
    let flags = command.get_arguments().map(|it| format!("--{}", it.get_long().unwrap()));
    let untested: Vec<_> = flags.filter(|flag| !words.contains(&flag.as_str())).collect();
    assert!(untested.is_empty(), "no test of the main tier has {untested:?}");
}

/// The text of a file, or of all files below a folder, without lines of comment.
fn code_in(path: &Path) -> String {
    if path.is_dir() {
        return fs::read_dir(path).unwrap().map(|entry| code_in(&entry.unwrap().path())).collect();
    }
    let text = String::from_utf8_lossy(&fs::read(path).unwrap()).into_owned();
    let is_comment = |line: &str| ["//", "#"].iter().any(|it| line.trim_start().starts_with(it));
    text.lines().filter(|line| !is_comment(line)).flat_map(|line| [line, "\n"]).collect()
}

/// Starts an HTTP server, and returns its `HOST:PORT`. `answer` gets the head of a request, and
/// returns the status with any headers, and the body.
fn http_server(answer: impl Fn(&str) -> (String, Vec<u8>) + Send + 'static) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    thread::spawn(move || {
        for mut socket in listener.incoming().map(Result::unwrap) {
            let lines = BufReader::new(&socket).lines().map_while(Result::ok);
            let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
            let (status, body) = answer(&head.join("\n"));
            let length = body.len();
            let head = format!(
                "HTTP/1.1 {status}\r\ncontent-length: {length}\r\nconnection: close\r\n\r\n"
            );
            let _gone = socket.write_all(&[head.into_bytes(), body].concat());
        }
    });
    address
}

/// Starts a registry that has one empty image under every name. With `login`, it wants that in each
/// request.
fn registry(login: Option<&'static str>) -> String {
    let layer = vec![0; 1024];
    let name = |blob: &[u8]| format!("sha256:{}", Digest::of(Function::Sha256, blob).hex());
    let architecture = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };
    let rootfs = json!({"type": "layers", "diff_ids": [name(&layer)]});
    let config = json!({"os": "linux", "architecture": architecture, "rootfs": rootfs});
    let config = config.to_string().into_bytes();
    let [layer_name, config_name] = [&layer, &config].map(|blob| name(blob));
    let oci = "application/vnd.oci.image";
    let manifest = json!({
        "schemaVersion": 2,
        "mediaType": format!("{oci}.manifest.v1+json"),
        "config": {"mediaType": format!("{oci}.config.v1+json"), "digest": config_name, "size": config.len()},
        "layers": [{"mediaType": format!("{oci}.layer.v1.tar"), "digest": layer_name, "size": layer.len()}],
    });
    http_server(move |head| {
        if login.is_some_and(|login| !head.contains(login)) {
            return ("401 No\r\nwww-authenticate: Basic realm=\"test\"".into(), Vec::new());
        }
        let blobs = [(&layer_name, &layer), (&config_name, &config)];
        let blob = blobs.into_iter().find(|(name, _)| head.contains(*name));
        let body = blob.map_or_else(|| manifest.to_string().into(), |(_, blob)| blob.clone());
        (format!("200 OK\r\ncontent-type: {oci}.manifest.v1+json"), body)
    })
}
