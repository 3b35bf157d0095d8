//! The one way from a caller to the data of an instance, for the gRPC services and the pages.

use std::sync::Arc;

use bbb_digest::InstanceName;
use bbb_store::{Cas, Error, Instances, Result, Stores};

use crate::{
    authenticator::Authenticator,
    caller::Caller,
    policy::{NodesOnly, Policy, Role},
    read_only::read_only,
    rules::AccessRules,
};

/// Holds the stores of all instances, and gives each caller what the [`Policy`] allows. Clones share their state.
///
/// Every refusal is [`Error::Denied`].
#[derive(Clone, Debug)]
pub struct Gate(Arc<GateState>);

#[derive(Debug)]
struct GateState {
    authenticator: Authenticator,
    policy: Box<dyn Policy>,
    writable: Arc<Instances>,
    /// The same stores behind the read-only layer, which is built once for an instance and not for each call.
    read_only: Instances,
}

impl Gate {
    /// Guards `instances` as the access flags say.
    pub fn new(rules: AccessRules, instances: Arc<Instances>) -> Self {
        Self::with_policy(Authenticator::new(&rules), rules, instances)
    }

    /// Opens `instances` to other nodes and to nobody else.
    pub fn for_nodes(instances: Arc<Instances>) -> Self {
        Self::with_policy(Authenticator::default(), NodesOnly, instances)
    }

    /// Guards `instances` with any policy.
    pub fn with_policy(
        authenticator: Authenticator,
        policy: impl Policy,
        instances: Arc<Instances>,
    ) -> Self {
        let writable = Arc::clone(&instances);
        let read_only = Instances::new(move |name| read_only(instances.get(name)));
        Self(Arc::new(GateState { authenticator, policy: Box::new(policy), writable, read_only }))
    }

    /// Makes the callers that this gate judges.
    pub fn authenticator(&self) -> &Authenticator {
        &self.0.authenticator
    }

    /// The policy, for decisions that are made before an instance is known.
    pub fn policy(&self) -> &dyn Policy {
        &*self.0.policy
    }

    /// The stores of `instance`. Those of a reader refuse every write.
    ///
    /// # Errors
    /// If `caller` may not read the instance.
    pub fn stores(&self, caller: &Caller, instance: &InstanceName) -> Result<Stores> {
        if self.authorize(caller, instance, Role::Reader)? == Role::Writer {
            Ok(self.0.writable.get(instance))
        } else {
            Ok(self.0.read_only.get(instance))
        }
    }

    /// As [`Gate::stores`], for a request that is meant to write and should fail before it starts.
    ///
    /// # Errors
    /// If `caller` may not write to the instance.
    pub fn writable_stores(&self, caller: &Caller, instance: &InstanceName) -> Result<Stores> {
        self.authorize(caller, instance, Role::Writer)?;
        Ok(self.0.writable.get(instance))
    }

    /// The blobs of `instance`, writable also for a reader. Only for storing the chunks that the server cuts from a
    /// stored blob: the reader chooses none of their bytes, and cannot download the blob by chunks without them.
    ///
    /// # Errors
    /// If `caller` may not read the instance.
    pub fn cas_for_splitting(
        &self,
        caller: &Caller,
        instance: &InstanceName,
    ) -> Result<Arc<dyn Cas>> {
        self.authorize(caller, instance, Role::Reader)?;
        Ok(self.0.writable.get(instance).cas)
    }

    /// Returns the role of `caller` in `instance`. A service calls this before it hands a request to a component
    /// that has stores of its own: the scheduler, the assets or the logs.
    ///
    /// # Errors
    /// If the role is below `needed`.
    pub fn authorize(
        &self,
        caller: &Caller,
        instance: &InstanceName,
        needed: Role,
    ) -> Result<Role> {
        let role = self.0.policy.role(caller, instance);
        if role >= needed {
            return Ok(role);
        }
        let may = if role == Role::Reader { "may only read" } else { "may not use" };
        Err(Error::Denied(format!("this client {may} the instance {:?}", instance.as_str())))
    }
}

#[cfg(test)]
mod tests {
    use std::fmt;

    use async_trait::async_trait;
    use bbb_digest::{Digest, Function};
    use bbb_store::{
        ActionCache, ActionResult, Blob, Namespace, Record, Source, TreeCache, Trees, Wanted,
        conformance::MemoryRecords,
    };
    use futures::{StreamExt as _, executor::block_on, stream};
    use http::HeaderMap;

    use super::*;

    /// A store that accepts every write and has nothing.
    #[derive(Debug)]
    struct Sink;

    #[async_trait]
    impl Cas for Sink {
        async fn get(&self, digest: Digest, _: Wanted) -> Result<Blob> {
            Err(Error::Missing(digest))
        }

        async fn put(&self, _: Digest, _: Source) -> Result<()> {
            Ok(())
        }

        async fn find_missing(&self, digests: &[Digest]) -> Result<Vec<Digest>> {
            Ok(digests.to_vec())
        }
    }

    #[async_trait]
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
            gate.authenticator().client(&HeaderMap::from_iter([header]), None)
        });
        (gate, callers)
    }

    fn is_denied<T>(result: Result<T>) -> bool {
        matches!(result, Err(Error::Denied(_)))
    }

    fn denied_writes(stores: &Stores) -> [bool; 6] {
        let digest = Digest::empty(Function::Sha256);
        let (records, name) = (&stores.records, &digest.into());
        [
            block_on(records.put(Namespace::Assets, name, Record::default())),
            block_on(records.put_if_absent(Namespace::Assets, name, Record::default())).map(drop),
            block_on(records.delete(Namespace::Assets, name)),
            block_on(stores.cas.put(digest, Vec::new().into())),
            block_on(stores.cas.put_verified(digest, stream::empty().boxed())),
            block_on(stores.action_cache.put(digest, ActionResult::default())),
        ]
        .map(is_denied)
    }

    #[test]
    fn the_role_decides_between_stores_read_only_stores_and_a_refusal() {
        let (gate, [writer, reader, unknown]) = gate_and_callers();
        let instance = InstanceName::default();
        assert_eq!(denied_writes(&gate.stores(&writer, &instance).unwrap()), [false; 6]);
        let stores = gate.stores(&reader, &instance).unwrap();
        assert_eq!(denied_writes(&stores), [true; 6]);
        let digest = Digest::of(Function::Sha256, b"x");
        assert_eq!(block_on(stores.cas.find_missing(&[digest])).unwrap(), [digest]);
        assert!(is_denied(gate.writable_stores(&reader, &instance)));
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
        assert!(gate.writable_stores(&Caller::NODE, &instance).is_ok());
        assert!(
            gate_and_callers().1.iter().all(|client| is_denied(gate.stores(client, &instance)))
        );
    }
}
