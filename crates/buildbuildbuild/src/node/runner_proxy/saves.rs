//! Finds and reports the entries of the saves of `run`, with the token of a call.

use bbb_client::{RemoteCas, is_denied};
use bbb_dyn_async::dyn_async;
use bbb_runners::{SaveEntries, SaveReport, StoredSave};
use bbb_tool_wire::{
    WireDigest,
    files::{RestoreRequest, RestoreResponse, SavedTree, SavingCall, TOOL},
};

/// The saves that the caller of one call reaches.
pub(super) struct CallerSaves(pub(super) RemoteCas);

#[dyn_async]
impl SaveEntries for CallerSaves {
    async fn refusal(&self) -> Option<String> {
        self.0.post(TOOL, "may-save", &()).await.err().filter(is_denied).map(message)
    }

    async fn find(&self, key: &str) -> Result<Option<StoredSave>, String> {
        let key = key.to_owned();
        let paths = Vec::<String>::new();
        let request = RestoreRequest { key, fallbacks: Vec::new(), paths, is_of_worker: true };
        let found = self.0.post(TOOL, "restore", &request).await.map_err(message)?;
        let found: Option<RestoreResponse<Vec<String>>> =
            serde_json::from_str(&found).map_err(|error| error.to_string())?;
        Ok(found.and_then(|RestoreResponse { latest, .. }| {
            Some(StoredSave {
                digests: [latest.root.digest().ok()?, latest.attributes?.digest().ok()?],
                content_bytes: latest.content_bytes,
                description: latest.description?,
            })
        }))
    }

    async fn report(&self, report: SaveReport) -> Result<(), String> {
        let SaveReport { key, save, action, series } = report;
        let [root, attributes] = save.digests.map(WireDigest::of);
        let saved = SavedTree {
            key,
            root,
            attributes: Some(attributes),
            // The empty path is the whole tree.
            paths: [""],
            content_bytes: save.content_bytes,
            description: Some(save.description),
            call: Some(SavingCall { action: WireDigest::of(action), series }),
        };
        self.0.post(TOOL, "save", &saved).await.map(drop).map_err(message)
    }
}

fn message(error: anyhow::Error) -> String {
    format!("{error:#}")
}
