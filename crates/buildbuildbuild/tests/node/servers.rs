//! Small HTTP servers for a node to call.

use std::{
    io::{BufRead as _, BufReader, Write as _},
    net::TcpListener,
    thread,
};

use bbb_digest::{Digest, Function};
use serde_json::json;

/// This machine's architecture, in the spelling of OCI.
pub(crate) const ARCHITECTURE: &str = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };

/// Starts an HTTP server, and returns its `HOST:PORT`. `answer` gets the head of a request, and
/// returns the status with any headers, and the body.
pub(crate) fn http_server(answer: impl Fn(&str) -> (String, Vec<u8>) + Send + 'static) -> String {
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
pub(crate) fn registry(login: Option<&'static str>) -> String {
    http_server(registry_answers(login))
}

/// The handler of [`registry`].
pub(crate) fn registry_answers(login: Option<&'static str>) -> impl Fn(&str) -> (String, Vec<u8>) {
    let layer = vec![0; 1024];
    let name = |blob: &[u8]| format!("sha256:{}", Digest::of(Function::Sha256, blob).hex());
    let rootfs = json!({"type": "layers", "diff_ids": [name(&layer)]});
    let config = json!({"os": "linux", "architecture": ARCHITECTURE, "rootfs": rootfs});
    let config = config.to_string().into_bytes();
    let [layer_name, config_name] = [&layer, &config].map(|blob| name(blob));
    let oci = "application/vnd.oci.image";
    let manifest = json!({
        "schemaVersion": 2,
        "mediaType": format!("{oci}.manifest.v1+json"),
        "config": {"mediaType": format!("{oci}.config.v1+json"), "digest": config_name, "size": config.len()},
        "layers": [{"mediaType": format!("{oci}.layer.v1.tar"), "digest": layer_name, "size": layer.len()}],
    });
    move |head| {
        if login.is_some_and(|login| !head.contains(login)) {
            return ("401 No\r\nwww-authenticate: Basic realm=\"test\"".into(), Vec::new());
        }
        let blobs = [(&layer_name, &layer), (&config_name, &config)];
        let blob = blobs.into_iter().find(|(name, _)| head.contains(*name));
        let body = blob.map_or_else(|| manifest.to_string().into(), |(_, blob)| blob.clone());
        (format!("200 OK\r\ncontent-type: {oci}.manifest.v1+json"), body)
    }
}
