//! Tells an operator which nodes have read a revocation or a change of distrust.

use std::sync::Arc;

use bbb_node_rpc::Fitness;

/// An extension of the requests to the routes for operators.
#[derive(Clone, Debug)]
pub(crate) struct Propagation {
    /// `None` outside a cluster.
    pub(crate) fitness: Option<Arc<Fitness>>,
    pub(crate) has_bucket: bool,
}

impl Propagation {
    /// Has the other nodes read a change that this node has stored. Returns lines on the outcome.
    pub(crate) async fn confirm(&self) -> String {
        let answers = match &self.fitness {
            Some(fitness) => fitness.have_peers_catch_up().await,
            None => Vec::new(),
        };
        let silent: Vec<&str> = answers
            .iter()
            .filter(|(_, has_confirmed)| !has_confirmed)
            .map(|(name, _)| &**name)
            .collect();
        let mut text = String::new();
        if !answers.is_empty() {
            let nodes = answers.len() + 1;
            text += &format!("{} of {nodes} nodes have confirmed this.\n", nodes - silent.len());
        }
        if !silent.is_empty() {
            text +=
                &format!("Warning: not confirmed by {}; check or stop them.\n", silent.join(", "));
        }
        if self.has_bucket {
            text +=
                "Any other node follows within about 10 s, if it reaches the bucket or a peer.\n";
        }
        text
    }
}
