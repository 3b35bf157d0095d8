//! What a client of a real port receives.

use std::{io::Write as _, time::Duration};

use axum::{body::Body, extract::Request, response::Response};
use bbb_lifecycle::TaskGroup;
use futures::{FutureExt as _, StreamExt as _, stream};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::TcpListener,
};

use super::*;
use crate::{Application, GrpcHealth, Health, Port, Routes};

const FILE_BYTES: usize = 9_000_000;

/// Answers `/START/END/STEP` with that range of a file, in frames of `STEP` bytes. Every third is
/// from memory.
struct Ranges(Arc<File>);

fn content() -> Bytes {
    (0..FILE_BYTES).map(|at| (at % 251) as u8).collect()
}

impl Application for Ranges {
    fn health(&self) -> Health {
        Health::default()
    }

    fn grpc_health(&self) -> Option<GrpcHealth> {
        None
    }

    fn start(self: Box<Self>, _: &TaskGroup) -> Routes {
        let content = content();
        let answer = move |request: Request| {
            let numbers = request.uri().path().split('/').filter_map(|it| it.parse().ok());
            let [start, end, step]: [usize; 3] = Vec::from_iter(numbers).try_into().unwrap();
            let sender = request.extensions().get::<FileSender>().unwrap().clone();
            let (file, content) = (Arc::clone(&self.0), content.clone());
            let frames =
                stream::iter((start..end).step_by(step).enumerate()).map(move |(nth, at)| {
                    let end = end.min(at + step);
                    Ok::<_, io::Error>(match nth % 3 {
                        2 => content.slice(at..end),
                        _ => sender.placeholder(&file, at as u64..end as u64),
                    })
                });
            let response = Response::builder().header("content-length", end - start);
            std::future::ready(response.body(Body::from_stream(frames)).unwrap()).boxed()
        };
        Routes { handler: Arc::new(answer), classify: |_, _| None }
    }
}

/// Sends all requests at once on a new connection.
async fn request(tasks: &TaskGroup, ranges: &[[usize; 3]]) -> BufReader<TcpStream> {
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(&content()).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    Port::new(1 << 20, Ranges(file.into())).serve(listener, tasks);
    for [start, end, step] in ranges {
        let request = format!("GET /{start}/{end}/{step} HTTP/1.1\r\nhost: h\r\n\r\n");
        client.write_all(request.as_bytes()).await.unwrap();
    }
    BufReader::new(client)
}

async fn skip_head(client: &mut BufReader<TcpStream>) {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        assert_ne!(client.read_line(&mut head).await.unwrap(), 0, "{head}");
    }
    assert!(head.starts_with("HTTP/1.1 200"), "{head}");
}

#[tokio::test]
async fn parts_of_files_arrive_in_their_places_between_other_bytes() {
    let ranges = [[0, FILE_BYTES, 1 << 20], [5, 6, 1], [7, 900, 10], [1, FILE_BYTES, 70_001]];
    let tasks = TaskGroup::new("port");
    let mut client = request(&tasks, &ranges).await;
    for [start, end, _] in ranges {
        skip_head(&mut client).await;
        let mut body = vec![0; end - start];
        client.read_exact(&mut body).await.unwrap();
        assert!(body == content()[start..end], "{start}..{end}");
    }
    tasks.shut_down(Duration::ZERO).await;
}

#[tokio::test]
async fn a_file_that_is_too_short_ends_the_connection() {
    let tasks = TaskGroup::new("port");
    let mut client = request(&tasks, &[[FILE_BYTES - 10, FILE_BYTES + 10, 100]]).await;
    skip_head(&mut client).await;
    let mut body = Vec::new();
    client.read_to_end(&mut body).await.unwrap();
    assert_eq!(body, content()[FILE_BYTES - 10..]);
    tasks.shut_down(Duration::ZERO).await;
}
