//! Chooses the CPUs of an action that has a CPU limit.
//!
//! `nproc` and language runtimes size their thread pools by the affinity mask. With a quota alone
//! they would start one thread for each CPU of the machine and then be throttled.

use rustix::thread::CpuSet;

/// The CPUs of one action.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Affinity {
    cpus: Vec<usize>,
    /// The action's share of each of `cpus`, in thousandths.
    load: u32,
}

impl Affinity {
    /// Chooses `thousandths / 1000` CPUs, rounded up: those least reserved by the `running`
    /// actions. `None` if this process cannot read its own mask.
    pub(crate) fn choose<'a>(
        thousandths: u32,
        running: impl Iterator<Item = &'a Self>,
    ) -> Option<Self> {
        let own = rustix::thread::sched_getaffinity(None).ok()?;
        let mut allowed: Vec<_> = (0..CpuSet::MAX_CPU).filter(|cpu| own.is_set(*cpu)).collect();
        // Ties go to the current CPU, so that several nodes on one machine do not all start at
        // CPU 0.
        let current = rustix::thread::sched_getcpu();
        allowed.sort_by_key(|cpu| *cpu < current);
        Some(Self::least_loaded(allowed, thousandths, running))
    }

    /// The mask for `sched_setaffinity(2)`.
    pub(crate) fn mask(&self) -> CpuSet {
        let mut mask = CpuSet::new();
        self.cpus.iter().for_each(|cpu| mask.set(*cpu));
        mask
    }

    fn least_loaded<'a>(
        mut cpus: Vec<usize>,
        thousandths: u32,
        running: impl Iterator<Item = &'a Self>,
    ) -> Self {
        let mut loads = vec![0; CpuSet::MAX_CPU];
        for other in running {
            other.cpus.iter().for_each(|cpu| loads[*cpu] += other.load);
        }
        let count = thousandths.div_ceil(1000).max(1);
        cpus.sort_by_key(|cpu| loads[*cpu]);
        cpus.truncate(count as usize);
        Affinity { cpus, load: thousandths / count }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chooses_the_least_reserved_cpus() {
        let mut running = Vec::new();
        // Earlier choices stay reserved. Before the last step, CPUs 2, 3, 6 and 7 have 750, 750,
        // 1000 and 400.
        let steps: [(u32, &[usize]); 5] =
            [(1500, &[2, 3]), (1000, &[6]), (200, &[7]), (200, &[7]), (u32::MAX, &[7, 2, 3, 6])];
        for (thousandths, expected) in steps {
            let chosen = Affinity::least_loaded(vec![2, 3, 6, 7], thousandths, running.iter());
            assert_eq!(chosen.cpus, expected, "{thousandths}");
            running.push(chosen);
        }
    }
}
