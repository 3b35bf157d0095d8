//! A stub that denies all access to action results and records, for [`Stores`](crate::Stores) whose
//! user may access only blobs.

use std::{fmt, sync::Arc};

use bbb_digest::Digest;
use bbb_dyn_async::dyn_async;

use crate::{ActionCache, ActionResult, Error, Records, Result, Section};

/// Results and records that can be neither read nor written.
#[derive(Debug)]
pub struct DenyAll;

fn denied<T>() -> Result<T> {
    Err(Error::Denied("these stores give access only to blobs".to_owned()))
}

#[dyn_async]
impl ActionCache for DenyAll {
    async fn get(&self, _: Digest) -> Result<Option<Arc<ActionResult>>> {
        denied()
    }

    async fn put(&self, _: Digest, _: ActionResult) -> Result<()> {
        denied()
    }
}

#[dyn_async]
impl Records for DenyAll {
    async fn get_message(&self, _: Section, _: Digest) -> Result<Option<Arc<ActionResult>>> {
        denied()
    }

    async fn put_message(&self, _: Section, _: Digest, _: ActionResult) -> Result<()> {
        denied()
    }

    async fn delete_message(&self, _: Section, _: Digest) -> Result<()> {
        denied()
    }
}

impl fmt::Display for DenyAll {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("closed")
    }
}
