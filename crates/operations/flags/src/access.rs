//! Validates the flags for client authentication and permissions: shared-secret headers, mTLS
//! writers, `--allow_anyone` and `--policy`. Also `--recheck_every`, whose default depends on them.

use std::path::PathBuf;

use bbb_access::PolicyFile;

use super::{
    error::FlagError,
    raw::Flags,
    values::{RequiredHeader, WebUiMode},
};

const DEFAULT_RECHECK_EVERY: usize = 100;

/// The access rules for clients; see [`bbb_access::AccessRules`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AccessFlags {
    /// Whether a client that the port accepts needs no token (`--allow_anyone`, `--tls_client_ca`).
    pub allows_anyone: bool,
    /// Headers with which a client may do everything (`--required_header`).
    pub writers: Vec<RequiredHeader>,
    /// Headers with which a client may only read (`--read_only_header`).
    pub readers: Vec<RequiredHeader>,
    /// Whether clients without a valid header may read (`--anonymous_reads`).
    pub anonymous_reads: bool,
    /// Common names or `PREFIX*` of the client certificates that may write; if empty, all may
    /// (`--tls_writer`).
    pub certificate_writers: Vec<String>,
    /// The policy file (`--policy`). It is read when the node starts.
    pub policy: Option<PathBuf>,
    /// One in this many cache hits, reused results and results of persistent workers is checked by
    /// running its action again; 0 for none (`--recheck_every`).
    pub recheck_every: usize,
}

impl AccessFlags {
    pub(super) fn parse(flags: &Flags) -> Result<Self, FlagError> {
        // Rechecks are on by default with a policy file, and with the shortcuts whose results
        // they verify.
        let rechecks = flags.policy.is_some()
            || flags.persistent_workers > 0
            || flags.reuse.is_some()
            || !flags.sandbox_cache.is_empty();
        let default_recheck = if rechecks { DEFAULT_RECHECK_EVERY } else { 0 };
        let access = Self {
            allows_anyone: flags.allow_anyone || flags.tls_client_ca.is_some(),
            writers: flags.required_header.clone(),
            readers: flags.read_only_header.clone(),
            anonymous_reads: flags.anonymous_reads,
            certificate_writers: flags
                .tls_writer
                .iter()
                .map(|name| name.trim().to_owned())
                .collect(),
            policy: flags.policy.as_deref().map(|path| path.trim().into()),
            recheck_every: flags.recheck_every.unwrap_or(default_recheck),
        };
        access.check(flags)?;
        Ok(access)
    }

    /// Refuses flags that contradict each other.
    fn check(&self, flags: &Flags) -> Result<(), FlagError> {
        let refuse = |what: &str| Err(FlagError::Contradiction(what.to_owned()));
        if flags.allow_anyone && (self.needs_credential() || flags.tls_client_ca.is_some()) {
            return refuse(
                "--allow_anyone asks for no credentials: leave it out, or --policy, --required_header and --tls_client_ca",
            );
        }
        let opens_pages = flags.pages == WebUiMode::Open;
        if self.policy.is_some()
            && (self.anonymous_reads || opens_pages || !self.certificate_writers.is_empty())
        {
            return refuse(
                "--policy takes the place of --anonymous_reads, --pages=open and --tls_writer: write a rule with anyone = true or certificate = \"NAME\"",
            );
        }
        if self.writers.is_empty() && (self.anonymous_reads || !self.readers.is_empty()) {
            return refuse(
                "--read_only_header and --anonymous_reads need --required_header, which says who may write",
            );
        }
        if self.readers.iter().any(|header| self.writers.contains(header)) {
            return refuse("--read_only_header and --required_header have the same value: use two");
        }
        if !self.certificate_writers.is_empty() && flags.tls_client_ca.is_none() {
            return refuse(
                "--tls_writer needs --tls_client_ca: without it clients show no certificate",
            );
        }
        Ok(())
    }

    /// The first `--required_header`, which setup instructions name and `doctor` sends.
    pub fn header(&self) -> Option<&RequiredHeader> {
        self.writers.first()
    }

    /// Whether nothing is set, so that the node serves its own machine and the holders of tokens.
    pub fn is_default(&self) -> bool {
        !self.allows_anyone && !self.needs_credential()
    }

    /// Whether every client needs a header or a token to write.
    pub fn needs_credential(&self) -> bool {
        self.header().is_some() || self.policy.is_some()
    }

    /// Reads the policy file, and returns whether it has a rule for external workers. Its errors
    /// are left to the start of the node and to `doctor`.
    pub fn admits_workers(&self) -> bool {
        let bytes = self.policy.as_ref().and_then(|path| std::fs::read(path).ok());
        bytes.is_some_and(|bytes| {
            PolicyFile::parse(&bytes).is_ok_and(|policy| policy.admits_workers())
        })
    }

    /// The name of the header that build tools send, and what its value is.
    pub fn client_header(&self) -> Option<(&str, &'static str)> {
        if self.policy.is_some() || self.is_default() {
            return Some((bbb_access::TOKEN_HEADER, "a token"));
        }
        self.header().map(|header| (&*header.name, "the value of --required_header"))
    }

    /// All valid headers, those of writers first.
    pub fn headers(&self) -> impl Iterator<Item = &RequiredHeader> {
        self.writers.iter().chain(&self.readers)
    }
}
