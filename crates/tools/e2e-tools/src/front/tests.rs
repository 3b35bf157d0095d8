//! Tests of the load balancer (`front`) against fake nodes on loopback.

use std::net::Ipv4Addr;

use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    sync::{mpsc, watch},
    time,
};

use super::*;

const DEAD_AFTER: Duration = Duration::from_millis(900);

/// A server that answers health checks unless silenced, and replies to any byte with its name.
struct Server {
    backend: Backend,
    silent: watch::Sender<bool>,
    tasks: TaskGroup,
}

impl Server {
    async fn start(name: &'static str) -> Self {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let backend = Backend { name: name.into(), address: listener.local_addr().unwrap() };
        let silent = watch::Sender::new(false);
        let tasks = TaskGroup::new("server");
        let silence = silent.subscribe();
        let group = tasks.clone();
        tasks.spawn("server", async move {
            let stop = group.stop();
            loop {
                let accepted = tokio::select! {
                    accepted = listener.accept() => accepted,
                    () = stop.requested() => return,
                };
                let (mut stream, _) = accepted.unwrap();
                let mut silence = silence.clone();
                let stop = group.stop();
                group.spawn("server connection", async move {
                    let serve = async {
                        let mut byte = [0];
                        while stream.read_exact(&mut byte).await.is_ok() {
                            silence.wait_for(|silent| !*silent).await.unwrap();
                            // A health check begins with `GET`.
                            let answer = if byte == *b"G" { "HTTP/1.1 200 OK" } else { name };
                            // A health check may disconnect after the status line.
                            let _sent = stream.write_all(answer.as_bytes()).await;
                        }
                    };
                    tokio::select! {
                        () = serve => {}
                        () = stop.requested() => {}
                    }
                });
            }
        });
        Self { backend, silent, tasks }
    }

    async fn end(self) {
        self.tasks.shut_down(Duration::from_secs(5)).await;
    }
}

struct Fixture {
    front: Front,
    events: mpsc::UnboundedReceiver<Event>,
    tasks: TaskGroup,
}

impl Fixture {
    async fn start(servers: &[&Server]) -> Self {
        let (sender, events) = mpsc::unbounded_channel();
        let tasks = TaskGroup::new("front");
        let backends = servers.iter().map(|server| server.backend.clone()).collect();
        let on_event = Arc::new(move |event| sender.send(event).unwrap_or(()));
        let listen = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let front = Front::start(listen, backends, DEAD_AFTER, on_event, &tasks).await.unwrap();
        let mut fixture = Self { front, events, tasks };
        for _ in servers {
            fixture.until(|event| matches!(event, Event::Up { .. })).await;
        }
        fixture
    }

    async fn until(&mut self, wanted: impl Fn(&Event) -> bool) {
        while !wanted(&self.events.recv().await.unwrap()) {}
    }

    async fn client(&self) -> Client {
        Client(TcpStream::connect(self.front.address).await.unwrap())
    }
}

struct Client(TcpStream);

impl Client {
    /// The name of the server at the other end; empty when there is none.
    async fn server_name(&mut self) -> String {
        let _sent = self.0.write_all(b"?").await;
        let mut name = [0; 3];
        let read = self.0.read_exact(&mut name).await;
        read.map_or_else(|_| String::new(), |_| String::from_utf8_lossy(&name).into_owned())
    }

    async fn is_closed(&mut self) -> bool {
        let read = time::timeout(Duration::from_secs(10), self.0.read(&mut [0])).await;
        matches!(read, Ok(Ok(0) | Err(_)))
    }
}

#[tokio::test]
async fn balances_round_robin_and_skips_dead_nodes() {
    let one = Server::start("one").await;
    let two = Server::start("two").await;
    let fixture = Fixture::start(&[&one, &two]).await;
    let mut clients = [fixture.client().await, fixture.client().await];
    let mut names = [clients[0].server_name().await, clients[1].server_name().await];
    names.sort();
    assert_eq!(names, ["one", "two"]);
    one.end().await;
    for _ in 0..3 {
        assert_eq!(fixture.client().await.server_name().await, "two");
    }
    two.end().await;
    assert_eq!(fixture.client().await.server_name().await, "");
    fixture.tasks.shut_down(Duration::from_secs(5)).await;
}

#[tokio::test]
async fn a_silent_node_gets_no_connection_and_loses_those_that_it_has() {
    let one = Server::start("one").await;
    let two = Server::start("two").await;
    let mut fixture = Fixture::start(&[&one, &two]).await;
    let mut clients = [fixture.client().await, fixture.client().await];
    assert_ne!(clients[0].server_name().await, clients[1].server_name().await);
    let silent = if clients[0].server_name().await == "one" { 0 } else { 1 };
    one.silent.send_replace(true);
    // Even before it is known to be down.
    assert_eq!(fixture.client().await.server_name().await, "two");
    assert_eq!(fixture.client().await.server_name().await, "two");
    assert!(clients[silent].is_closed().await);
    assert_eq!(clients[1 - silent].server_name().await, "two");
    one.silent.send_replace(false);
    fixture.until(|event| matches!(event, Event::Up { node } if &**node == "one")).await;
    let again =
        [fixture.client().await.server_name().await, fixture.client().await.server_name().await];
    assert!(again.contains(&"one".to_owned()), "it came back: {again:?}");
    fixture.tasks.shut_down(Duration::from_secs(5)).await;
}

#[test]
fn a_node_is_a_name_and_an_address() {
    let backend: Backend = "one=127.0.0.1:1234".parse().unwrap();
    assert_eq!((&*backend.name, backend.address.port()), ("one", 1234));
    assert!("127.0.0.1:1234".parse::<Backend>().is_err());
    assert!("one=nowhere".parse::<Backend>().is_err());
}
