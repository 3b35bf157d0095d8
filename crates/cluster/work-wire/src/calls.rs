//! Encodes the grant of a call in its submission.
//!
//! The owner and the token travel among the secrets, and the runner's key as the only input. No
//! other code knows that.

use std::{fmt, mem};

use bbb_scheduler::{CallGrant, Owner, SPARE, SubmissionKind};

use crate::proto;

/// No client can send secrets of these names, because they are no names of variables.
const OWNER_SECRET: &str = "bbb:runner";
const TOKEN_SECRET: &str = "bbb:token";

/// Adds the grant of a call to `message`.
pub(crate) fn put_kind(kind: &SubmissionKind, message: &mut proto::Submission) {
    let Some(grant) = kind.grant() else { return };
    let CallGrant { owner, runner_key, job_key, checkout, token, has_internet } =
        CallGrant::clone(grant);
    let owner = if let Owner::Caller(hash) = owner { hash } else { SPARE.to_owned() };
    let secret = |name: &str, value| proto::Secret { name: name.to_owned(), value };
    message.secrets.extend([secret(OWNER_SECRET, owner), secret(TOKEN_SECRET, token)]);
    message.inputs = vec![proto::InputPart { key: runner_key, bytes: 0 }];
    message.call = Some(proto::Call { job_key, checkout, has_internet });
}

/// Removes the grant of a call from `message`. A submission without one is an action.
pub(crate) fn take_kind(message: &mut proto::Submission) -> SubmissionKind {
    let mut take = |name| {
        let index = message.secrets.iter().position(|secret| secret.name == name)?;
        Some(message.secrets.remove(index).value)
    };
    let Some((owner, token)) = take(OWNER_SECRET).zip(take(TOKEN_SECRET)) else {
        return SubmissionKind::Action;
    };
    let owner = if owner == SPARE { Owner::Spare } else { Owner::Caller(owner) };
    let runner_key = mem::take(&mut message.inputs).first().map_or(0, |part| part.key);
    let proto::Call { job_key, checkout, has_internet } = message.call.take().unwrap_or_default();
    SubmissionKind::Call(
        CallGrant { owner, runner_key, job_key, checkout, token, has_internet }.into(),
    )
}

/// Leaves out the checkout.
impl fmt::Debug for proto::Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Call").field("job_key", &self.job_key).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use bbb_digest::{Digest, Function};
    use bbb_scheduler::{ActionKey, Submission};

    use super::*;
    use crate::read;

    fn call(job_key: u64, checkout: &str) -> Submission {
        let grant = CallGrant {
            owner: Owner::Caller("abc".into()),
            runner_key: 7,
            job_key,
            checkout: checkout.into(),
            token: "hidden token".into(),
            has_internet: true,
        };
        let key = ActionKey::new(Default::default(), Digest::of(Function::Sha256, b"a"));
        Submission {
            kind: SubmissionKind::Call(grant.into()),
            secrets: [("OWN".into(), "value".into())].into_iter().collect(),
            ..Submission::of(key)
        }
    }

    #[test]
    fn a_grant_survives_the_wire_and_its_secrets_are_not_printed() {
        let call = call(8, "hidden checkout");
        let message = proto::Submission::from(&call);
        assert!(!format!("{call:?} {message:?}").contains("hidden"));
        assert_eq!(read(message), Ok(call));
    }

    #[test]
    fn a_grant_has_the_encoding_that_the_last_release_reads() {
        let message = proto::Submission::from(&call(8, ""));
        let secrets = message.secrets.iter().map(|it| (it.name.as_str(), it.value.as_str()));
        assert!(secrets.eq([
            ("OWN", "value"),
            ("bbb:runner", "abc"),
            ("bbb:token", "hidden token")
        ]));
        assert_eq!(message.inputs, [proto::InputPart { key: 7, bytes: 0 }]);
    }
}
