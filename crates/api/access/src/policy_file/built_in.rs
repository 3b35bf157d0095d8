//! The rules that no policy file has: those that stand for the flags, and those of a node without
//! any setting for access.

use bbb_rows::InstanceSet;

use super::{PolicyFile, Rule, Selector, Tokenless};
use crate::{
    caller::Interface,
    identity::Allowance,
    rights::Rights,
    rules::{AccessRules, PolicySource},
};

/// The rules for tokens on a node without any setting for access, in TOML. `init` writes them too.
pub const DEFAULT_RULES: &str = include_str!("default_rules.toml");

/// What a client without a token has shown, besides a certificate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) enum Proof {
    #[default]
    Nothing,
    RequiredHeader,
    ReadOnlyHeader,
    /// The request comes from the node's own machine.
    OwnMachine,
    /// This node passes on the request of a command in one of its runners.
    Runner,
}

/// The clients without a token that a built-in rule is for. A client must meet all conditions.
#[derive(Clone, Default)]
pub(super) struct Conditions {
    proof: Option<Proof>,
    interface: Option<Interface>,
    /// Patterns of [`InstanceSet`] for the certificate's common name. Empty for any client.
    certificates: Vec<String>,
}

impl Proof {
    /// The name of the identity of a header's holders.
    pub(crate) const fn identity(self) -> Option<&'static str> {
        match self {
            Self::RequiredHeader => Some("header:required"),
            Self::ReadOnlyHeader => Some("header:read_only"),
            Self::Nothing | Self::OwnMachine | Self::Runner => None,
        }
    }
}

impl Conditions {
    pub(super) fn are_met_by(&self, client: &Tokenless) -> bool {
        let name = client.certificate.as_deref();
        let is_named =
            |pattern: &String| name.is_some_and(|name| InstanceSet::matches(pattern, name));
        self.proof.is_none_or(|proof| proof == client.proof)
            && self.interface.is_none_or(|interface| interface == client.interface)
            && (self.certificates.is_empty() || self.certificates.iter().any(is_named))
    }
}

impl PolicyFile {
    /// The policy of a node without a policy file.
    #[expect(clippy::expect_used, reason = "a constant, which each test of a node parses")]
    pub(crate) fn built_in(settings: &AccessRules) -> Self {
        let text = if settings.source() == PolicySource::Default { DEFAULT_RULES } else { "" };
        let policy = Self::parse(text.as_bytes()).expect("the default rules are valid");
        Self { fingerprint: 0, ..policy }.with_flags(settings)
    }

    /// Puts the rules that stand for the flags before all others.
    pub(crate) fn with_flags(mut self, settings: &AccessRules) -> Self {
        self.source = settings.source();
        self.flag_rules = Vec::from_iter(flag_rules(settings).into_iter().map(rule));
        self
    }
}

/// The first rule that matches decides.
fn flag_rules(settings: &AccessRules) -> Vec<(Conditions, Rights)> {
    let with_proof = |proof| Conditions { proof: Some(proof), ..Conditions::default() };
    let at = |interface| Conditions { interface: Some(interface), ..Conditions::default() };
    let as_writer = |conditions| {
        let certificates = settings.certificate_writers.clone();
        (Conditions { certificates, ..conditions }, Rights::ALL)
    };
    let mut rules = vec![
        as_writer(with_proof(Proof::RequiredHeader)),
        (with_proof(Proof::RequiredHeader), Rights::READER),
        (with_proof(Proof::ReadOnlyHeader), Rights::READER),
        (with_proof(Proof::Runner), Rights::OF_RUNNER),
    ];
    if settings.source() == PolicySource::Default {
        rules.push((with_proof(Proof::OwnMachine), Rights::ALL));
    }
    if settings.source() == PolicySource::Flags && settings.writers.is_empty() {
        rules.push(as_writer(Conditions::default()));
        rules.push((Conditions::default(), Rights::READER));
    }
    if settings.anonymous_reads {
        rules.push((at(Interface::Api), Rights::READER));
    }
    if settings.open_pages {
        rules.push((at(Interface::WebUi), Rights::PAGES));
    }
    rules
}

fn rule((conditions, rights): (Conditions, Rights)) -> Rule {
    Rule {
        line: 0,
        selector: Selector::BuiltIn(conditions),
        instances: ["*".to_owned()].into(),
        rights,
        scope: None,
        allowance: Allowance::UNLIMITED,
        shares: false,
        is_external_only: false,
        pool: None,
        work: None,
    }
}
