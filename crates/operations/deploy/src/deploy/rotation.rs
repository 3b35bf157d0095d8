//! `deploy --rotate`: the edits of the folder with which the cluster key and the administrator's
//! secret change under running builds. A deploy follows each. The signing key changes last, when
//! the holders of the old secrets can no longer read it through a node.
//!
//! It begins once all machines agree with the folder, so they all send with the folder's first key,
//! also after an interrupted rotation. Therefore it keeps no state.

use std::time::Duration;

use anyhow::Context as _;
use bbb_access::TokenHash;
use bbb_client::{ServerArgs, print};

use super::folder::Folder;
use crate::init::{new_secret, replace_private};

const KEY: &str = "BBB_SECRET_KEY";
const KEY_FILE: &str = "secret_key_file";
const HEADER: &str = "BBB_REQUIRED_HEADER";
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The secrets before and after a rotation.
pub(super) struct Rotation {
    /// The key with which the nodes send, and the new one.
    keys: Option<(String, String)>,
    /// All values of `--required_header`, and the new one.
    headers: Option<(Vec<String>, String)>,
}

/// A state of the folder. Nodes in one round can talk to those in the next.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Round {
    Accept,
    Use,
    Drop,
}

impl Rotation {
    pub(super) fn new(folder: &Folder) -> anyhow::Result<Self> {
        let in_file = folder.flags.secret_key_file.as_ref().map(|_| {
            let file = folder.files.get(KEY_FILE);
            let text =
                bbb_textfile::decode(file.context("the file of the cluster key is not here")?);
            let mut lines = text.lines().map(str::trim);
            let first = lines.find(|line| !line.is_empty() && !line.starts_with('#'));
            first.map(str::to_owned).context("the file of the cluster key has none")
        });
        let in_variable = folder.flags.secret_key.as_ref().and_then(|keys| keys.split(',').next());
        let key = in_file.transpose()?.or(in_variable.map(|key| key.trim().to_owned()));
        let values = folder.variables.iter().filter(|variable| variable.name.starts_with(HEADER));
        let values = Vec::from_iter(values.map(|variable| variable.value.clone()));
        // Without a policy, all builds send this header.
        let first = values.first().filter(|_| folder.flags.policy.is_some());
        let new = first
            .and_then(|header| header.split_once('='))
            .map(|header| format!("{}={}", header.0, new_secret()));
        let this = Self {
            keys: key.map(|key| (key, new_secret())),
            headers: new.map(|new| (values, new)),
        };
        anyhow::ensure!(
            this.keys.is_some() || this.headers.is_some(),
            "there is no cluster key, and no secret that only administrators use; see \
             docs/how-to/rotate-keys.md"
        );
        Ok(this)
    }

    pub(super) fn rounds(&self) -> &'static [Round] {
        if self.keys.is_some() {
            &[Round::Accept, Round::Use, Round::Drop]
        } else {
            &[Round::Accept, Round::Drop]
        }
    }

    /// Edits the folder's files.
    pub(super) fn enter(&self, round: Round, folder: &Folder) -> anyhow::Result<()> {
        let mut edits = Vec::new();
        if let Some((old, new)) = &self.keys {
            let keys = round.list(std::slice::from_ref(old), new);
            match folder.paths.get(KEY_FILE) {
                Some(path) => replace_private(path, (keys.join("\n") + "\n").as_bytes())?,
                None => edits.push((KEY.to_owned(), Some(keys.join(",")))),
            }
        }
        if let Some((old, new)) = &self.headers {
            if round != Round::Accept {
                folder.replace_admin_secret(old, new)?;
            }
            let mut values = round.list(old, new).into_iter();
            let numbered = (2..=old.len() + 1).map(|number| format!("{HEADER}_{number}"));
            let names = std::iter::once(HEADER.to_owned()).chain(numbered);
            edits.extend(names.map(|name| (name, values.next())));
        }
        folder.set_variables(&edits)
    }

    /// Also revokes the old values of `--required_header`, which a skipped machine would accept.
    pub(super) async fn replace_signing_key(&self, folder: &Folder) -> anyhow::Result<()> {
        // The folder has no client certificate.
        let (Some((old, _)), None) = (&self.headers, &folder.flags.tls_client_ca) else {
            print("The signing key stays; see docs/how-to/rotate-keys.md.\n");
            return Ok(());
        };
        let secrets = old.iter().filter_map(|header| header.split_once('='));
        let hashes = Vec::from_iter(secrets.map(|(_, value)| TokenHash::of(value).to_string()));
        let admin = ServerArgs::of_admin_file(&folder.dir)?;
        let began_ms = admin.begin_rotation(&hashes).await.context("cannot add a signing key")?;
        print("Waiting for the actions and calls that began with the old signing key.\n");
        while !admin.finish_rotation(began_ms).await.context("cannot delete the old signing key")? {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        print("The signing key is new, so all browser sessions and share links have ended.\n");
        Ok(())
    }

    pub(super) fn conclusion(&self) -> &'static str {
        match (&self.keys, &self.headers) {
            (_, None) => {
                "The cluster key is new. BBB_REQUIRED_HEADER stays, because builds use it.\n"
            }
            (None, _) => "The administrator's secret is new, and is in admin.env.\n",
            _ => {
                "The cluster key and the administrator's secret are new. The secret is in admin.env.\n"
            }
        }
    }
}

impl Round {
    pub(super) const fn purpose(self) -> &'static str {
        match self {
            Self::Accept => "the nodes learn the new secrets",
            Self::Use => "the nodes use the new secrets",
            Self::Drop => "the nodes drop the old secrets",
        }
    }

    fn list(self, old: &[String], new: &str) -> Vec<String> {
        let new = &[new.to_owned()][..];
        match self {
            Self::Accept => [old, new].concat(),
            Self::Use => [new, old].concat(),
            Self::Drop => new.to_vec(),
        }
    }
}
