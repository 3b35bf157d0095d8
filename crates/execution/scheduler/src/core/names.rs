//! The ids of one operation. Each submitter of a merged operation may use its own id for it.

use crate::{Absence, OperationId};

/// One id of an operation, with the state of its submitter.
#[derive(Clone, Copy, Debug)]
struct Name {
    id: OperationId,
    /// `None` while it has a watcher.
    absence: Option<Absence>,
    /// Whether to forget this id as soon as the operation has ended.
    forget: bool,
}

impl Name {
    fn new(id: OperationId, watched: bool) -> Self {
        Self { id, absence: (!watched).then_some(Absence::MayReturn), forget: false }
    }
}

/// The ids of one operation. Never empty.
#[derive(Debug)]
pub(super) struct Names {
    first: Name,
    further: Vec<Name>,
}

impl Names {
    pub(super) fn new(id: OperationId, watched: bool) -> Self {
        Self { first: Name::new(id, watched), further: Vec::new() }
    }

    /// The id that is sent to workers.
    pub(super) fn first(&self) -> OperationId {
        self.first.id
    }

    pub(super) fn len(&self) -> usize {
        self.further.len() + 1
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = OperationId> {
        self.each().map(|name| name.id)
    }

    /// Adds an id, which must not be present yet.
    pub(super) fn add(&mut self, id: OperationId, watched: bool) {
        self.further.push(Name::new(id, watched));
    }

    /// Whether the operation is watched under any of its ids.
    pub(super) fn are_watched(&self) -> bool {
        self.each().any(|name| name.absence.is_none())
    }

    /// Whether the clients of all ids have left.
    pub(super) fn have_left(&self) -> bool {
        self.each().all(|name| name.absence == Some(Absence::Left))
    }

    pub(super) fn set_absence(&mut self, id: OperationId, absence: Option<Absence>) {
        if let Some(name) = self.named(id) {
            name.absence = absence;
        }
    }

    pub(super) fn set_forget(&mut self, id: OperationId, forget: bool) {
        if let Some(name) = self.named(id) {
            name.forget = forget;
        }
    }

    /// The ids to forget when the operation ends.
    pub(super) fn forgotten(&self) -> impl Iterator<Item = OperationId> {
        self.each().filter(|name| name.forget).map(|name| name.id)
    }

    /// Removes an id, unless it is the only one.
    pub(super) fn remove(&mut self, id: OperationId) {
        if self.first.id == id && !self.further.is_empty() {
            self.first = self.further.remove(0);
        } else {
            self.further.retain(|name| name.id != id);
        }
    }

    fn each(&self) -> impl Iterator<Item = &Name> {
        std::iter::once(&self.first).chain(&self.further)
    }

    fn named(&mut self, id: OperationId) -> Option<&mut Name> {
        std::iter::once(&mut self.first).chain(&mut self.further).find(|name| name.id == id)
    }
}
