//! The table `audit`, which `bbb-access` fills. The doc comments are also the manual's text.
//!
//! It has no column `invocation`, so no request to forget a build or a user applies to it.

use crate::declare::{table, text_enum};

table! {
    /// One act of administration, sign-in or refusal. `forget` does not change this table.
    AuditRow = "audit" {
        /// When it happened.
        ts,
        /// What happened.
        event: AuditEvent,
        /// The verified identity of the client; empty if it has none.
        identity: String,
        /// The address of the client. Behind a load balancer, it may be the balancer's.
        address: String,
        /// What it happened to, or why the request was refused.
        detail: String,
        /// For `refused`, how many refusals of the same client were not recorded since its last
        /// row.
        left_out: u64,
    }
}

text_enum! {
    /// What a row of the table `audit` records.
    AuditEvent {
        /// A request lacked a valid credential or a right.
        Refused = "refused",
        /// Somebody signed in to the pages, or let a terminal sign in.
        SignedIn = "signed_in",
        /// Somebody ended a session.
        SignedOut = "signed_out",
        /// An administrator made a token.
        TokenCreated = "token_created",
        /// An administrator revoked a token or a session.
        TokenRevoked = "token_revoked",
        /// The node put a policy file in force.
        PolicyLoaded = "policy_loaded",
        /// The node refused a changed policy file.
        PolicyRefused = "policy_refused",
        /// An administrator distrusted results, or trusted them again.
        Distrust = "distrust",
        /// An administrator removed a build or a user's name.
        Forget = "forget",
    }
}
