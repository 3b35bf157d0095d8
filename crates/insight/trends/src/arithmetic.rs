//! Proportions of 64-bit sums without overflow, for all reports.

/// `amount × part / whole`; 0 if `whole` is.
pub(crate) fn scaled(amount: u64, part: u64, whole: u64) -> u64 {
    let exact = (u128::from(amount) * u128::from(part)).checked_div(whole.into());
    exact.unwrap_or(0).try_into().unwrap_or(u64::MAX)
}
