//! The progress updates and the final report that both bucket formats produce for the commands
//! `bucket check` and `bucket upgrade`.

/// The most problems that a report lists.
const MAX_PROBLEMS: usize = 1000;

/// How far a command has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MaintenanceProgress {
    /// A check reads packs, or objects of format 1.
    Reading {
        /// The bytes verified so far.
        done_bytes: u64,
        /// The bytes to verify in total.
        total_bytes: u64,
    },
    /// An upgrade adds the objects of format 1 to the index.
    Importing {
        /// How many it has added.
        objects: u64,
    },
}

/// The outcome of a check.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CheckReport {
    /// How many packs and objects of format 1 were read.
    pub objects: u64,
    /// Their total size.
    pub bytes: u64,
    /// How many blobs, chunks and records the index lists.
    pub entries: u64,
    /// What is damaged, one line for each.
    pub problems: Vec<String>,
    /// How many problems there are, also beyond those that are listed.
    pub problem_count: u64,
    /// Whether the index was rebuilt.
    pub is_repaired: bool,
}

impl CheckReport {
    /// Adds a problem.
    pub fn add_problem(&mut self, problem: String) {
        self.problem_count += 1;
        if self.problems.len() < MAX_PROBLEMS {
            self.problems.push(problem);
        }
    }
}
