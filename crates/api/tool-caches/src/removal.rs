//! Handles an administrator's DELETE, which removes a bad cache entry for all clients and scopes,
//! and records that in the audit log.

use axum::response::Response;
use bbb_access::{Removals, Rights};
use bbb_digest::Digest;
use bbb_rows::AuditEvent;
use http::StatusCode;

use crate::{
    context::RequestContext,
    entry::record_name,
    error::{Error, Result, plain_text},
};

impl RequestContext<'_> {
    /// Answers DELETE of the entry `key`.
    pub(crate) async fn remove(&mut self, key: &str) -> Result<Response> {
        if key.is_empty() {
            return Err(Error::NoRoute);
        }
        self.remove_results(&[record_name(self.tool, key).key()]).await
    }

    /// Answers DELETE of an entry that may be stored under any of `keys`.
    pub(crate) async fn remove_results(&mut self, keys: &[Digest]) -> Result<Response> {
        let gate = &self.settings.gate;
        gate.authorize(&self.caller, &self.instance, Rights::ADMIN)?;
        let removals = self.removals()?;
        let mut was_shared = false;
        for key in keys {
            was_shared |= removals.remove(*key).await?;
        }
        // The path names the tool, the instance and the key. The query is needed too, for
        // Turborepo's team.
        let target = self.head.uri.path_and_query().map_or("", |it| it.as_str());
        let detail = format!("removed the entry {target}");
        gate.audit().record(&self.caller, AuditEvent::Distrust, &detail).await;
        let text = if was_shared {
            "removed the entry, also from all scopes"
        } else {
            "found no shared entry with this key; if scopes had one, it is removed"
        };
        Ok(plain_text(StatusCode::OK, text))
    }

    pub(crate) fn is_administrator(&self) -> bool {
        self.settings.gate.policy().rights(&self.caller, &self.instance).allows_any(Rights::ADMIN)
    }

    pub(crate) fn removals(&self) -> Result<Removals> {
        Ok(self.settings.gate.removals(&self.caller, &self.instance)?)
    }
}
