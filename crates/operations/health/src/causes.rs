//! Keeps the text of a finding short when many machines have it.

/// How many nodes a title names.
pub(super) const MAX_NAMED: usize = 3;

/// Several causes as one, or `None` if there is none.
pub(super) fn joined(causes: impl Iterator<Item = String>) -> Option<String> {
    causes.reduce(|all, one| format!("{all}; {one}"))
}
