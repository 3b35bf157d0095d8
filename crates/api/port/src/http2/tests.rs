//! A real client behind a long link. Time is paused, so it counts round trips exactly.

use std::{convert::Infallible, sync::atomic::AtomicUsize, time::Duration};

use futures::{StreamExt as _, future::join_all, stream};
use h2::{
    SendStream,
    client::{ResponseFuture, SendRequest},
};
use http_body_util::BodyExt as _;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex, split},
    sync::mpsc,
    task::JoinSet,
    time::{Instant, sleep, sleep_until, timeout},
};

use super::{liveness::KEEP_ALIVE, *};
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

const PIECE_BYTES: usize = 8 << 10;

/// A download without an end, by a client with this window whose link takes `bytes_per_s`.
struct EndlessDownload {
    body: h2::RecvStream,
    /// How much the server has taken from the response's body.
    read_bytes: Arc<AtomicUsize>,
    bytes_per_s: Arc<AtomicUsize>,
    server: tokio::task::AbortHandle,
    _tasks: JoinSet<()>,
}

impl EndlessDownload {
    async fn start(window_bytes: u32, bytes_per_s: usize) -> Self {
        let Rig { spare, mut tasks } = Rig::new();
        let read_bytes = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&read_bytes);
        let answer = move |_| {
            let counter = Arc::clone(&counter);
            let pieces = stream::repeat(Bytes::from(vec![0; PIECE_BYTES]))
                .inspect(move |piece| _ = counter.fetch_add(piece.len(), Relaxed));
            let body = Body::from_stream(pieces.map(Ok::<_, Infallible>));
            let response = Response::builder().extension(ReadOnDemand).body(body).unwrap();
            Answer::Respond(None, std::future::ready(response))
        };
        let ((client_io, near), (far, server_io)) = (duplex(1 << 20), duplex(SOCKET_BYTES));
        let serving = serve(server_io, Window::new(&spare), pending(), answer);
        let server = tasks.spawn(async { drop(serving.await) });
        let ((mut from_client, mut to_client), (mut from_server, mut to_server)) =
            (split(near), split(far));
        tasks.spawn(async move { drop(tokio::io::copy(&mut from_client, &mut to_server).await) });
        let bytes_per_s = Arc::new(AtomicUsize::new(bytes_per_s));
        let rate = Arc::clone(&bytes_per_s);
        tasks.spawn(async move {
            loop {
                sleep(Duration::from_secs(1)).await;
                let mut piece = vec![0; rate.load(Relaxed)];
                let len = from_server.read(&mut piece).await.unwrap();
                to_client.write_all(&piece[..len]).await.unwrap();
            }
        });
        let mut builder = h2::client::Builder::new();
        builder.initial_window_size(window_bytes).initial_connection_window_size(window_bytes);
        let (mut client, connection) = builder.handshake::<_, Bytes>(client_io).await.unwrap();
        tasks.spawn(async { drop(connection.await) });
        let request = http::Request::get("http://node/").body(()).unwrap();
        let body = client.send_request(request, true).unwrap().0.await.unwrap().into_body();
        Self { body, read_bytes, bytes_per_s, server, _tasks: tasks }
    }
}

/// What the buffers between the server and a slow link hold.
const SOCKET_BYTES: usize = 1 << 20;

#[tokio::test(start_paused = true)]
async fn a_slow_download_keeps_its_connection_until_the_client_takes_no_more() {
    // A ping needs 100 s to get through the buffers.
    let mut download = EndlessDownload::start(1 << 30, SOCKET_BYTES / 100).await;
    let mut received_bytes = 0;
    while received_bytes < 3 * SOCKET_BYTES {
        let data =
            timeout(KEEP_ALIVE, download.body.data()).await.expect("the download is cut off");
        received_bytes += data.unwrap().unwrap().len();
    }
    assert!(!download.server.is_finished());
    download.bytes_per_s.store(0, Relaxed);
    sleep(2 * KEEP_ALIVE + Duration::from_secs(1)).await;
    assert!(download.server.is_finished());
}

#[tokio::test(start_paused = true)]
async fn a_stalled_download_reads_only_what_its_window_and_the_link_take() {
    let window_bytes = 8 * PIECE_BYTES;
    let no_window = EndlessDownload::start(window_bytes as u32, SOCKET_BYTES).await;
    let no_link = EndlessDownload::start(1 << 30, 1 << 10).await;
    no_link.bytes_per_s.store(0, Relaxed);
    sleep(KEEP_ALIVE / 2).await;
    assert_eq!(no_window.read_bytes.load(Relaxed), window_bytes);
    let held_bytes = no_link.read_bytes.load(Relaxed) - SOCKET_BYTES;
    assert!(held_bytes <= MAX_SEND_BUFFER_BYTES + 2 * PIECE_BYTES, "{held_bytes}");
}
