//! The messages of `proto/events.proto`.

#![allow(missing_docs, unused_qualifications, clippy::large_enum_variant, reason = "generated")]

include!(concat!(env!("OUT_DIR"), "/events.rs"));

impl Envelope {
    /// The payload of Bazel's event, if there is one.
    pub(crate) fn payload_mut(&mut self) -> Option<&mut event::Payload> {
        self.bazel_event.as_mut()?.event.as_mut()?.payload.as_mut()
    }
}
