//! [`InstanceSet`]: the REAPI instances for which a caller has a permission. The row index filters
//! queries by it and build events store it, without depending on the policy file.

use serde::{Deserialize, Serialize};

/// Patterns of instance names, each of which includes (`true`) or excludes (`false`) the names that
/// it matches. The first that matches a name decides.
///
/// A pattern is a whole name, or the start of names followed by `*`. The default is the empty set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct InstanceSet(pub Vec<(String, bool)>);

impl InstanceSet {
    /// All instances.
    pub fn all() -> Self {
        Self(vec![("*".to_owned(), true)])
    }

    /// Whether `pattern` matches the name `instance`.
    pub fn matches(pattern: &str, instance: &str) -> bool {
        pattern.strip_suffix('*').map_or(pattern == instance, |start| instance.starts_with(start))
    }

    /// Whether the set has `instance`.
    pub fn contains(&self, instance: &str) -> bool {
        let first = self.0.iter().find(|(pattern, _)| Self::matches(pattern, instance));
        first.is_some_and(|(_, includes)| *includes)
    }

    /// Some name in the set: the first pattern whose own text, taken as a name, is in the set.
    pub fn example(&self) -> Option<&str> {
        self.0.iter().map(|(pattern, _)| &**pattern).find(|pattern| self.contains(pattern))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_matching_pattern_decides() {
        let set = InstanceSet(vec![("a/secret".into(), false), ("a/*".into(), true)]);
        assert_eq!(
            ["a/x", "a/secret", "a", ""].map(|it| set.contains(it)),
            [true, false, false, false]
        );
        assert_eq!(set.example(), Some("a/*"));
        assert!(InstanceSet::all().contains("") && !InstanceSet::default().contains(""));
    }
}
