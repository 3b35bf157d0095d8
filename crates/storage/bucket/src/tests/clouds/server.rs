//! A scripted server with the part of Google's XML API that a node uses. It also plays errors of
//! Azure.
//!
//! The bucket is `builds`. A path that ends in `error/STATUS/CODE` gets that error.

use std::{collections::BTreeMap, io, sync::Mutex};

use http_body_util::{BodyExt as _, Full};
use hyper::{
    Request, Response, body::Incoming, http::request::Parts, server::conn::http1,
    service::service_fn,
};
use hyper_util::rt::TokioIo;
use reqwest::Url;
use tokio::net::TcpListener;

use super::*;

/// The access token that the server accepts, besides any JSON web token.
pub(crate) const TOKEN: &str = "token";

/// The most keys in one answer, so that listings have several pages.
const PAGE_KEYS: usize = 3;

type Answer = Response<Full<Bytes>>;

#[derive(Default)]
struct Server {
    /// The generation and the content of each object.
    objects: BTreeMap<String, (u64, Bytes)>,
    last_generation: u64,
}

impl Server {
    fn answer(&mut self, request: &Parts, body: Bytes) -> Answer {
        let header = |name| request.headers.get(name).map(|value| value.to_str().unwrap());
        let path = decoded(request.uri.path());
        if path.ends_with("/oauth2/v2.0/token") {
            let body = r#"{"error":"invalid_client","error_description":"AADSTS7000215: no\r\nTrace ID: 1"}"#;
            return Response::builder().status(401).body(body.into()).unwrap();
        }
        if let Some((_, named)) = path.split_once("/error/") {
            let (status, code) = named.split_once('/').unwrap();
            let mut answer = error(status.parse().unwrap(), code);
            if header("x-ms-version").is_some() {
                answer.headers_mut().insert("x-ms-error-code", code.parse().unwrap());
            }
            return answer;
        }
        let token = header("authorization").and_then(|value| value.strip_prefix("Bearer "));
        if !token.is_some_and(|token| token == TOKEN || token.split('.').count() == 3) {
            return error(401, "AuthenticationRequired");
        }
        if path == "/builds" {
            return self.list(request);
        }
        let Some(key) = path.strip_prefix("/builds/") else { return error(404, "NoSuchBucket") };
        match (request.method.as_str(), self.objects.get(key).cloned()) {
            ("PUT", _) if header("content-length").is_none() => error(411, "MissingContentLength"),
            ("PUT", found) => {
                let generation = found.map_or(0, |(generation, _)| generation).to_string();
                if header("x-goog-if-generation-match").is_some_and(|wanted| wanted != generation) {
                    return error(412, "PreconditionFailed");
                }
                self.last_generation += 1;
                self.objects.insert(key.to_owned(), (self.last_generation, body));
                object(self.last_generation, Bytes::new(), None)
            }
            (_, None) => error(404, "NoSuchKey"),
            ("DELETE", _) => {
                self.objects.remove(key);
                Response::builder().status(204).body(Full::default()).unwrap()
            }
            (_, Some((generation, content))) => object(generation, content, header("range")),
        }
    }

    fn list(&self, request: &Parts) -> Answer {
        let url: Url = format!("http://127.0.0.1{}", request.uri).parse().unwrap();
        let query: BTreeMap<_, _> = url.query_pairs().collect();
        let after = query.get("continuation-token").or(query.get("start-after"));
        let objects = self.objects.iter().filter(|(key, _)| {
            key.starts_with(&*query["prefix"]) && after.is_none_or(|after| key.as_str() > &**after)
        });
        let mut xml = String::new();
        for (at, (key, (_, content))) in objects.take(PAGE_KEYS).enumerate() {
            xml += &format!(
                "<Contents><Key>{key}</Key><Size>{}</Size><LastModified>2026-01-01T00:00:00Z</LastModified></Contents>",
                content.len()
            );
            if at + 1 == PAGE_KEYS {
                xml += &format!("<NextContinuationToken>{key}</NextContinuationToken>");
            }
        }
        Response::new(format!("<ListBucketResult>{xml}</ListBucketResult>").into())
    }
}

fn object(generation: u64, content: Bytes, range: Option<&str>) -> Answer {
    let answer = Response::builder()
        .header("etag", format!("\"{generation}\""))
        .header("x-goog-generation", generation)
        .header("last-modified", "Thu, 01 Jan 2026 00:00:00 GMT");
    let Some(range) = range else {
        return answer.header("content-length", content.len()).body(content.into()).unwrap();
    };
    let (first, last) = range.strip_prefix("bytes=").unwrap().split_once('-').unwrap();
    let first: usize = first.parse().unwrap();
    if first >= content.len() {
        return error(416, "InvalidRange");
    }
    let last = last.parse::<usize>().unwrap().min(content.len() - 1);
    let answer = answer.header("content-range", format!("bytes {first}-{last}/{}", content.len()));
    answer.status(206).body(content.slice(first..=last).into()).unwrap()
}

fn error(status: u16, code: &str) -> Answer {
    let body = format!(
        "<Error><Code>{code}</Code><Message>No.\nRequestId:1</Message><Details>Ask.</Details></Error>"
    );
    Response::builder().status(status).body(body.into()).unwrap()
}

/// Removes percent-encoding.
fn decoded(path: &str) -> String {
    let pairs: Vec<(String, String)> = serde_urlencoded::from_str(&format!("path={path}")).unwrap();
    pairs[0].1.clone()
}

/// Starts a server on loopback and returns its URL.
pub(crate) async fn serve() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let server = Arc::new(Mutex::new(Server::default()));
    let tasks = TaskGroup::new("test");
    let connections = tasks.clone();
    tasks.spawn("server", async move {
        while let Ok((connection, _)) = listener.accept().await {
            let server = Arc::clone(&server);
            let service = service_fn(move |request: Request<Incoming>| {
                let server = Arc::clone(&server);
                async move {
                    let (request, body) = request.into_parts();
                    let body = body.collect().await.map_err(io::Error::other)?.to_bytes();
                    io::Result::Ok(server.lock().unwrap().answer(&request, body))
                }
            });
            connections.spawn("connection", async move {
                let _ =
                    http1::Builder::new().serve_connection(TokioIo::new(connection), service).await;
            });
        }
    });
    url
}
