//! A registry on loopback whose answers a test can override. The tests of `bbb-node-rpc` use it
//! too.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex},
};

use bbb_digest::{Digest, Function};
use bbb_lifecycle::TaskGroup;
use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
    net::{TcpListener, TcpStream},
    sync::watch,
};

/// The only repository.
pub(crate) const REPOSITORY: &str = "team/tools";

#[derive(Clone, Debug)]
pub(crate) struct Request {
    /// As in `GET /v2/`.
    pub(crate) line: String,
    headers: HashMap<String, String>,
}

#[derive(Clone)]
pub(crate) struct Response {
    status: u16,
    headers: Vec<(&'static str, String)>,
    body: Vec<u8>,
    /// The connection is closed after so many bytes of the body.
    pub(crate) cut_at: Option<usize>,
    /// The second half of the body waits until this is true.
    pub(crate) gate: Option<watch::Receiver<bool>>,
}

/// Gets a request and the usual response, and returns the response to send.
type Script = Arc<dyn Fn(&Request, Response) -> Response + Send + Sync>;

#[derive(Clone)]
pub(crate) struct Server {
    /// As in `127.0.0.1:5000`.
    pub(crate) host: String,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    /// By the last component of the path: a tag or a digest.
    files: HashMap<String, Vec<u8>>,
    script: Option<Script>,
    requests: Vec<Request>,
}

impl Request {
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(String::as_str)
    }

    /// Whether the request is for this content, by its digest.
    pub(crate) fn is_for(&self, content: &[u8]) -> bool {
        self.line.ends_with(&name(digest(content)))
    }
}

impl Response {
    pub(crate) fn new(status: u16, body: impl Into<Vec<u8>>) -> Self {
        Self { status, headers: Vec::new(), body: body.into(), cut_at: None, gate: None }
    }

    pub(crate) fn with(mut self, name: &'static str, value: impl Into<String>) -> Self {
        self.headers.push((name, value.into()));
        self
    }
}

impl Server {
    pub(crate) async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let server =
            Self { host: listener.local_addr().unwrap().to_string(), state: Arc::default() };
        let tasks = TaskGroup::new("registry");
        let serving = server.clone();
        tasks.clone().spawn("accept", async move {
            while let Ok((stream, _)) = listener.accept().await {
                let serving = serving.clone();
                // The client may disconnect at any time.
                tasks.spawn("answer", async move { drop(serving.serve(stream).await) });
            }
        });
        server
    }

    /// The reference with this suffix, such as `:1`.
    pub(crate) fn reference(&self, suffix: &str) -> String {
        format!("docker://{}/{REPOSITORY}{suffix}", self.host)
    }

    /// Stores an image for amd64 under a tag, and returns the digest of its manifest.
    pub(crate) fn push(&self, tag: &str, layers: &[&[u8]]) -> Digest {
        self.tag(tag, &self.manifest("amd64", layers))
    }

    /// Stores the blobs of an image, and returns its manifest.
    pub(crate) fn manifest(&self, architecture: &str, layers: &[&[u8]]) -> Value {
        let config =
            json!({"os": "linux", "architecture": architecture, "config": {"Env": ["PATH=/opt"]}});
        let layer = |bytes: &&[u8]| self.add("application/vnd.oci.image.layer.v1.tar+gzip", bytes);
        json!({
            "schemaVersion": 2,
            "config": self.add("application/vnd.oci.image.config.v1+json", config.to_string().as_bytes()),
            "layers": layers.iter().map(layer).collect::<Vec<_>>(),
        })
    }

    pub(crate) fn tag(&self, tag: &str, manifest: &Value) -> Digest {
        let bytes = manifest.to_string().into_bytes();
        self.add("", &bytes);
        self.state.lock().unwrap().files.insert(tag.to_owned(), bytes.clone());
        digest(&bytes)
    }

    /// Stores a blob or manifest by its digest, and returns its descriptor.
    pub(crate) fn add(&self, media_type: &str, bytes: &[u8]) -> Value {
        let name = name(digest(bytes));
        self.state.lock().unwrap().files.insert(name.clone(), bytes.to_vec());
        json!({"mediaType": media_type, "digest": name, "size": bytes.len()})
    }

    pub(crate) fn script(
        &self,
        script: impl Fn(&Request, Response) -> Response + Send + Sync + 'static,
    ) {
        self.state.lock().unwrap().script = Some(Arc::new(script));
    }

    pub(crate) fn requests(&self) -> Vec<Request> {
        self.state.lock().unwrap().requests.clone()
    }

    /// The number of requests whose first line contains `text`.
    pub(crate) fn count(&self, text: &str) -> usize {
        self.requests().iter().filter(|request| request.line.contains(text)).count()
    }

    async fn serve(&self, stream: TcpStream) -> std::io::Result<()> {
        let mut lines = BufReader::new(stream).lines();
        let line = lines.next_line().await?.unwrap_or_default().replace(" HTTP/1.1", "");
        let mut request = Request { line, headers: HashMap::new() };
        while let Some((name, value)) =
            lines.next_line().await?.unwrap_or_default().split_once(": ")
        {
            request.headers.insert(name.to_ascii_lowercase(), value.to_owned());
        }
        let (usual, script) = {
            let mut state = self.state.lock().unwrap();
            state.requests.push(request.clone());
            (state.answer(&request), state.script.clone())
        };
        let response = match script {
            Some(script) => script(&request, usual),
            None => usual,
        };
        let Response { status, headers, body, cut_at, gate } = response;
        let headers: String = headers.iter().map(|(k, v)| format!("{k}: {v}\r\n")).collect();
        let head =
            format!("HTTP/1.1 {status} X\r\ncontent-length: {}\r\n{headers}\r\n", body.len());
        let sent = if request.line.starts_with("HEAD") { 0 } else { cut_at.unwrap_or(body.len()) };
        let mut stream = lines.into_inner().into_inner();
        if sent > 0 {
            stream.write_all(&[head.as_bytes(), &body[..sent / 2]].concat()).await?;
        }
        if let Some(mut gate) = gate {
            drop(gate.wait_for(|is_open| *is_open).await);
        }
        stream.write_all(if sent > 0 { &body[sent / 2..sent] } else { head.as_bytes() }).await
    }
}

impl State {
    fn answer(&self, request: &Request) -> Response {
        let file = request.line.rsplit('/').next().and_then(|last| self.files.get(last));
        let accepts = request.header("accept").is_some_and(|types| types.contains("oci.image"));
        let is_acceptable = accepts || !request.line.contains("/manifests/");
        let Some(bytes) = file.filter(|_| is_acceptable && request.line.contains(REPOSITORY))
        else {
            return Response::new(404, r#"{"errors": []}"#);
        };
        let start = request.header("range").and_then(|range| {
            range.strip_prefix("bytes=")?.strip_suffix('-')?.parse::<usize>().ok()
        });
        let response = match start {
            Some(start) => Response::new(206, &bytes[start..]).with(
                "content-range",
                format!("bytes {start}-{}/{}", bytes.len() - 1, bytes.len()),
            ),
            None => Response::new(200, &bytes[..]),
        };
        let name = name(digest(bytes));
        response.with("etag", format!("\"{name}\"")).with("docker-content-digest", name)
    }
}

pub(crate) fn digest(bytes: &[u8]) -> Digest {
    Digest::of(Function::Sha256, bytes)
}

/// The digest as registries write it.
pub(crate) fn name(digest: Digest) -> String {
    format!("sha256:{}", digest.hex().as_str())
}

/// Holds back half of `response`, or all of one without a body, until `gate` is true.
pub(crate) fn gated(mut response: Response, gate: &watch::Receiver<bool>) -> Response {
    response.gate = Some(gate.clone());
    response
}
