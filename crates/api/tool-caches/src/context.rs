//! The context of one authenticated HTTP request, which every tool's handler receives. This file
//! has its cache lookups, writes and permission check; `methods`, `download`, `upload` and
//! `removal` add further methods.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use axum::body::Body;
use bbb_access::{Caller, Operation, OutageGuard, Rights};
use bbb_digest::{Digest, InstanceName};
use bbb_store::{ActionResult, Stores};
use bbb_sync::Budget;
use http::{header, request::Parts};
use quick_cache::sync::Cache;

use crate::{
    entry::{Entry, record_name},
    error::{Error, Result},
    settings::Settings,
    usage::UsageCounts,
};

/// An upload later than this after a miss is unrelated to it, so the gap does not count as build
/// time.
const MAX_BUILD_TIME: Duration = Duration::from_hours(2);

/// A request of a caller who may read the instance, or a DELETE of its administrator.
pub(crate) struct RequestContext<'a> {
    pub(crate) settings: &'a Settings,
    /// Fails storage calls quickly while the bucket is down.
    pub(crate) outage: &'a OutageGuard,
    /// When each key was last missed on this node.
    pub(crate) misses: &'a Cache<Digest, Instant>,
    /// Limits the buffer memory of the uploads that are moving from a scratch file into the stores.
    pub(crate) store_buffers: &'a Budget,
    /// The name of the tool.
    pub(crate) tool: &'static str,
    /// The path after the tool and the instance.
    pub(crate) key: &'a str,
    pub(crate) head: &'a Parts,
    /// `None` once a handler has begun to read the body.
    pub(crate) body: &'a mut Option<Body>,
    pub(crate) caller: Caller,
    pub(crate) instance: InstanceName,
    /// The instance's stores, confined to the caller's scope.
    pub(crate) stores: Stores,
    pub(crate) counts: UsageCounts,
}

// A method that waits takes `&mut self`, because a body cannot be shared between threads.
impl<'a> RequestContext<'a> {
    /// The value of a header, if it is text.
    pub(crate) fn header(&self, name: impl header::AsHeaderName) -> Option<&'a str> {
        self.head.headers.get(name)?.to_str().ok()
    }

    /// Looks up `key` without counting a hit or miss. The future does not borrow the request, so
    /// several can run at once.
    pub(crate) fn find(&self, key: &str) -> impl Future<Output = Result<Option<Entry>>> + use<> {
        let lookup = self.find_result(record_name(self.tool, key).key());
        async move { Ok(lookup.await?.and_then(|result| Entry::of(&result))) }
    }

    /// As [`Self::find`], for the stored result.
    pub(crate) fn find_result(
        &self,
        key: Digest,
    ) -> impl Future<Output = Result<Option<Arc<ActionResult>>>> + use<> {
        let results = self.stores.action_cache.clone();
        let outage = self.outage.clone();
        async move { Ok(outage.run(Operation::Lookup, results.get(key)).await??) }
    }

    /// Stores an entry without counting an upload. Its content must already be in the CAS.
    pub(crate) fn write(
        &self,
        key: &str,
        entry: Entry,
    ) -> impl Future<Output = Result<()>> + use<> {
        let name = record_name(self.tool, key);
        self.write_result(name.key(), entry.into_result(&name), /* may_replace */ false)
    }

    /// Stores a result with the caller as its writer; see [`bbb_store::Provenance::may_replace`].
    pub(crate) fn write_result(
        &self,
        key: Digest,
        mut result: ActionResult,
        may_replace: bool,
    ) -> impl Future<Output = Result<()>> + use<> {
        self.settings.gate.attach_provenance(
            &self.caller,
            &self.instance,
            "",
            may_replace,
            &mut result,
        );
        let results = self.stores.action_cache.clone();
        let outage = self.outage.clone();
        async move { Ok(outage.run(Operation::Write, results.put(key, result)).await??) }
    }

    /// Refuses an upload before its body is read, unless the caller has one of `needed`.
    pub(crate) fn require(&mut self, needed: Rights) -> Result<()> {
        let settings = self.settings;
        let allowed = match settings.gate.authorize(&self.caller, &self.instance, needed) {
            Ok(_) if needed == Rights::UPLOAD && !settings.client_results => Err(Error::Forbidden(
                "this server accepts results only from its workers (--client_results=false)".into(),
            )),
            allowed => allowed.map(drop).map_err(Error::from),
        };
        self.counts.refused += u64::from(allowed.is_err());
        allowed
    }

    /// Counts a miss, and records its time for [`Self::time_since_miss`].
    pub(crate) fn record_miss(&mut self, key: Digest) {
        self.counts.lookup(None);
        self.misses.insert(key, Instant::now());
    }

    /// Estimates an entry's build time, because a tool builds between its miss and its upload. Zero
    /// if this node saw no miss.
    pub(crate) fn time_since_miss(&self, key: Digest) -> Duration {
        let time = self.misses.remove(&key).map(|(_, missed_at)| missed_at.elapsed());
        time.filter(|time| *time < MAX_BUILD_TIME).unwrap_or_default()
    }
}
