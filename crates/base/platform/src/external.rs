//! The properties that route actions to external workers, or keep them away. Nodes set them from
//! the policy file.

use crate::{
    internal::{ADMITTED_BY, DEDICATED, WRONG_DEFAULT_IMAGE},
    matching::{Routing, original_property, routing},
    names::{IMAGE, OS_FAMILY, POOL, WORKER},
};

/// Every external worker offers this pair, and an action that must not run on a node's own worker
/// requires it.
pub const EXTERNAL: (&str, &str) = ("bbb-workers", "external");

/// Why a worker with the properties `offered` declines an action although it may satisfy all that
/// is `required`: a clause whose subject is "it".
pub fn refusal_reason<'a>(
    offered: impl Iterator<Item = (&'a str, &'a str)> + Clone,
    required: impl Iterator<Item = (&'a str, &'a str)> + Clone,
) -> Option<&'static str> {
    let names_any_of = |names: &[&str]| {
        required.clone().any(|(name, value)| {
            names.iter().any(|it| name.eq_ignore_ascii_case(it))
                && routing(name, value) == Routing::Required
        })
    };
    if offered.clone().any(|pair| pair == DEDICATED) && !names_any_of(&[POOL, WORKER]) {
        return Some("it has --pool, and the action names no Pool");
    }
    if !offered.clone().any(|pair| pair == EXTERNAL) {
        return None;
    }
    let mut rules = offered.clone().filter(|(name, _)| *name == ADMITTED_BY);
    if rules.any(|rule| !required.clone().any(|pair| pair == rule)) {
        return Some("its rule in the policy does not admit the action's instance, scope or pool");
    }
    if offered.clone().any(|pair| pair == WRONG_DEFAULT_IMAGE)
        && !required.clone().any(|pair| original_property(pair).0.eq_ignore_ascii_case(IMAGE))
    {
        return Some("its --default_image is not that of its node, and the action names no image");
    }
    let mut systems = offered.filter(|(name, _)| name.eq_ignore_ascii_case(OS_FAMILY));
    (systems.any(|(_, system)| !system.eq_ignore_ascii_case("linux"))
        && !names_any_of(&[OS_FAMILY, POOL, WORKER]))
    .then_some("it does not run Linux, and the action names no OSFamily, Pool or worker-name")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn declines(offered: &[(&str, &str)], required: &[(&str, &str)]) -> bool {
        refusal_reason(offered.iter().copied(), required.iter().copied()).is_some()
    }

    #[test]
    fn a_restricted_worker_takes_only_what_its_rule_admits() {
        let worker = [EXTERNAL, (ADMITTED_BY, "a")];
        assert!(!declines(&worker, &[(ADMITTED_BY, "a"), (ADMITTED_BY, "b")]));
        assert!(declines(&worker, &[(ADMITTED_BY, "b")]));
        assert!(declines(&worker, &[]));
        assert!(!declines(&[EXTERNAL], &[(ADMITTED_BY, "b")]));
    }

    #[test]
    fn a_mac_takes_only_actions_that_ask_for_it() {
        let mac = [EXTERNAL, (OS_FAMILY, "macos")];
        for named in [("osfamily", "macos"), ("Pool", "macs"), (WORKER, "one@worker/macs")] {
            assert!(!declines(&mac, &[named]), "{named:?}");
        }
        for unnamed in [("Arch", "arm64"), ("Pool", "default"), (WORKER, "any"), EXTERNAL] {
            assert!(declines(&mac, &[unnamed]), "{unnamed:?}");
        }
        assert!(!declines(&[EXTERNAL, (OS_FAMILY, "Linux")], &[]));
        // A member's operator may label it in any way.
        assert!(!declines(&[(OS_FAMILY, "windows")], &[]));
    }
}
