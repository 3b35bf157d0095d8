//! Reads the secrets in the headers of a request, and selects those that an action names.
//!
//! No error repeats any part of a header: after a stray comma, even a name is part of a value.

use std::collections::{BTreeMap, BTreeSet};

use base64::{
    Engine as _, alphabet,
    engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig},
};
use bbb_platform::{
    is_secret_name,
    names::{SECRET_NAMES, SECRET_VALUES},
};
use bbb_reapi::{Command, CommandKind};
use bbb_scheduler::Secrets;

const BASE64: GeneralPurpose = GeneralPurpose::new(
    &alphabet::STANDARD,
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// How many missing secrets an error names, and how much of each name.
const MAX_NAMED: usize = 16;
const MAX_QUOTED_BYTES: usize = 100;

const UNNAMED_NOTE: &str = "ran without a secret of the request: an action gets only those that \
                            its platform property env-secrets names";

/// The values that a client has sent, by name. Of equal names the last counts.
#[derive(Default)]
pub struct SentSecrets(BTreeMap<String, String>);

impl SentSecrets {
    /// Adds `NAME=VALUE,NAME=VALUE`. The error describes a valid list.
    pub fn add_unencoded(&mut self, list: &str) -> Result<(), &'static str> {
        items(list).try_for_each(|variable| self.add(variable)).ok_or(
            "must be NAME=VALUE, or several with commas between them; a value with a comma needs \
             the header that ends in -base64",
        )
    }

    /// Like [`Self::add_unencoded`], with each `NAME=VALUE` in Base64.
    pub fn add_base64(&mut self, list: &str) -> Result<(), &'static str> {
        let decode = |item| String::from_utf8(BASE64.decode(item).ok()?).ok();
        items(list).try_for_each(|item| self.add(&decode(item)?)).ok_or(
            "must be the text NAME=VALUE in Base64 on one line, or several with commas between them",
        )
    }

    fn add(&mut self, variable: &str) -> Option<()> {
        let (name, value) = variable.split_once('=')?;
        (is_secret_name(name) && !value.contains('\0'))
            .then(|| drop(self.0.insert(name.to_owned(), value.to_owned())))
    }

    /// The line for the message of an action that does not name all of these secrets. A test may
    /// skip itself without one, and pass.
    pub(super) fn unnamed_note(
        &self,
        names: &BTreeSet<String>,
        command: &Command,
    ) -> Option<&'static str> {
        let has_unnamed = self.0.keys().any(|name| !names.contains(name));
        (has_unnamed && command.kind() != CommandKind::Compiler).then_some(UNNAMED_NOTE)
    }

    /// The secrets with these names. The error names the missing ones.
    pub fn select(&self, names: &BTreeSet<String>) -> Result<Secrets, String> {
        // An empty value counts as missing. CI gives forks empty secrets, and a test that then
        // skips itself would be cached as passed.
        let value = |name| self.0.get(name).filter(|value| !value.trim().is_empty());
        let missing = names.iter().filter(|name| value(*name).is_none()).take(MAX_NAMED);
        let missing: Vec<_> =
            missing.map(|name| &name[..name.floor_char_boundary(MAX_QUOTED_BYTES)]).collect();
        if let Some(first) = missing.first() {
            return Err(format!(
                "the action names {} in {SECRET_NAMES}, and the request has no value or an empty \
                 one; Bazel sends it with \
                 --remote_exec_header=x-buildbuddy-platform.{SECRET_VALUES}={first}=VALUE",
                missing.join(", ")
            ));
        }
        Ok(names.iter().filter_map(|name| Some((name.clone(), value(name)?.clone()))).collect())
    }
}

fn items(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|item| !item.is_empty())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn an_action_gets_only_what_it_names() {
        let mut sent = SentSecrets::default();
        sent.add_unencoded("A=old, B=b=c ,EMPTY=,").unwrap();
        sent.add_unencoded("A=new,OTHER=x").unwrap();
        let select = |names: [&str; 2]| sent.select(&names.map(String::from).into());
        let expected = [("A".into(), "new".into()), ("B".into(), "b=c".into())];
        assert_eq!(select(["A", "B"]).unwrap().expose(), expected);
        assert!(select(["EMPTY", "a"]).unwrap_err().contains("names EMPTY, a in env-secrets"));
    }

    #[test]
    fn malformed_lists_are_refused() {
        for list in ["A", "=a", "A=a,b", "A B=c"] {
            assert!(SentSecrets::default().add_unencoded(list).is_err(), "{list}");
        }
        for list in ["A=a".to_owned(), BASE64.encode("A=\0"), BASE64.encode(b"A=\xff")] {
            assert!(SentSecrets::default().add_base64(&list).is_err(), "{list}");
        }
    }

    proptest! {
        #[test]
        fn base64_carries_any_text(
            variables in prop::collection::btree_map("[A-Z_]{1,3}", "[^\0]{0,9}[,=x]\n?", 0..4),
        ) {
            let encode = |(name, value)| BASE64.encode(format!("{name}={value}"));
            let mut sent = SentSecrets::default();
            sent.add_base64(&variables.iter().map(encode).collect::<Vec<_>>().join(",")).unwrap();
            let selected = sent.select(&variables.keys().cloned().collect());
            prop_assert_eq!(selected, Ok(variables.into_iter().collect()));
        }
    }
}
