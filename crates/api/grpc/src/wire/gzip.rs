//! Accepts requests with `grpc-encoding: gzip`, in front of all services. Responses are never
//! compressed.
//!
//! A gzip member ends with its inflated length (RFC 1952). That length is passed on as the message
//! prefix before anything large is inflated, so each service applies its size limit and reserves
//! memory as for a plain message.

use std::io::{self, Read as _};

use axum::body::Body;
use bbb_reapi::Invalid;
use bytes::{Buf as _, Bytes, buf::Reader};
use flate2::bufread::GzDecoder;
use futures::stream;
use tonic::Status;

use super::{Request, Requests, frames::Frames};
use crate::{
    Budget,
    limits::MAX_BATCH_MESSAGE_BYTES,
    status::{IntoStatus as _, internal},
};

/// Bytes inflated at a time.
const PIECE_BYTES: u32 = 256 << 10;

/// Returns the request with its messages inflated. Compressed messages are buffered within
/// `budget`, which must not be the budget of the services: they reserve memory while a compressed
/// message is still held.
pub fn inflated(request: Request, budget: &Budget) -> Request {
    if request.headers().get("grpc-encoding").is_none_or(|encoding| encoding != "gzip") {
        return request;
    }
    let (mut head, body) = request.into_parts();
    head.headers.remove("grpc-encoding");
    let frames = Frames::new(MAX_BATCH_MESSAGE_BYTES).accepting_compressed();
    let requests = Requests::new(&head.extensions, body, frames, budget.clone());
    let pieces = stream::try_unfold(Inflater { requests, rest: None }, |mut inflater| async {
        Ok::<_, Status>(inflater.next().await?.map(|piece| (piece, inflater)))
    });
    Request::from_parts(head, Body::from_stream(pieces))
}

struct Inflater {
    requests: Requests,
    /// What is left of the message whose prefix was passed on last.
    rest: Option<PendingMessage>,
}

enum PendingMessage {
    /// The encoding of a call allows compression; each message says whether it uses it.
    Uncompressed(Bytes),
    Gzip(Box<GzipMember>),
}

impl Inflater {
    /// The next piece of the plain body.
    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        let piece = match self.rest.take() {
            None => self.next_prefix().await?,
            Some(PendingMessage::Uncompressed(message)) => Some(message),
            Some(PendingMessage::Gzip(member)) => Some(self.inflate(member).await?),
        };
        if self.rest.is_none() {
            self.requests.release_message();
        }
        Ok(piece)
    }

    async fn next_prefix(&mut self) -> Result<Option<Bytes>, Status> {
        let Some(message) = self.requests.next_message().await? else { return Ok(None) };
        let message = message.into_bytes();
        let mut len = message.len() as u32;
        if self.requests.was_compressed() && len > 0 {
            let member = Box::new(GzipMember::new(message).map_err(damaged)?);
            len = member.left_bytes;
            if len == 0 {
                // The prefix is the whole message, so the member is verified first.
                self.inflate(member).await?;
            } else {
                self.rest = Some(PendingMessage::Gzip(member));
            }
        } else {
            self.rest = Some(PendingMessage::Uncompressed(message));
        }
        Ok(Some([&[0][..], &len.to_be_bytes()].concat().into()))
    }

    async fn inflate(&mut self, mut member: Box<GzipMember>) -> Result<Bytes, Status> {
        let work = bbb_sync::spawn_blocking(move || (member.read(), member)).await;
        let (piece, member) =
            work.map_err(|error| internal(format!("inflating a message: {error}")))?;
        if member.left_bytes > 0 {
            self.rest = Some(PendingMessage::Gzip(member));
        }
        piece.map_err(damaged)
    }
}

/// One gzip member that is being inflated.
struct GzipMember {
    decoder: GzDecoder<Reader<Bytes>>,
    left_bytes: u32,
}

impl GzipMember {
    fn new(message: Bytes) -> io::Result<Self> {
        let length = message.last_chunk().ok_or(io::ErrorKind::UnexpectedEof)?;
        let left_bytes = u32::from_le_bytes(*length);
        Ok(Self { decoder: GzDecoder::new(message.reader()), left_bytes })
    }

    /// Inflates the next piece. The last one is returned only if the checksum and the length are
    /// right.
    fn read(&mut self) -> io::Result<Bytes> {
        let len = self.left_bytes.min(PIECE_BYTES);
        let mut piece = vec![0; len as usize];
        self.decoder.read_exact(&mut piece)?;
        self.left_bytes -= len;
        if self.left_bytes == 0
            && (self.decoder.read(&mut [0])? > 0 || !self.decoder.get_ref().get_ref().is_empty())
        {
            return Err(io::Error::other("data follows the stated length"));
        }
        Ok(piece.into())
    }
}

fn damaged(error: io::Error) -> Status {
    Invalid::new("message", format!("is not valid gzip: {error}")).into_status()
}

#[cfg(test)]
mod tests {
    use flate2::{Compression, bufread::GzEncoder};
    use proptest::{prelude::*, sample::Index, test_runner::RngSeed};
    use tonic::Code;

    use super::*;

    const LIMIT: usize = 1 << 20;

    fn gzip(message: &[u8]) -> Vec<u8> {
        let mut member = Vec::new();
        GzEncoder::new(message, Compression::fast()).read_to_end(&mut member).unwrap();
        member
    }

    fn frame(flag: u8, data: &[u8]) -> Vec<u8> {
        [&[flag][..], &(data.len() as u32).to_be_bytes(), data].concat()
    }

    /// The first `count` messages as a service reads them from a body that arrives in pieces of
    /// `cut` bytes.
    #[tokio::main(flavor = "current_thread")]
    async fn received(body: &[u8], cut: usize, count: usize) -> Result<Vec<Vec<u8>>, Status> {
        let pieces: Vec<_> = body.chunks(cut).map(|piece| io::Result::Ok(piece.to_vec())).collect();
        let request = http::Request::post("/").header("grpc-encoding", "gzip");
        let request = request.body(Body::from_stream(stream::iter(pieces))).unwrap();
        let budget = Budget::new(1 << 20);
        let (head, body) = inflated(request, &budget).into_parts();
        let mut requests =
            Requests::new(&head.extensions, body, Frames::new(LIMIT), Budget::new(1 << 20));
        let mut messages = Vec::new();
        for _ in 0..count {
            messages.push(requests.next_message().await?.unwrap().into_bytes().to_vec());
            assert_eq!(budget.free_bytes(), 1 << 20);
        }
        Ok(messages)
    }

    #[test]
    fn applies_the_size_limit_to_the_inflated_message() {
        let largest = vec![7; LIMIT];
        assert!(received(&frame(1, &gzip(&largest)), 999, 1).unwrap() == [largest]);
        let refused = received(&frame(1, &gzip(&vec![7; LIMIT + 1])), 999, 1).unwrap_err();
        assert!(refused.message().contains(&LIMIT.to_string()), "{refused}");
    }

    #[test]
    fn refuses_a_wrong_length_and_a_second_member() {
        let member = gzip(b"hello");
        let stating = |len: u32| [&member[..member.len() - 4], &len.to_le_bytes()].concat();
        for bad in [stating(0), stating(4), stating(6), member.repeat(2), vec![1]] {
            assert_eq!(received(&frame(1, &bad), 9, 1).unwrap_err().code(), Code::InvalidArgument);
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 64, rng_seed: RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn reads_any_mix_of_plain_and_compressed_messages(
            sent in prop::collection::vec(any::<(bool, Vec<u8>)>(), 0..5),
            cut in 1usize..50,
        ) {
            let encode = |(compressed, message): &(bool, Vec<u8>)| {
                if *compressed { frame(1, &gzip(message)) } else { frame(0, message) }
            };
            let body: Vec<u8> = sent.iter().flat_map(encode).collect();
            let messages: Vec<_> = sent.into_iter().map(|(_, message)| message).collect();
            prop_assert_eq!(received(&body, cut, messages.len()).unwrap(), messages);
        }

        #[test]
        fn never_delivers_a_changed_message(message: Vec<u8>, at: Index, flip in 1u8..) {
            let mut member = gzip(&message);
            *at.get_mut(&mut member) ^= flip;
            match received(&frame(1, &member), 99, 1) {
                Ok(messages) => prop_assert_eq!(messages, [message]),
                Err(refused) => prop_assert_eq!(refused.code(), Code::InvalidArgument),
            }
        }
    }
}
