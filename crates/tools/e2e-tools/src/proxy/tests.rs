//! Tests of the fault-injecting S3 proxy, in front of a fake server on loopback.

use std::time::Duration;

use tokio::sync::mpsc;

use super::*;

/// The result of a request as the client sees it.
#[derive(PartialEq, Debug)]
enum ClientOutcome {
    Response(u16, Vec<u8>),
    /// The response body was cut off.
    Truncated,
    /// No answer.
    Reset,
}

/// A proxy in front of a server that echoes the request body, or returns `stored` if it is empty.
struct Fixture {
    proxy: Proxy,
    /// Method, path and host of each request that reached the server.
    arrived: mpsc::UnboundedReceiver<String>,
    tasks: TaskGroup,
}

fn stored() -> Vec<u8> {
    (0..200_000_u32).map(|n| n as u8).collect()
}

impl Fixture {
    async fn start() -> Self {
        let tasks = TaskGroup::new("test");
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let upstream = listener.local_addr().unwrap().to_string().parse().unwrap();
        let (arrivals, arrived) = mpsc::unbounded_channel();
        tasks.spawn(
            "server",
            accept(listener, tasks.clone(), move |socket, tasks| {
                let arrivals = arrivals.clone();
                tasks.spawn("server connection", async move {
                    let service = service_fn(async |request: Request<Incoming>| {
                        let host = request.headers()["host"].to_str().unwrap();
                        arrivals
                            .send(format!("{} {} {host}", request.method(), request.uri()))
                            .unwrap();
                        let body = request.into_body().collect().await?.to_bytes();
                        let body = if body.is_empty() { stored().into() } else { body };
                        Ok::<_, hyper::Error>(Response::new(Full::new(body)))
                    });
                    let _ended =
                        http1::Builder::new().serve_connection(TokioIo::new(socket), service).await;
                });
            }),
        );
        let proxy = Proxy::start(upstream, 0, 0, 7, &tasks).await.unwrap();
        Self { proxy, arrived, tasks }
    }

    async fn request(&self, method: Method, path: &str, body: &'static [u8]) -> ClientOutcome {
        send(self.proxy.address, method, path, body).await
    }

    async fn control(&self, method: Method, path: &str) -> String {
        match send(self.proxy.control, method, path, b"").await {
            ClientOutcome::Response(200, text) => String::from_utf8(text).unwrap(),
            other => panic!("{path}: {other:?}"),
        }
    }

    async fn faults(&self, query: &str) {
        self.control(Method::POST, &format!("/faults?{query}")).await;
    }

    async fn count(&self, name: &str) -> u64 {
        let counts = self.control(Method::GET, "/counts").await;
        let line = counts.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        line.map_or(0, |value| value.parse().unwrap())
    }

    async fn end(self) {
        // Keep-alive connections do not close by themselves, so allow no grace period.
        self.tasks.shut_down(Duration::ZERO).await;
    }
}

async fn send(to: SocketAddr, method: Method, path: &str, body: &'static [u8]) -> ClientOutcome {
    let client: Client<_, Full<Bytes>> = Client::builder(TokioExecutor::new()).build_http();
    let request = Request::builder().method(method).uri(format!("http://{to}{path}"));
    let request = request.header("host", "bucket.example").body(Full::from(body)).unwrap();
    let Ok(response) = client.request(request).await else { return ClientOutcome::Reset };
    let status = response.status().as_u16();
    match response.into_body().collect().await {
        Ok(body) => ClientOutcome::Response(status, body.to_bytes().to_vec()),
        Err(_) => ClientOutcome::Truncated,
    }
}

#[tokio::test]
async fn counts_background_requests_apart() {
    let fixture = Fixture::start().await;
    for path in ["/b/v1/meta/VERSION", "/b?prefix=p%2Fv1%2Fmeta%2Fexpiry", "/b/insight/v1/rows"] {
        fixture.request(Method::GET, path, b"").await;
    }
    for path in ["/b/v2/changed", "/b?prefix=p%2Fv2%2Fstate%2F", "/b/v2/index/1-0"] {
        fixture.request(Method::GET, path, b"").await;
    }
    assert_eq!(fixture.count("meta").await, 4);
    assert_eq!(fixture.count("index").await, 1);
    assert_eq!(fixture.count("insight").await, 1);
    assert_eq!(fixture.count("get").await + fixture.count("list").await, 0);
    fixture.end().await;
}

#[tokio::test]
async fn counts_only_successful_reads_of_packs_as_such() {
    let fixture = Fixture::start().await;
    fixture.request(Method::GET, "/b/v2/packs/00/1-0", b"").await;
    fixture.request(Method::PUT, "/b/v2/packs/01/1-1", b"pack").await;
    fixture.request(Method::GET, "/b/v2/index/1-0", b"").await;
    fixture.faults("error=100").await;
    fixture.request(Method::GET, "/b/v2/packs/00/1-0", b"").await;
    assert_eq!(fixture.count("status_2xx_packs").await, 1);
    assert_eq!(fixture.count("bytes_down_packs").await, 200_000);
    fixture.end().await;
}

#[tokio::test]
async fn forwards_and_counts_requests_without_faults() {
    let mut fixture = Fixture::start().await;
    assert_eq!(
        fixture.request(Method::PUT, "/b/k%20k?a=b", b"some bytes").await,
        ClientOutcome::Response(200, b"some bytes".into())
    );
    assert_eq!(fixture.arrived.recv().await.unwrap(), "PUT /b/k%20k?a=b bucket.example");
    assert_eq!(
        fixture.request(Method::GET, "/b/k", b"").await,
        ClientOutcome::Response(200, stored())
    );
    assert_eq!(fixture.count("put").await, 1);
    assert_eq!(fixture.count("get").await, 1);
    assert_eq!(fixture.count("status_2xx").await, 2);
    assert_eq!(fixture.count("bytes_up").await, 10);
    assert_eq!(fixture.count("bytes_down").await, 200_010);
    fixture.control(Method::DELETE, "/counts").await;
    assert_eq!(fixture.count("put").await, 0);
    fixture.end().await;
}

#[tokio::test]
async fn lost_response_reaches_the_server_but_reset_before_does_not() {
    let mut fixture = Fixture::start().await;
    fixture.faults("lost_response=100").await;
    assert_eq!(fixture.request(Method::PUT, "/b/k", b"some bytes").await, ClientOutcome::Reset);
    assert!(fixture.arrived.recv().await.unwrap().starts_with("PUT"));
    fixture.faults("reset_before=100").await;
    assert_eq!(fixture.request(Method::PUT, "/b/k", b"some bytes").await, ClientOutcome::Reset);
    assert!(fixture.arrived.try_recv().is_err(), "the server was not to see it");
    assert_eq!(fixture.count("fault_lost_response").await, 1);
    assert_eq!(fixture.count("fault_reset_before").await, 1);
    fixture.end().await;
}

#[tokio::test]
async fn errors_use_the_s3_format() {
    let fixture = Fixture::start().await;
    for (faults, status, code) in [
        ("error=100", 500, "InternalError"),
        ("slow_down=100", 503, "SlowDown"),
        ("full=507", 507, "QuotaExceeded"),
    ] {
        fixture.faults(faults).await;
        let ClientOutcome::Response(got, text) =
            fixture.request(Method::PUT, "/b/k", b"some bytes").await
        else {
            panic!("{faults}: no answer");
        };
        assert_eq!(got, status);
        assert!(String::from_utf8(text).unwrap().contains(&format!("<Code>{code}</Code>")));
    }
    assert_eq!(
        fixture.request(Method::GET, "/b/k", b"").await,
        ClientOutcome::Response(200, stored())
    );
    fixture.end().await;
}

#[tokio::test]
async fn corrupts_one_bit_or_truncates_the_body() {
    let fixture = Fixture::start().await;
    fixture.faults("corrupt=100").await;
    let ClientOutcome::Response(200, got) = fixture.request(Method::GET, "/b/k", b"").await else {
        panic!("no answer")
    };
    let differs = got.iter().zip(stored()).filter(|(got, sent)| *got != sent).count();
    assert_eq!((got.len(), differs), (200_000, 1));
    fixture.faults("truncate=100").await;
    assert_eq!(fixture.request(Method::GET, "/b/k", b"").await, ClientOutcome::Truncated);
    fixture.end().await;
}

#[tokio::test]
async fn outage_resets_connections_until_it_expires() {
    let fixture = Fixture::start().await;
    fixture.faults("outage=true").await;
    assert_eq!(fixture.request(Method::GET, "/b/k", b"").await, ClientOutcome::Reset);
    // Expires immediately.
    fixture.faults("outage=true&for_s=0").await;
    assert_eq!(
        fixture.request(Method::GET, "/b/k", b"").await,
        ClientOutcome::Response(200, stored())
    );
    assert_eq!(fixture.control(Method::GET, "/faults").await, "none\n");
    fixture.end().await;
}
