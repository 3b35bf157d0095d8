//! [`Gate`] enforces authorization. The gRPC services and the web UI get an instance's stores only
//! from it, wrapped in the layers that the caller's permissions require.

use std::{sync::Arc, time::Duration};

use bbb_digest::InstanceName;
use bbb_store::{
    ActionCache, ActionResult, Cas, Error, Instances, Provenance, Result, Scoped, Stores,
    WithOffline,
};
use bbb_telemetry::Client;
use http::HeaderMap;

use crate::{
    audit::Audit,
    authenticator::Authenticator,
    caller::Caller,
    identities::Identities,
    leased::InputsCache,
    own_machine,
    policy::{ByIdentity, NodesOnly, Policy},
    read_only::read_only,
    removals::{Removals, WithoutRemoved},
    rights::Rights,
    rules::{AccessRules, PolicySource},
};

/// Holds the stores of all instances, and gives each caller what the [`Policy`] allows. Clones
/// share their state.
///
/// Every refusal is [`Error::Denied`].
#[derive(Clone, Debug)]
pub struct Gate(Arc<GateState>);

#[derive(Debug)]
struct GateState {
    authenticator: Authenticator,
    policy: Box<dyn Policy>,
    audit: Audit,
    /// This node's name, for the provenance of uploaded results. With `None`, no provenance is
    /// attached.
    node: Option<String>,
    writable: Arc<Instances>,
    /// The same stores behind the read-only layer, which is built once for an instance and not for
    /// each call.
    read_only: Instances,
    /// The inputs of leased actions, which are the blobs that external workers may read.
    leased_inputs: Arc<InputsCache>,
}

impl Gate {
    /// Guards `instances` by the flags in `rules` alone.
    pub fn new(rules: AccessRules, instances: Arc<Instances>) -> Self {
        Self::with_policy(Authenticator::of_flags(rules), ByIdentity, instances)
    }

    /// Guards `instances` for the clients of the node named `node`.
    pub fn for_clients(
        node: &str,
        identities: Arc<Identities>,
        audit: Audit,
        instances: Arc<Instances>,
    ) -> Self {
        let state = GateState::new(Authenticator::new(identities), ByIdentity, instances);
        Self(Arc::new(GateState { audit, node: Some(node.to_owned()), ..state }))
    }

    /// Opens `instances` to other nodes and to nobody else.
    pub fn for_nodes(instances: Arc<Instances>) -> Self {
        Self::with_policy(Authenticator::of_flags(AccessRules::default()), NodesOnly, instances)
    }

    /// Guards `instances` with any policy.
    pub fn with_policy(
        authenticator: Authenticator,
        policy: impl Policy,
        instances: Arc<Instances>,
    ) -> Self {
        Self(Arc::new(GateState::new(authenticator, policy, instances)))
    }

    /// The authenticator whose callers this gate authorizes.
    pub fn authenticator(&self) -> &Authenticator {
        &self.0.authenticator
    }

    /// The policy, for decisions that are made before an instance is known.
    pub fn policy(&self) -> &dyn Policy {
        &*self.0.policy
    }

    /// Whether the sender of a request must show a credential to write. Setup instructions then
    /// name one.
    pub fn needs_credential(&self, headers: &HeaderMap, client: &Client) -> bool {
        let settings = &self.authenticator().identities.settings;
        match settings.source() {
            PolicySource::Default => !own_machine::is_direct(headers, client),
            PolicySource::Flags => !settings.writers.is_empty(),
            PolicySource::File => true,
        }
    }

    /// Whether external workers may attach, so that a node without slots runs actions.
    pub fn expects_workers(&self) -> bool {
        self.authenticator().identities().is_some_and(|it| it.expects_workers())
    }

    /// Records administration and refusals.
    pub fn audit(&self) -> &Audit {
        &self.0.audit
    }

    /// The stores of `instance`. They refuse the writes for which `caller` has no right, and keep
    /// its results in its scope. An external worker gets the blobs of the lease whose ticket it
    /// shows.
    ///
    /// # Errors
    /// If `caller` may not read the instance.
    pub fn stores(&self, caller: &Caller, instance: &InstanceName) -> Result<Stores> {
        self.stores_for(caller, instance, Rights::READ)
    }

    /// As [`Gate::stores`], for a request that is meant to write and should fail before it starts.
    ///
    /// # Errors
    /// If `caller` has none of `needed` in the instance.
    pub fn stores_for(
        &self,
        caller: &Caller,
        instance: &InstanceName,
        needed: Rights,
    ) -> Result<Stores> {
        if let Some(ticket) = caller.ticket.as_ref().filter(|it| it.instance == *instance) {
            return Ok(self
                .0
                .leased_inputs
                .leased(self.0.writable.get(instance), Arc::clone(ticket)));
        }
        let rights = self.authorize(caller, instance, needed)?;
        let scope = caller.scope(instance);
        let may_upload = rights.allows_any(Rights::UPLOAD);
        let mut stores = if may_upload && scope.is_none() {
            self.0.writable.get(instance)
        } else {
            self.restricted(instance, rights)
        };
        if let Some(scope) = scope {
            let name = Arc::clone(&scope.name);
            let removals = Removals { shared: Arc::clone(&stores.action_cache) };
            let scoped = Scoped::new(stores.action_cache, Arc::clone(&name), scope.lifetime);
            stores.action_cache = Arc::new(WithoutRemoved { scoped, scope: name, removals });
        }
        // This caller's actions are denied the network. Such results can be cached under a separate
        // key, which `WithOffline` looks up too.
        if rights.allows_any(Rights::EXECUTE) && !rights.allows_any(Rights::NETWORK) {
            stores.action_cache = Arc::new(WithOffline(stores.action_cache));
        }
        Ok(stores)
    }

    /// The handle for removing single results from `instance`. Unless `caller` is an administrator
    /// there, it can only look up removals.
    ///
    /// # Errors
    /// If `caller` may neither read nor administer the instance.
    pub fn removals(&self, caller: &Caller, instance: &InstanceName) -> Result<Removals> {
        let rights = self.authorize(caller, instance, Rights::READ.with(Rights::ADMIN))?;
        let instances =
            if rights.allows_any(Rights::ADMIN) { &*self.0.writable } else { &self.0.read_only };
        Ok(Removals { shared: instances.get(instance).action_cache })
    }

    /// Read-only stores, except for what `rights` allow to write.
    fn restricted(&self, instance: &InstanceName, rights: Rights) -> Stores {
        let mut stores = self.0.read_only.get(instance);
        if rights.allows_any(Rights::STORE_BLOBS) {
            let writable = self.0.writable.get(instance);
            stores.cas = writable.cas;
            if rights.allows_any(Rights::UPLOAD) {
                stores.action_cache = writable.action_cache;
            }
        }
        stores
    }

    /// The action cache as the clients of `scope` see it, read-only, for the web UI. An empty
    /// `scope` stands for none.
    ///
    /// # Errors
    /// If `caller` may not see the pages of the instance.
    pub fn results_of_scope(
        &self,
        caller: &Caller,
        instance: &InstanceName,
        scope: &str,
    ) -> Result<Arc<dyn ActionCache>> {
        self.authorize(caller, instance, Rights::PAGES)?;
        let shared = self.0.read_only.get(instance).action_cache;
        let results = if scope.is_empty() {
            shared
        } else {
            Arc::new(Scoped::new(shared, scope.into(), Duration::MAX))
        };
        Ok(Arc::new(WithOffline(results)))
    }

    /// Records in `result` that `caller` uploads it for `invocation`, whatever the client has
    /// claimed there.
    pub fn attach_provenance(
        &self,
        caller: &Caller,
        instance: &InstanceName,
        invocation: &str,
        may_replace: bool,
        result: &mut ActionResult,
    ) {
        if self.0.node.is_some() {
            let invocation = invocation.to_owned();
            Provenance {
                invocation,
                is_uploaded: true,
                may_replace,
                ..self.provenance(caller, instance)
            }
            .attach(result);
        }
    }

    /// Names `caller` and this node as the writers of something in `instance`.
    pub fn provenance(&self, caller: &Caller, instance: &InstanceName) -> Provenance {
        Provenance {
            identity: caller.name().to_owned(),
            scope: caller.scope_name(instance).to_owned(),
            node: self.0.node.clone().unwrap_or_default(),
            ..Provenance::default()
        }
    }

    /// The blobs of `instance`, writable also for a reader. Only for storing the chunks that the
    /// server cuts from a stored blob: the reader chooses none of their bytes, and cannot download
    /// the blob by chunks without them.
    ///
    /// # Errors
    /// If `caller` may not read the instance.
    pub fn cas_for_splitting(
        &self,
        caller: &Caller,
        instance: &InstanceName,
    ) -> Result<Arc<dyn Cas>> {
        self.authorize(caller, instance, Rights::READ)?;
        Ok(self.0.writable.get(instance).cas)
    }

    /// Whether `caller` may be led to the files and the output of a private action, which the
    /// identity `owner` has submitted in `scope`. All callers without a name who may execute are
    /// one identity.
    pub fn shows_private(
        &self,
        caller: &Caller,
        instance: &InstanceName,
        (owner, scope): (&str, &str),
    ) -> bool {
        let rights = self.0.policy.rights(caller, instance);
        let may_be_owner = !caller.name().is_empty() || rights.allows_any(Rights::EXECUTE);
        rights.allows_any(Rights::ADMIN)
            || may_be_owner && (caller.name(), caller.scope_name(instance)) == (owner, scope)
    }

    /// Whether a visitor of the web UI administers all instances.
    pub fn is_administrator(&self, visitor: &Caller) -> bool {
        self.0.policy.rights_everywhere(visitor).allows_any(Rights::ADMIN)
    }

    /// Returns the rights of `caller` in `instance`. A service calls this before it hands a request
    /// to a component that has stores of its own: the scheduler, the assets or the logs.
    ///
    /// # Errors
    /// If it has none of `needed`. The message says which right is missing.
    pub fn authorize(
        &self,
        caller: &Caller,
        instance: &InstanceName,
        needed: Rights,
    ) -> Result<Rights> {
        let rights = self.0.policy.rights(caller, instance);
        if rights.allows_any(needed) {
            return Ok(rights);
        }
        let name = instance.as_str();
        let reason = match caller.identity().filter(|identity| !identity.name().is_empty()) {
            Some(identity) => {
                let source = match identity.grant(name).map(|grant| (grant.line, grant.rights)) {
                    Some((Some(line), rights)) => {
                        format!("the rule at line {line} of the policy grants {rights}")
                    }
                    Some((None, rights)) => format!("a built-in rule grants {rights}"),
                    None => "no rule of the policy gives it rights there".to_owned(),
                };
                let needed = needed.joined(" or ");
                format!(
                    "{} lacks the permission {needed} in the instance {name:?}: {source}",
                    identity.name()
                )
            }
            None if rights.allows_any(Rights::READ) => {
                format!("this client may only read the instance {name:?}")
            }
            None => format!("this client may not use the instance {name:?}"),
        };
        self.0.audit.record_refusal(caller, needed, name, &reason);
        Err(Error::Denied(reason))
    }
}

impl GateState {
    fn new(authenticator: Authenticator, policy: impl Policy, instances: Arc<Instances>) -> Self {
        let writable = Arc::clone(&instances);
        let read_only = Instances::new(move |name| read_only(instances.get(name)));
        let policy = Box::new(policy);
        let leased_inputs = InputsCache::new();
        Self {
            authenticator,
            policy,
            audit: Audit::default(),
            node: None,
            writable,
            read_only,
            leased_inputs,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::fmt;

    use bbb_digest::{Digest, Function};
    use bbb_dyn_async::dyn_async;
    use bbb_store::{
        Blob, Namespace, ReadOptions, Record, Source, TreeCache, Trees, conformance::MemoryRecords,
    };
    use futures::{StreamExt as _, executor::block_on, stream};

    use super::*;

    /// A store that accepts every write and has nothing.
    #[derive(Debug)]
    struct Sink;

    #[dyn_async]
    impl Cas for Sink {
        async fn get(&self, digest: Digest, _: ReadOptions) -> Result<Blob> {
            Err(Error::Missing(digest))
        }

        async fn put(&self, _: Digest, _: Source) -> Result<()> {
            Ok(())
        }

        async fn find_missing(&self, digests: &[Digest]) -> Result<Vec<Digest>> {
            Ok(digests.to_vec())
        }
    }

    #[dyn_async]
    impl ActionCache for Sink {
        async fn get(&self, _: Digest) -> Result<Option<Arc<ActionResult>>> {
            Ok(None)
        }

        async fn put(&self, _: Digest, _: ActionResult) -> Result<()> {
            Ok(())
        }
    }

    impl fmt::Display for Sink {
        fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("sink")
        }
    }

    fn sinks() -> Arc<Instances> {
        Arc::new(Instances::new(|name| {
            let trees = Trees::new(name.clone(), Arc::new(Sink), Arc::new(TreeCache::new(0)));
            Stores {
                cas: Arc::new(Sink),
                action_cache: Arc::new(Sink),
                records: Arc::new(MemoryRecords::default()),
                trees: Arc::new(trees),
            }
        }))
    }

    /// A gate, and a writer, a reader and a client with a wrong header.
    fn gate_and_callers() -> (Gate, [Caller; 3]) {
        let rules = AccessRules {
            writers: vec!["x-key=write".parse().unwrap()],
            readers: vec!["x-key=read".parse().unwrap()],
            ..AccessRules::default()
        };
        let gate = Gate::new(rules, sinks());
        let callers = ["write", "read", "wrong"].map(|value| {
            let header = ("x-key".parse().unwrap(), value.parse().unwrap());
            let (headers, client) = (HeaderMap::from_iter([header]), Default::default());
            block_on(gate.authenticator().authenticate(&headers, &client)).unwrap()
        });
        (gate, callers)
    }

    fn is_denied<T>(result: Result<T>) -> bool {
        matches!(result, Err(Error::Denied(_)))
    }

    fn denied_writes(stores: &Stores) -> [bool; 5] {
        let digest = Digest::empty(Function::Sha256);
        let (records, name) = (&stores.records, &digest.into());
        [
            block_on(records.put(Namespace::Assets, name, Record::default())),
            block_on(records.delete(Namespace::Assets, name)),
            block_on(stores.cas.put(digest, Vec::new().into())),
            block_on(stores.cas.put_verified(digest, stream::empty().boxed())),
            block_on(stores.action_cache.put(digest, ActionResult::default())),
        ]
        .map(is_denied)
    }

    #[test]
    fn the_rights_decide_between_stores_read_only_stores_and_a_refusal() {
        let (gate, [writer, reader, unknown]) = gate_and_callers();
        let instance = InstanceName::default();
        assert_eq!(denied_writes(&gate.stores(&writer, &instance).unwrap()), [false; 5]);
        let stores = gate.stores(&reader, &instance).unwrap();
        assert_eq!(denied_writes(&stores), [true; 5]);
        assert!(!stores.cas.verifies_reads(), "the layer promises more than its store");
        let digest = Digest::of(Function::Sha256, b"x");
        assert_eq!(block_on(stores.cas.find_missing(&[digest])).unwrap(), [digest]);
        let refusal = |caller| gate.stores_for(caller, &instance, Rights::STORE_BLOBS).unwrap_err();
        assert_matches!(refusal(&reader), Error::Denied(why) if why.contains("may only read"));
        assert_matches!(refusal(&unknown), Error::Denied(why) if why.contains("may not use"));
        assert!(is_denied(gate.stores(&unknown, &instance)));
        assert!(is_denied(gate.cas_for_splitting(&unknown, &instance)));
    }

    #[test]
    fn the_read_only_layer_is_not_built_for_each_call() {
        let (gate, [_, reader, _]) = gate_and_callers();
        let cas = || gate.stores(&reader, &InstanceName::default()).unwrap().cas;
        assert!(Arc::ptr_eq(&cas(), &cas()));
    }

    #[test]
    fn the_stores_for_nodes_refuse_every_client() {
        let gate = Gate::for_nodes(sinks());
        let instance = InstanceName::default();
        assert!(gate.stores_for(&Caller::NODE, &instance, Rights::UPLOAD).is_ok());
        assert_eq!(gate.policy().rights_anywhere(&Caller::NODE), Rights::ALL);
        assert!(
            gate_and_callers().1.iter().all(|client| is_denied(gate.stores(client, &instance)))
        );
    }
}
