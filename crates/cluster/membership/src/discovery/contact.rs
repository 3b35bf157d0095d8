//! [`Contact`]: what a node publishes so that others can find it. It is the payload of UDP
//! announcements and of the entries in the bucket's member list.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use serde::{Deserialize, Serialize};

use crate::MemberId;

/// The longest node name that is encoded or accepted.
const MAX_NAME_BYTES: usize = 255;
/// The longest encoded contact, with space for future fields.
pub(super) const MAX_CONTACT_BYTES: usize = 512;

/// A node's identity and gossip address.
///
/// A contact does not change membership; the receiver only sends gossip to the address. Decoding
/// ignores trailing bytes, so later versions can append fields.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Contact {
    /// Whether a receiver that does not know the sender should reply.
    pub(super) wants_reply: bool,
    name: Arc<str>,
    /// Increases when the node restarts or rejoins.
    generation: u64,
    gossip: SocketAddr,
}

impl Contact {
    pub(super) fn of(me: &MemberId, wants_reply: bool) -> Self {
        Self {
            wants_reply,
            name: Arc::clone(&me.name),
            generation: me.generation,
            gossip: me.gossip,
        }
    }

    /// Returns `None` if a receiver would reject the contact.
    pub(super) fn encode(&self) -> Option<Vec<u8>> {
        postcard::to_vec(self)
            .ok()
            .filter(|bytes| bytes.len() <= MAX_CONTACT_BYTES && self.is_valid())
    }

    /// Returns `None` for malformed or invalid input.
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        if bytes.len() > MAX_CONTACT_BYTES {
            return None;
        }
        let (contact, _later) = postcard::take_from_bytes::<Self>(bytes).ok()?;
        contact.is_valid().then_some(contact)
    }

    pub(super) fn is_of(&self, id: &MemberId) -> bool {
        self.name == id.name && self.generation == id.generation
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    pub(super) const fn generation(&self) -> u64 {
        self.generation
    }

    /// The gossip address for a contact received from `source`. An unspecified IP is replaced by
    /// the source IP, and a link-local address gets the source's scope.
    pub(super) fn gossip_from(&self, source: SocketAddr) -> SocketAddr {
        let mut gossip = if self.gossip.ip().is_unspecified() { source } else { self.gossip };
        gossip.set_port(self.gossip.port());
        if let (SocketAddr::V6(gossip), SocketAddr::V6(source)) = (&mut gossip, source)
            && gossip.ip().is_unicast_link_local()
        {
            gossip.set_scope_id(source.scope_id());
        }
        gossip
    }

    /// The gossip address, unless its IP is unspecified.
    pub(super) fn gossip(&self) -> Option<SocketAddr> {
        Some(self.gossip).filter(|gossip| !gossip.ip().is_unspecified())
    }

    fn is_valid(&self) -> bool {
        let is_named = (1..=MAX_NAME_BYTES).contains(&self.name.len());
        let is_unicast = match self.gossip.ip() {
            IpAddr::V4(ip) => !ip.is_multicast() && !ip.is_broadcast(),
            IpAddr::V6(ip) => !ip.is_multicast(),
        };
        is_named && is_unicast && self.gossip.port() != 0
    }
}

/// Fuzz check: any bytes that decode also round-trip and yield a usable address.
///
/// # Panics
/// If the check fails.
#[cfg(any(test, feature = "hostile"))]
#[expect(clippy::expect_used, reason = "a failed check must panic")]
pub fn check_contact(bytes: &[u8]) {
    if let Some(contact) = Contact::decode(bytes) {
        let written = contact.encode().expect("a decoded contact encodes");
        assert_eq!(Contact::decode(&written).as_ref(), Some(&contact));
        let reached = contact.gossip_from(SocketAddr::from(([10, 0, 0, 1], 1)));
        assert!(
            reached.port() != 0 && !reached.ip().is_unspecified() && !reached.ip().is_multicast()
        );
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn id(name: &str, gossip: SocketAddr) -> MemberId {
        MemberId { name: name.into(), generation: 5, gossip, port: gossip }
    }

    fn of(name: &str, gossip: &str) -> Contact {
        Contact::of(&id(name, gossip.parse().unwrap()), true)
    }

    #[test]
    fn source_address_fills_in_missing_ip_and_scope() {
        let from = "[fe80::1%3]:9".parse().unwrap();
        assert_eq!(of("a", "[::]:7946").gossip_from(from), "[fe80::1%3]:7946".parse().unwrap());
        assert_eq!(of("a", "0.0.0.0:7946").gossip_from(from), "[fe80::1%3]:7946".parse().unwrap());
        assert_eq!(of("a", "10.0.0.1:7946").gossip_from(from), "10.0.0.1:7946".parse().unwrap());
        assert_eq!(
            of("a", "[fe80::2]:7946").gossip_from(from),
            "[fe80::2%3]:7946".parse().unwrap()
        );
        assert_eq!(of("a", "[fd00::2]:7946").gossip_from(from), "[fd00::2]:7946".parse().unwrap());
        assert_eq!(of("a", "0.0.0.0:7946").gossip(), None);
    }

    #[test]
    fn ignores_trailing_bytes() {
        let known = of("a", "10.0.0.1:7946");
        let mut bytes = known.encode().unwrap();
        bytes.extend(b"more");
        assert_eq!(Contact::decode(&bytes), Some(known));
    }

    #[test]
    fn invalid_contacts_neither_encode_nor_decode() {
        let long = "n".repeat(MAX_NAME_BYTES + 1);
        for (name, gossip) in [
            ("", "10.0.0.1:1"),
            (&long, "10.0.0.1:1"),
            ("a", "10.0.0.1:0"),
            ("a", "224.0.0.1:1"),
            ("a", "255.255.255.255:1"),
            ("a", "[ff02::1]:1"),
        ] {
            let contact = of(name, gossip);
            assert_eq!(contact.encode(), None, "{name} {gossip}");
            assert_eq!(Contact::decode(&postcard::to_vec(&contact).unwrap()), None);
        }
        assert!(of(&long[1..], "10.0.0.1:1").encode().unwrap().len() <= MAX_CONTACT_BYTES);
        let huge =
            [of("a", "10.0.0.1:7946").encode().unwrap(), vec![0; MAX_CONTACT_BYTES]].concat();
        assert_eq!(Contact::decode(&huge), None);
    }

    proptest! {
        #[test]
        fn contacts_round_trip(
            name in "\\PC{1,60}", generation: u64, v6: bool, ip: u128, port in 1..=u16::MAX, wants_reply: bool,
        ) {
            let ip = if v6 { IpAddr::from(ip.to_be_bytes()) } else { IpAddr::from((ip as u32).to_be_bytes()) };
            let id = MemberId { generation, ..id(&name, SocketAddr::new(ip, port)) };
            let contact = Contact::of(&id, wants_reply);
            match contact.encode() {
                Some(bytes) => prop_assert_eq!(Contact::decode(&bytes), Some(contact)),
                None => prop_assert!(ip.is_multicast() || ip == IpAddr::from([255; 4]) || name.len() > MAX_NAME_BYTES),
            }
        }

        #[test]
        fn arbitrary_bytes_decode_validly_or_not_at_all(bytes in prop::collection::vec(any::<u8>(), 0..600)) {
            check_contact(&bytes);
        }

        #[test]
        fn corrupted_contacts_decode_validly_or_not_at_all(at: prop::sample::Index, with: u8) {
            let mut bytes = of("some-node", "[fd00::1]:7946").encode().unwrap();
            let at = at.index(bytes.len());
            bytes[at] ^= with;
            check_contact(&bytes);
        }
    }
}
