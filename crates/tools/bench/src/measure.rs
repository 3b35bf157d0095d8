//! What the load generator measures: latencies, and the CPU time and memory of processes.

mod histogram;
mod procfs;

pub(crate) use histogram::Histogram;
pub(crate) use procfs::{CpuTimes, CpuUsed, Memory, machine_busy, own_cpu};

/// The median of `values`: the mean of the middle two when their number is even, `None` when there
/// are none.
pub(crate) fn median(values: impl IntoIterator<Item = f64>) -> Option<f64> {
    let mut values: Vec<f64> = values.into_iter().collect();
    values.sort_by(f64::total_cmp);
    let upper = *values.get(values.len() / 2)?;
    let lower = *values.get(values.len().saturating_sub(1) / 2)?;
    Some(f64::midpoint(lower, upper))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn medians() {
        assert_eq!(median([]), None);
        assert_eq!(median([3.0]), Some(3.0));
        assert_eq!(median([9.0, 1.0, 3.0]), Some(3.0));
        assert_eq!(median([4.0, 1.0, 2.0, 100.0]), Some(3.0));
    }
}
