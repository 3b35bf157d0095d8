//! The tasks that this node has leased to an external worker, with two proofs that the worker
//! carries for each.
//!
//! A short-lived ticket lets the worker read the task's inputs from any node. A sealed (encrypted)
//! copy of the task lets any node adopt it after a reconnect.

use std::{sync::Arc, time::Duration};

use bbb_access::{BlobKey, SealedKind, Ticket};
use bbb_logs::RelayedLogs;
use bbb_scheduler::{HeldTask, HeldTaskState, InlineBlobs, Task};
use bbb_work_wire::{id, proto, read};
use prost::Message as _;

use crate::admission::AuthenticatedWorker;

/// How long a ticket is valid, and so how long an ended lease still gives access to its inputs.
/// Other nodes add the allowed clock skew.
const TICKET_LIFETIME: Duration = Duration::from_secs(15);

/// How often tickets are renewed. The rest of their lifetime lets a worker keep reading during a
/// short disconnection.
pub(crate) const RENEW_TICKETS_EVERY: Duration = Duration::from_secs(3);

/// How long after its ticket has expired a task can be adopted. A worker retains an outcome for two
/// minutes.
const ADOPTABLE_FOR: Duration = Duration::from_secs(120);

/// A ticket with this many layers still fits the 8 KiB that nginx allows a header.
const MAX_ALLOWED_LAYERS: usize = 256;

/// A task that a worker has.
pub(crate) struct LeasedTask {
    pub(crate) task: Arc<Task>,
    /// The image layers that the task's ticket may read besides its inputs, those of the latest
    /// image first.
    image_layers: Vec<BlobKey>,
    /// The live stdout and stderr that this node serves for the worker; `None` until the command
    /// runs.
    pub(crate) logs: Option<RelayedLogs>,
    /// Whether its command has ended.
    pub(crate) is_uploading: bool,
    /// Whether the scheduler has taken the lease back. The task then gets no ticket, and its result
    /// is dropped.
    pub(crate) is_revoked: bool,
    /// Makes a stopping node wait, if the task is a call that has started.
    pub(crate) running_call: Option<bbb_port::CallGuard>,
}

impl LeasedTask {
    pub(crate) fn new(task: Task) -> Self {
        Self {
            task: Arc::new(task),
            image_layers: Vec::new(),
            logs: None,
            is_uploading: false,
            is_revoked: false,
            running_call: None,
        }
    }

    /// Restores a task that a reconnecting worker presents, which any node may have sealed. Also
    /// returns the task with its progress, for the scheduler. `None` if it is forged or too old.
    pub(crate) fn from_sealed(
        worker: &AuthenticatedWorker,
        holding: &proto::SealedHolding,
    ) -> Option<(Self, HeldTask)> {
        let AuthenticatedWorker { identities, identity, .. } = worker;
        let ticket = Ticket::verify(identities, identity, holding.ticket.as_bytes())?;
        let plain = identities.unseal(SealedKind::Task, identity, &holding.sealed_task)?;
        let task: Task = read(proto::Task::decode(&*plain).ok()?).ok()?;
        let is_current = !ticket.is_expired_for(ADOPTABLE_FOR);
        let state = HeldTaskState::Held(read(holding.progress).ok()?);
        (is_current && ticket.operation == task.operation.0).then(|| {
            (
                Self { image_layers: ticket.image_layers, ..Self::new(task.clone()) },
                HeldTask { task, state },
            )
        })
    }

    /// Adds the layers of an image to later tickets. Earlier ones stay as far as they fit, because
    /// Docker pulls several images at once.
    pub(crate) fn allow_image_layers(&mut self, image_layers: impl Iterator<Item = BlobKey>) {
        let mut earlier = std::mem::replace(&mut self.image_layers, image_layers.collect());
        earlier.retain(|layer| !self.image_layers.contains(layer));
        earlier.truncate(MAX_ALLOWED_LAYERS.saturating_sub(self.image_layers.len()));
        self.image_layers.extend(earlier);
    }

    /// A fresh ticket. `None` while this node lacks the cluster's secret, which signs tickets.
    pub(crate) fn ticket(&self, worker: &AuthenticatedWorker) -> Option<proto::LeaseTicket> {
        let key = &self.task.submission.key;
        let ticket = Ticket {
            operation: self.task.operation.0,
            instance: key.instance.clone(),
            action: key.action,
            image_layers: self.image_layers.clone(),
            expires: Ticket::expiry_after(TICKET_LIFETIME),
        };
        let ticket = ticket.issue(&worker.identities, &worker.identity)?;
        Some(proto::LeaseTicket {
            operation: id(self.task.operation),
            ticket,
            ..Default::default()
        })
    }

    /// A fresh ticket with the sealed task, which includes the client's registry credentials.
    pub(crate) fn first_ticket(&self, worker: &AuthenticatedWorker) -> Option<proto::LeaseTicket> {
        let mut task = Task::clone(&self.task);
        task.submission.blobs = InlineBlobs::default();
        let plain = proto::Task::from(task).encode_to_vec();
        let sealed_task =
            worker.identities.seal(SealedKind::Task, &worker.identity, &plain)?.into();
        Some(proto::LeaseTicket { sealed_task, ..self.ticket(worker)? })
    }

    /// The task as the worker gets it, without registry credentials.
    pub(crate) fn redacted_task(&self) -> Box<Task> {
        let mut task = Box::new(Task::clone(&self.task));
        task.submission.registry_credentials = None;
        task
    }
}
