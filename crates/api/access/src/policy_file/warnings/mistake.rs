//! The result type of the lint checks for a policy file.

/// The `what` and the `fix` of a [`PolicyWarning`](crate::PolicyWarning), before its line is added.
pub(super) type Mistake = (String, &'static str);
