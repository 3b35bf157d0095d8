//! The health check of what ends by itself: the node's certificate, and the cluster's tokens.

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

use bbb_html::format;
use bbb_port::ClientTls;
use tokio::time::sleep;

use super::{
    NodeHealth,
    causes::{MAX_NAMED, joined},
    kinds,
};

const CHECK_EVERY: Duration = Duration::from_secs(5);

/// Reports until the future is dropped.
pub(super) async fn watch(tls: Option<Arc<ClientTls>>, health: NodeHealth) {
    loop {
        let certificate = tls.as_ref().and_then(|tls| tls.expiry_warning(SystemTime::now()));
        health.report(&kinds::CERTIFICATE_EXPIRING, certificate);
        let expired = health.identities.expired_tokens_in_use().into_iter();
        let expired =
            expired.map(|token| format!("the token {token} has expired, and is still presented"));
        let expiring = health.identities.expiring_tokens().into_iter();
        let expiring = expiring.map(|(left, token)| {
            format!("the token {token} expires in {}", format::duration(left))
        });
        health.report(&kinds::TOKEN_EXPIRING, joined(expired.chain(expiring).take(MAX_NAMED)));
        sleep(CHECK_EVERY).await;
    }
}
