//! The generic handlers for GET, PUT and DELETE of one cache entry, which the protocols in `tools`
//! share.

use axum::response::{IntoResponse as _, Response};
use bbb_access::Rights;
use bbb_store::ActionResult;
use http::{Method, StatusCode, header};

use crate::{
    context::RequestContext,
    download::matches_tag,
    entry::{Entry, record_name},
    error::{Error, Result},
};

impl RequestContext<'_> {
    /// Answers GET and HEAD with the blob of `key`, and returns its entry too.
    pub(crate) async fn get(&mut self, key: &str) -> Result<(Response, Entry)> {
        let found = match self.find(key).await?.filter(|entry| !entry.is_tree) {
            Some(entry) => self.send(entry.digest).await.map(|response| (response, entry)),
            None => Err(Error::Missing),
        };
        if self.head.method == Method::GET {
            match &found {
                Ok((_, entry)) => self.counts.lookup(Some(entry.build_time)),
                Err(Error::Missing) => self.record_miss(record_name(self.tool, key).key()),
                Err(_) => {}
            }
        }
        found
    }

    /// Answers PUT: makes the body the blob of `key`.
    pub(crate) async fn put(&mut self, key: &str) -> Result<Response> {
        let entry = self.receive_entry(key).await?;
        self.store(key, entry).await
    }

    /// The first half of [`Self::put`]: checks the permission and the preconditions, and stores the
    /// body as a blob.
    pub(crate) async fn receive_entry(&mut self, key: &str) -> Result<Entry> {
        self.require(Rights::UPLOAD)?;
        if key.is_empty() {
            return Err(Error::NoRoute);
        }
        let required = self.header(header::IF_MATCH);
        let excluded = self.header(header::IF_NONE_MATCH);
        if required.is_some() || excluded.is_some() {
            let current = self.find(key).await?;
            let matches = |tags| current.as_ref().is_some_and(|it| matches_tag(tags, it.digest));
            if !required.is_none_or(matches) || excluded.is_some_and(matches) {
                return Err(Error::Precondition);
            }
        }
        let build_time = self.time_since_miss(record_name(self.tool, key).key());
        Ok(Entry::blob(self.receive(None).await?, build_time))
    }

    /// The second half of [`Self::put`].
    pub(crate) async fn store(&mut self, key: &str, entry: Entry) -> Result<Response> {
        self.write(key, entry).await?;
        self.counts.uploads += 1;
        Ok(StatusCode::OK.into_response())
    }

    /// Answers the DELETE that is part of a tool's protocol. Unless an administrator sends it, it
    /// acts like an upload: in a scope it hides the entry only from that scope.
    pub(crate) async fn delete(&mut self, key: &str) -> Result<Response> {
        if self.is_administrator() {
            self.remove(key).await?;
        } else {
            self.require(Rights::UPLOAD)?;
            // An empty result is a tombstone: it names no content, so lookups miss.
            self.write_result(
                record_name(self.tool, key).key(),
                ActionResult::default(),
                /* may_replace */ false,
            )
            .await?;
        }
        Ok(StatusCode::NO_CONTENT.into_response())
    }
}
