//! Encrypts and authenticates (AEAD) the tickets and tasks that a node hands to an external worker.
//! The key derives from the cluster's secret, so any node can verify a value that the worker sends
//! back.

use chacha20poly1305::{
    KeyInit as _, XChaCha20Poly1305,
    aead::{Aead as _, Payload},
};

use super::Identities;
use crate::identity::Identity;

const NONCE_BYTES: usize = 24;

/// The kind of a sealed value. It is part of the associated data, so a ticket never decrypts as a
/// task.
#[derive(Clone, Copy, Debug)]
pub enum SealedKind {
    /// A [`Ticket`](crate::Ticket).
    Ticket,
    /// A task, as the scheduler has sent it.
    Task,
    /// The token of a call of the subcommand `run`.
    Call,
}

impl Identities {
    /// Encrypts `plaintext` so that only the nodes can read it, and only when `worker` shows it.
    /// `None` while the cluster's secret is missing.
    pub fn seal(&self, kind: SealedKind, worker: &Identity, plaintext: &[u8]) -> Option<Vec<u8>> {
        let cipher = XChaCha20Poly1305::new(
            &self.access_store.snapshot().keys.first()?.encryption_key().into(),
        );
        let nonce: [u8; NONCE_BYTES] = rand::random();
        let sealed = cipher.encrypt(
            &nonce.into(),
            Payload { msg: plaintext, aad: &associated_data(kind, worker) },
        );
        Some([&nonce[..], &sealed.ok()?].concat())
    }

    /// Undoes [`Self::seal`]. `None` if the bytes were changed, or sealed for another worker.
    pub fn unseal(&self, kind: SealedKind, worker: &Identity, sealed: &[u8]) -> Option<Vec<u8>> {
        let (nonce, msg) = sealed.split_first_chunk::<NONCE_BYTES>()?;
        let aad = &associated_data(kind, worker);
        self.access_store.snapshot().keys.iter().find_map(|key| {
            let cipher = XChaCha20Poly1305::new(&key.encryption_key().into());
            cipher.decrypt(nonce.into(), Payload { msg, aad }).ok()
        })
    }
}

fn associated_data(kind: SealedKind, worker: &Identity) -> Vec<u8> {
    [&[kind as u8], worker.name().as_bytes()].concat()
}
