//! The authenticated client of a build event stream. Each stored chunk names its [`Sender`], so
//! that no client can add to another's build, or file a build under an instance for which it lacks
//! permission.

use bbb_rows::InstanceSet;

use crate::proto;

/// The client of a stream, on a node with a policy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sender {
    /// Its verified identity.
    pub identity: String,
    /// The scope of its credential; empty for none.
    pub scope: String,
    /// Where it may send build events. A build that claims another instance is filed under one of
    /// these.
    pub instances: InstanceSet,
    /// Whether it may add to the builds of others.
    pub is_admin: bool,
}

impl Sender {
    pub(crate) fn stored(&self) -> proto::Sender {
        let pattern = |(pattern, includes)| proto::InstancePattern { pattern, includes };
        proto::Sender {
            identity: self.identity.clone(),
            scope: self.scope.clone(),
            instances: self.instances.0.iter().cloned().map(pattern).collect(),
        }
    }

    /// Whether it may add to a build whose first chunk came from `owner`.
    pub(crate) fn may_add_to(&self, owner: Option<&proto::Sender>) -> bool {
        self.is_admin
            || owner.is_some_and(|it| it.identity == self.identity && it.scope == self.scope)
    }
}

impl proto::Sender {
    /// The instance under which a build of this sender is shown, if its client claims `instance`.
    pub(crate) fn permitted_instance(&self, instance: &str) -> String {
        let patterns = self.instances.iter().map(|it| (it.pattern.clone(), it.includes));
        let set = InstanceSet(patterns.collect());
        if set.contains(instance) { instance } else { set.example().unwrap_or("*") }.to_owned()
    }
}
