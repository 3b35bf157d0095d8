//! A real client behind a long link. Time is paused, so it counts round trips exactly.

use std::convert::Infallible;

use futures::future::join_all;
use h2::{
    SendStream,
    client::{ResponseFuture, SendRequest},
};
use http_body_util::BodyExt as _;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex, split},
    sync::mpsc,
    task::JoinSet,
    time::sleep,
};

use super::*;
use crate::window::SpareMemory;

const ROUND_TRIP: Duration = Duration::from_millis(30);
const UPLOAD_BYTES: usize = 4_000_000;

/// The connections of one port, with the spare memory of a node with `--memory=1GiB`.
struct Rig {
    spare: Arc<SpareMemory>,
    tasks: JoinSet<()>,
}

struct Client(SendRequest<Bytes>);

impl Rig {
    fn new() -> Self {
        Self { spare: SpareMemory::new(32 << 20), tasks: JoinSet::new() }
    }

    async fn connect(&mut self) -> Client {
        let (client_io, server_io) = self.link();
        self.serve(server_io);
        let (client, connection) = h2::client::handshake(client_io).await.unwrap();
        self.tasks.spawn(async { drop(connection.await) });
        let mut client = Client(client);
        client.upload(1).await;
        client
    }

    fn serve(&mut self, io: DuplexStream) {
        let answer = |request| Answer::Respond(None, count_bytes(request));
        let serving = serve(io, Window::new(&self.spare), pending(), answer);
        self.tasks.spawn(async { drop(serving.await) });
    }

    fn link(&mut self) -> (DuplexStream, DuplexStream) {
        let ((client, near), (far, server)) = (duplex(1 << 20), duplex(1 << 20));
        let ((from_client, to_client), (from_server, to_server)) = (split(near), split(far));
        for (mut from, mut to) in [(from_client, to_server), (from_server, to_client)] {
            let (sender, mut in_flight) = mpsc::channel(1 << 20);
            self.tasks.spawn(async move {
                let mut piece = Vec::new();
                while from.read_buf(&mut piece).await.is_ok_and(|len| len > 0) {
                    let arrives = Instant::now() + ROUND_TRIP / 2;
                    let next = Vec::with_capacity(16 << 10);
                    drop(sender.send((arrives, std::mem::replace(&mut piece, next))).await);
                }
            });
            self.tasks.spawn(async move {
                while let Some((arrives, piece)) = in_flight.recv().await {
                    sleep_until(arrives).await;
                    drop(to.write_all(&piece).await);
                }
            });
        }
        (client, server)
    }

    /// Has new connections upload at once, which takes the memory of the idle ones.
    async fn crowd(&mut self) {
        let mut clients = Vec::new();
        for _ in 0..4 {
            clients.push(self.connect().await);
        }
        for _ in 0..8 {
            join_all(clients.iter_mut().map(|client| client.upload(100_000))).await;
            sleep(Duration::from_millis(300)).await;
        }
    }
}

/// Answers with the size of the request. A request for `/stall` is never read.
async fn count_bytes(request: Request) -> Response<Body> {
    if request.uri().path() == "/stall" {
        pending::<Infallible>().await;
    }
    let bytes = request.into_body().collect().await.map(|body| body.to_bytes().len());
    Response::builder().header("bytes", bytes.unwrap_or(0)).body(Body::empty()).unwrap()
}

impl Client {
    fn begin(&mut self, path: &str, bytes: usize) -> (ResponseFuture, SendStream<Bytes>) {
        let request = http::Request::post(format!("http://node{path}")).body(()).unwrap();
        let (response, mut stream) = self.0.send_request(request, false).unwrap();
        stream.send_data(vec![0; bytes].into(), false).unwrap();
        (response, stream)
    }

    /// Returns the number of round trips.
    async fn upload(&mut self, bytes: usize) -> u32 {
        let began = Instant::now();
        assert_eq!(finish(self.begin("/", bytes), 0).await, bytes);
        began.elapsed().div_duration_f32(ROUND_TRIP).round() as u32
    }
}

/// Sends the rest of a request, and returns how much the server has received in all.
async fn finish(
    (response, mut stream): (ResponseFuture, SendStream<Bytes>),
    bytes: usize,
) -> usize {
    stream.send_data(vec![0; bytes].into(), true).unwrap();
    let response = timeout(Duration::from_secs(15), response).await.expect("the upload is stuck");
    response.unwrap().headers()["bytes"].to_str().unwrap().parse().unwrap()
}

#[tokio::test(start_paused = true)]
async fn an_upload_to_an_idle_node_takes_one_round_trip() {
    assert_eq!(Rig::new().connect().await.upload(UPLOAD_BYTES).await, 1);
}

#[tokio::test(start_paused = true)]
async fn idle_connections_leave_their_memory_to_a_busy_one() {
    for earlier_upload_bytes in [1, 200_000] {
        let mut rig = Rig::new();
        let mut idle = Vec::new();
        for _ in 0..200 {
            let mut client = rig.connect().await;
            client.upload(earlier_upload_bytes).await;
            idle.push(client);
        }
        let round_trips = rig.connect().await.upload(UPLOAD_BYTES).await;
        assert!(round_trips <= 8, "{round_trips} after uploads of {earlier_upload_bytes} bytes");
        sleep(Duration::from_secs(2)).await;
        assert_eq!(idle[100].upload(UPLOAD_BYTES).await, 2);
    }
}

#[tokio::test(start_paused = true)]
async fn a_stalled_upload_blocks_no_other_call_while_memory_is_scarce() {
    let mut rig = Rig::new();
    let mut client = rig.connect().await;
    let _stalled = client.begin("/stall", 2 * UPLOAD_BYTES);
    rig.crowd().await;
    assert!(client.upload(UPLOAD_BYTES).await <= 2);
}

#[tokio::test(start_paused = true)]
async fn a_paused_upload_goes_on_after_its_window_has_shrunk() {
    let mut rig = Rig::new();
    let mut client = rig.connect().await;
    let paused = client.begin("/", 1_000_000);
    rig.crowd().await;
    let mut probe = client.begin("/stall", 0).1;
    probe.reserve_capacity(UPLOAD_BYTES);
    sleep(ROUND_TRIP).await;
    assert_eq!(probe.capacity(), 48 << 10, "the window has shrunk");
    assert_eq!(finish(paused, 1_000_000).await, 2_000_000);
}

#[tokio::test(start_paused = true)]
async fn only_a_client_that_ignores_pings_loses_its_connection() {
    let mut rig = Rig::new();
    let mut quiet = rig.connect().await;
    let (mut deaf, server_io) = rig.link();
    rig.serve(server_io);
    deaf.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await.unwrap();
    let free_bytes = rig.spare.budget.free_bytes();
    sleep(10 * KEEP_ALIVE).await;
    assert!(rig.spare.budget.free_bytes() > free_bytes, "the deaf client's window is free again");
    assert_eq!(quiet.upload(1).await, 1);
}
