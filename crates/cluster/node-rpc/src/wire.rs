//! Converts a node's identity and advertised properties between the types of `bbb-membership` and
//! the `node.proto` messages of the handshake.

use std::sync::Arc;

use bbb_membership::{
    ClusterView, MachineFinding, MemberAlerts, MemberId, MemberLoad, MemberProperties, WebhookPost,
};
pub(crate) use bbb_work_wire::{digest, read_digest};

use crate::proto;

/// The largest request that the service `Node` accepts. A full batch of hints takes a few hundred
/// kilobytes.
pub(crate) const MAX_REQUEST_BYTES: usize = 1 << 20;

/// Finds another member by name. If the view briefly has two, returns the one that started last.
pub(crate) fn other_member<'a>(view: &'a ClusterView, name: &str) -> Option<&'a MemberId> {
    let named = view.others().filter(|member| *member.id.name == *name);
    named.map(|member| &member.id).max()
}

/// Returns the introduced member, or `None` if an address is invalid.
pub(crate) fn read_member(introduction: &proto::Introduction) -> Option<MemberId> {
    Some(MemberId {
        name: introduction.name.as_str().into(),
        generation: introduction.generation,
        gossip: introduction.gossip_address.parse().ok()?,
        port: introduction.port_address.parse().ok()?,
    })
}

impl From<MemberProperties> for proto::Properties {
    fn from(properties: MemberProperties) -> Self {
        let load = properties.load;
        Self {
            version: properties.version,
            slots: properties.slots,
            platform: properties.platform.into_iter().collect(),
            is_leaving: properties.is_leaving,
            unfit: properties.unfit,
            zone: properties.zone,
            is_preemptible: properties.is_preemptible,
            public_addresses: properties.public_addresses.iter().map(ToString::to_string).collect(),
            alerts: Some(Arc::unwrap_or_clone(properties.alerts).into()),
            load: Some(proto::Load {
                running: load.running,
                queued: load.queued,
                per_processor: load.per_processor,
                stored_bytes: load.stored_bytes,
                store_limit_bytes: load.store_limit_bytes,
                disk_full: load.disk_full,
                disk_failing: load.disk_failing,
                bucket_faults: load.bucket_faults,
                dropped_rows: load.dropped_rows,
                findings: load.findings,
                policy: load.policy,
            }),
        }
    }
}

impl From<proto::Properties> for MemberProperties {
    fn from(message: proto::Properties) -> Self {
        let load = message.load.unwrap_or_default();
        Self {
            version: message.version,
            slots: message.slots,
            platform: message.platform.into_iter().collect(),
            is_leaving: message.is_leaving,
            unfit: message.unfit,
            zone: message.zone,
            is_preemptible: message.is_preemptible,
            public_addresses: message
                .public_addresses
                .iter()
                .filter_map(|it| it.parse().ok())
                .collect(),
            alerts: Arc::new(message.alerts.unwrap_or_default().into()),
            load: MemberLoad {
                running: load.running,
                queued: load.queued,
                per_processor: load.per_processor,
                stored_bytes: load.stored_bytes,
                store_limit_bytes: load.store_limit_bytes,
                disk_full: load.disk_full,
                disk_failing: load.disk_failing,
                bucket_faults: load.bucket_faults,
                dropped_rows: load.dropped_rows,
                findings: load.findings,
                policy: load.policy,
            },
        }
    }
}

impl From<MemberAlerts> for proto::Alerts {
    fn from(MemberAlerts { deploy, machines, posts }: MemberAlerts) -> Self {
        let finding = |MachineFinding { kind, machine, cause }| proto::MachineFinding {
            kind,
            machine,
            cause,
        };
        let post = |(key, WebhookPost { at_ms, open_title, is_recurring })| {
            (key, proto::WebhookPost { at_ms, open_title, is_recurring })
        };
        Self {
            deploy,
            machines: machines.into_iter().map(finding).collect(),
            has_webhook: posts.is_some(),
            posts: posts.into_iter().flatten().map(post).collect(),
        }
    }
}

impl From<proto::Alerts> for MemberAlerts {
    fn from(proto::Alerts { deploy, machines, has_webhook, posts }: proto::Alerts) -> Self {
        let finding = |proto::MachineFinding { kind, machine, cause }| MachineFinding {
            kind,
            machine,
            cause,
        };
        let post = |(key, proto::WebhookPost { at_ms, open_title, is_recurring })| {
            (key, WebhookPost { at_ms, open_title, is_recurring })
        };
        Self {
            deploy,
            machines: machines.into_iter().map(finding).collect(),
            posts: has_webhook.then(|| posts.into_iter().map(post).collect()),
        }
    }
}
