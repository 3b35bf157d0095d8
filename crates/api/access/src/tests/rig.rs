//! A gate with a policy file, in front of stores in memory.

use std::{sync::Arc, time::Duration};

use bbb_digest::InstanceName;
use bbb_lifecycle::TaskGroup;
use bbb_store::{Instances, Stores, conformance::MemoryCas};
use bbb_telemetry::Client;
use http::HeaderMap;
use object_store::{ObjectStore, memory::InMemory};
use tempfile::NamedTempFile;

use crate::{AccessRules, Audit, Caller, Error, Gate, Identities, TOKEN_HEADER};

pub(crate) struct Rig {
    pub(crate) identities: Arc<Identities>,
    pub(crate) gate: Gate,
    pub(crate) blobs: Arc<MemoryCas>,
    pub(crate) policy: NamedTempFile,
    _tasks: TaskGroup,
}

impl Rig {
    pub(crate) async fn new(policy: &str) -> Self {
        Self::on(Arc::new(InMemory::new()), policy).await
    }

    /// A node that keeps its tokens in `store`, and has `--required_header=x-key=root`.
    pub(crate) async fn on(store: Arc<dyn ObjectStore>, text: &str) -> Self {
        let policy = NamedTempFile::new().unwrap();
        std::fs::write(&policy, text).unwrap();
        let writers = vec!["x-key=root".parse().unwrap()];
        let rules =
            AccessRules { policy: Some(policy.path().into()), writers, ..Default::default() };
        Self { policy, ..Self::with(store, rules).await }
    }

    /// A node with these settings.
    pub(crate) async fn with(store: Arc<dyn ObjectStore>, rules: AccessRules) -> Self {
        let (policy, tasks) = (NamedTempFile::new().unwrap(), TaskGroup::new("test"));
        let identities = Identities::start(rules, store, None, Audit::default(), &tasks);
        let identities = identities.await.unwrap();
        let blobs = Arc::new(MemoryCas::default());
        let stores = blobs.stores();
        let instances = Arc::new(Instances::new(move |_| stores.clone()));
        let gate = Gate::for_clients("one", identities.clone(), Audit::default(), instances);
        Self { identities, gate, blobs, policy, _tasks: tasks }
    }

    /// Rewrites the file, and lets the paused clock pass several reads of it.
    pub(crate) async fn change_policy(&self, text: &str) {
        std::fs::write(&self.policy, text).unwrap();
        tokio::time::sleep(Duration::from_secs(5)).await;
    }

    pub(crate) async fn token(&self, name: &str) -> String {
        self.identities.create_token(&Caller::ANONYMOUS, name, None).await.unwrap()
    }

    pub(crate) async fn send(&self, headers: &HeaderMap) -> Result<Caller, Error> {
        self.gate.authenticator().authenticate(headers, &Client::default()).await
    }

    pub(crate) async fn name_of(&self, token: &str) -> Result<String, Error> {
        Ok(self.send(&bearing(token)).await?.name().to_owned())
    }

    /// A client with a new token of this name.
    pub(crate) async fn caller(&self, name: &str) -> Caller {
        self.send(&bearing(&self.token(name).await)).await.unwrap()
    }

    /// A browser with this session cookie.
    pub(crate) async fn visitor(&self, cookie: &str) -> Caller {
        let headers = header("cookie", &format!("bbb_session={cookie}"));
        self.gate
            .authenticator()
            .authenticate_web_ui(&headers, &Client::default(), 0)
            .await
            .unwrap()
    }

    pub(crate) fn stores(&self, caller: &Caller) -> Stores {
        self.gate.stores(caller, &instance()).unwrap()
    }
}

/// The instance of most tests.
pub(crate) fn instance() -> InstanceName {
    "main".parse().unwrap()
}

pub(crate) fn header(name: &str, value: &str) -> HeaderMap {
    HeaderMap::from_iter([(name.parse().unwrap(), value.parse().unwrap())])
}

pub(crate) fn bearing(token: &str) -> HeaderMap {
    header(TOKEN_HEADER, token)
}

/// The message of an error.
#[track_caller]
pub(crate) fn refusal<T>(result: Result<T, impl ToString>) -> String {
    result.err().expect("a refusal").to_string()
}
