//! The `google.longrunning.Operations` service for the operations of `Execution`.
//!
//! An operation is visible only under its own instance name. A cancelled operation carries
//! CANCELLED in its `ExecuteResponse`, because REAPI forbids `Operation.error`.

use std::{sync::Arc, time::Duration};

use bbb_access::{Caller, Gate, Rights};
use bbb_digest::InstanceName;
use bbb_reapi::{
    Invalid, duration,
    proto::{
        longrunning::{
            CancelOperationRequest, DeleteOperationRequest, GetOperationRequest,
            ListOperationsRequest, ListOperationsResponse, Operation, WaitOperationRequest,
            operations_server::{self, OperationsServer},
        },
        protobuf::Empty,
    },
};
use bbb_scheduler::{
    Dispatch, OperationFilter, OperationId, OperationState, Page, StageKind, Watch,
};
use bbb_tracker::Tracker;
use prost::Message as _;
use tokio::time;
use tonic::{Request, Response, Status};

use crate::{
    caller,
    execution::{
        find, is_visible,
        message::{self, parse_parent},
    },
    methods::END_OPERATIONS,
    status::{self, IntoStatus as _},
};

/// The maximum request size in bytes.
const MAX_REQUEST_BYTES: usize = 16 << 10;

/// The default number of operations per page.
const DEFAULT_PAGE: usize = 100;

/// How many operations a page may have.
const MAX_PAGE: usize = 1000;

/// How many bytes of operations a page may have, unless the first alone has more.
const MAX_PAGE_BYTES: usize = 2 << 20;

/// The longest wait of `WaitOperation`. Its specification allows returning early.
const MAX_WAIT: Duration = Duration::from_secs(300);

/// The `Operations` service for clients. tonic frames its messages.
#[derive(Clone)]
pub struct Operations {
    gate: Gate,
    dispatch: Arc<dyn Dispatch>,
    tracker: Tracker,
}

impl Operations {
    /// Serves the operations of `dispatch` to callers that pass `gate`.
    pub fn new(gate: Gate, dispatch: Arc<dyn Dispatch>) -> Self {
        Self { gate, dispatch, tracker: Tracker::default() }
    }

    /// Records the calls of `run` that fail after their commands.
    #[must_use]
    pub fn with_tracker(self, tracker: Tracker) -> Self {
        Self { tracker, ..self }
    }

    /// Converts into a tonic server.
    pub fn into_server(self) -> OperationsServer<Self> {
        OperationsServer::new(self).max_decoding_message_size(MAX_REQUEST_BYTES)
    }

    async fn find(&self, caller: &Caller, needed: Rights, name: &str) -> Result<Watch, Status> {
        find(&self.gate, &*self.dispatch, caller, needed, name).await
    }

    /// The operation `name`, if `caller` may end it: it must be an administrator, or have created
    /// the operation rather than joined it.
    async fn find_own(&self, caller: &Caller, name: &str) -> Result<Arc<OperationState>, Status> {
        let state = self.find(caller, END_OPERATIONS, name).await?.current();
        let instance = &state.key.instance;
        if !is_owner(caller, &state) {
            self.gate.authorize(caller, instance, Rights::ADMIN).map_err(|error| {
                status::permission_denied(format!("the operation is another client's; {error}"))
            })?;
        }
        Ok(state)
    }

    async fn list(
        &self,
        caller: &Caller,
        request: &ListOperationsRequest,
    ) -> Result<ListOperationsResponse, Status> {
        if request.return_partial_success {
            return Err(status::unimplemented("return_partial_success is not supported"));
        }
        let (instance, stage, page) = parse(request).map_err(|invalid| invalid.into_status())?;
        self.gate
            .authorize(caller, &instance, Rights::READ)
            .map_err(|error| error.into_status())?;
        let filter = OperationFilter { instance: Some(instance), stage };
        let (operations, mut next) = self.visible_page(caller, filter, page).await?;
        let mut response = ListOperationsResponse::default();
        let mut bytes = 0;
        let mut last = None;
        for state in &operations {
            let operation = message::operation(state);
            bytes += operation.encoded_len();
            if bytes > MAX_PAGE_BYTES && last.is_some() {
                next = last;
                break;
            }
            response.operations.push(operation);
            last = Some(state.id);
        }
        response.next_page_token = next.map(|id| id.to_string()).unwrap_or_default();
        Ok(response)
    }

    /// A page of the operations that `caller` may know, and where the next page begins. The names
    /// of an operation's logs follow from its id, so neither the token nor the length of a page
    /// depends on a hidden one.
    async fn visible_page(
        &self,
        caller: &Caller,
        filter: OperationFilter,
        Page { mut after, size }: Page,
    ) -> Result<(Vec<Arc<OperationState>>, Option<OperationId>), Status> {
        let mut visible = Vec::new();
        loop {
            let listing =
                self.dispatch.list(filter.clone(), Page { after, size: size.max(DEFAULT_PAGE) });
            let listing = listing.await.map_err(|error| error.into_status())?;
            let all = listing.operations.into_iter();
            visible.extend(all.filter(|state| is_visible(&self.gate, caller, state)));
            after = listing.next;
            if visible.len() > size {
                visible.truncate(size);
                let next = visible.last().map(|state| state.id);
                return Ok((visible, next));
            }
            if after.is_none() {
                return Ok((visible, None));
            }
        }
    }
}

fn is_owner(caller: &Caller, state: &OperationState) -> bool {
    let scope = state.key.restrictions.scope.as_deref().unwrap_or_default();
    state.description.identity == caller.name() && scope == caller.scope_name(&state.key.instance)
}

#[tonic::async_trait]
impl operations_server::Operations for Operations {
    /// `name` is `{instance}/operations`, or the instance alone. `filter` is empty, `stage=QUEUED`,
    /// `stage=EXECUTING`, `stage=COMPLETED` or `done=true`.
    async fn list_operations(
        &self,
        request: Request<ListOperationsRequest>,
    ) -> Result<Response<ListOperationsResponse>, Status> {
        let caller = caller::of(request.extensions());
        self.list(&caller, request.get_ref()).await.map(Response::new)
    }

    async fn get_operation(
        &self,
        request: Request<GetOperationRequest>,
    ) -> Result<Response<Operation>, Status> {
        let caller = caller::of(request.extensions());
        let mut watch = self.find(&caller, Rights::READ, &request.get_ref().name).await?;
        Ok(Response::new(message::operation(&watch.current())))
    }

    /// A running operation is deleted only after it ends, because other clients may be watching it.
    async fn delete_operation(
        &self,
        request: Request<DeleteOperationRequest>,
    ) -> Result<Response<Empty>, Status> {
        let caller = caller::of(request.extensions());
        let id = self.find_own(&caller, &request.get_ref().name).await?.id;
        self.dispatch.forget(id).await.map_err(|error| error.into_status())?;
        Ok(Response::new(Empty {}))
    }

    /// Ends the operation for everyone who watches it, also those whose equal action joined it.
    async fn cancel_operation(
        &self,
        request: Request<CancelOperationRequest>,
    ) -> Result<Response<Empty>, Status> {
        let caller = caller::of(request.extensions());
        let state = self.find_own(&caller, &request.get_ref().name).await?;
        self.dispatch.cancel(state.id).await.map_err(|error| error.into_status())?;
        if is_owner(&caller, &state) {
            self.tracker.cancelled_by_owner(&state);
        }
        Ok(Response::new(Empty {}))
    }

    async fn wait_operation(
        &self,
        request: Request<WaitOperationRequest>,
    ) -> Result<Response<Operation>, Status> {
        let caller = caller::of(request.extensions());
        let request = request.into_inner();
        let timeout = request.timeout.as_ref().map(duration).transpose();
        let timeout = timeout.map_err(|invalid| invalid.within("timeout").into_status())?;
        let mut watch = self.find(&caller, Rights::READ, &request.name).await?;
        let wait = async {
            let mut state = watch.current();
            while !state.stage.is_completed() {
                match watch.changed().await {
                    Some(next) => state = next,
                    None => return,
                }
            }
        };
        // Return the current state after a timeout too.
        let _ = time::timeout(timeout.unwrap_or(MAX_WAIT).min(MAX_WAIT), wait).await;
        Ok(Response::new(message::operation(&watch.current())))
    }
}

fn parse(
    request: &ListOperationsRequest,
) -> Result<(InstanceName, Option<StageKind>, Page), Invalid> {
    let name = request.name.as_str();
    let instance = match parse_parent(name) {
        Some(instance) => instance,
        None => (name.parse())
            .map_err(|error: bbb_digest::InstanceNameError| Invalid::new("name", error))?,
    };
    let stage = parse_filter(&request.filter)?;
    let size = match usize::try_from(request.page_size) {
        Ok(0) => DEFAULT_PAGE,
        Ok(size) => size.min(MAX_PAGE),
        Err(_) => return Err(Invalid::new("page_size", "is negative")),
    };
    let after = match request.page_token.as_str() {
        "" => None,
        token => Some(
            u128::from_str_radix(token, 16)
                .map(OperationId)
                .map_err(|_| Invalid::new("page_token", "was not issued by ListOperations"))?,
        ),
    };
    Ok((instance, stage, Page { after, size }))
}

fn parse_filter(filter: &str) -> Result<Option<StageKind>, Invalid> {
    let compact: String = filter
        .chars()
        .filter(|character| !character.is_whitespace() && *character != '"')
        .collect();
    match compact.as_str() {
        "" => Ok(None),
        "stage=QUEUED" => Ok(Some(StageKind::Queued)),
        "stage=EXECUTING" => Ok(Some(StageKind::Executing)),
        "stage=COMPLETED" | "done=true" => Ok(Some(StageKind::Completed)),
        _ => {
            let what =
                "is not supported; use stage=QUEUED, stage=EXECUTING, stage=COMPLETED or done=true";
            Err(Invalid::new("filter", what))
        }
    }
}
