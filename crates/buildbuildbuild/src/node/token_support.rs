//! Gives the web UI what sign-outs and the page `/tokens` need from the other nodes and from TLS.

use std::sync::Arc;

use bbb_client::Invitation;
use bbb_deploy::init::certificates::AUTHORITY_PREFIX;
use bbb_node_rpc::Fitness;
use bbb_port::ClientTls;
use bbb_web::{Invited, TokenSupport};
use futures::future::BoxFuture;

pub(super) struct NodeTokenSupport {
    /// `None` outside a cluster.
    pub(super) fitness: Option<Arc<Fitness>>,
    pub(super) tls: Option<Arc<ClientTls>>,
}

impl TokenSupport for NodeTokenSupport {
    fn announce_change(&self) -> BoxFuture<'_, Vec<String>> {
        Box::pin(async {
            let Some(fitness) = &self.fitness else { return Vec::new() };
            let answers = fitness.have_peers_catch_up().await.into_iter();
            let silent = answers.filter(|(_, has_confirmed)| !has_confirmed);
            silent.map(|(name, _)| name.to_string()).collect()
        })
    }

    fn token_of(&self, invitation: &str) -> Option<String> {
        invitation.parse().ok().map(Invitation::into_token)
    }

    fn invite(&self, token: &str, server: &str) -> Option<Invited> {
        let (issuer, ca) = self.tls.as_ref().and_then(|tls| tls.root()).unwrap_or_default();
        let has_ca = ca.is_some();
        let text = Invitation::new(token, server, ca)?.to_string();
        Some(if !text.contains("@grpcs://") {
            Invited::Complete(text)
        } else if has_ca {
            Invited::WithCa(text)
        } else if issuer.contains(AUTHORITY_PREFIX) {
            Invited::LacksCaOfInit
        } else {
            Invited::ForPublicCa(text)
        })
    }
}
