//! The ids of one operation. Each submitter of a merged operation may use its own id for it.

use crate::{Absence, OperationId};

/// One id of an operation, with the state of its submitter.
#[derive(Clone, Copy, Debug)]
struct SubmitterId {
    id: OperationId,
    /// `None` while it has a watcher.
    absence: Option<Absence>,
    /// Whether to forget this id as soon as the operation has ended.
    forget: bool,
}

impl SubmitterId {
    fn new(id: OperationId, watched: bool) -> Self {
        Self { id, absence: (!watched).then_some(Absence::MayReturn), forget: false }
    }
}

/// The ids of one operation. Never empty.
#[derive(Debug)]
pub(super) struct OperationIds {
    first: SubmitterId,
    further: Vec<SubmitterId>,
}

impl OperationIds {
    pub(super) fn new(id: OperationId, watched: bool) -> Self {
        Self { first: SubmitterId::new(id, watched), further: Vec::new() }
    }

    /// The id that is sent to workers.
    pub(super) fn first(&self) -> OperationId {
        self.first.id
    }

    pub(super) fn len(&self) -> usize {
        self.further.len() + 1
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = OperationId> {
        self.entries().map(|entry| entry.id)
    }

    /// Adds an id, which must not be present yet.
    pub(super) fn add(&mut self, id: OperationId, watched: bool) {
        self.further.push(SubmitterId::new(id, watched));
    }

    /// Whether the operation is watched under any of its ids.
    pub(super) fn are_watched(&self) -> bool {
        self.entries().any(|entry| entry.absence.is_none())
    }

    /// Whether the clients of all ids have left.
    pub(super) fn have_left(&self) -> bool {
        self.entries().all(|entry| entry.absence == Some(Absence::Left))
    }

    pub(super) fn set_absence(&mut self, id: OperationId, absence: Option<Absence>) {
        if let Some(entry) = self.find_mut(id) {
            entry.absence = absence;
        }
    }

    pub(super) fn set_forget(&mut self, id: OperationId, forget: bool) {
        if let Some(entry) = self.find_mut(id) {
            entry.forget = forget;
        }
    }

    /// The ids to forget when the operation ends.
    pub(super) fn forgotten(&self) -> impl Iterator<Item = OperationId> {
        self.entries().filter(|entry| entry.forget).map(|entry| entry.id)
    }

    /// Removes an id, unless it is the only one.
    pub(super) fn remove(&mut self, id: OperationId) {
        if self.first.id == id && !self.further.is_empty() {
            self.first = self.further.remove(0);
        } else {
            self.further.retain(|entry| entry.id != id);
        }
    }

    fn entries(&self) -> impl Iterator<Item = &SubmitterId> {
        std::iter::once(&self.first).chain(&self.further)
    }

    fn find_mut(&mut self, id: OperationId) -> Option<&mut SubmitterId> {
        std::iter::once(&mut self.first).chain(&mut self.further).find(|entry| entry.id == id)
    }
}
