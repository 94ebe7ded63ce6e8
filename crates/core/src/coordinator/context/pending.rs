//! A request in progress. It is one allocation, with a part for each role that only that role can open.

use crate::coordinator::orchestrator::{OrchestratorPlace, OrchestratorState};
use crate::coordinator::router::{RouterPlace, RouterState};
use crate::coordinator::{AskId, Limit, Need, Operation, Request, Waiter, Waits, WorkflowId};
use crate::repeat::Window;
use crate::request::judge::MOST_SENT;
use crate::request::quorum::Consistency;
use crate::ring::node::{Moment, NodeId};
use crate::ring::token::Epoch;
use std::sync::{Arc, Weak};

/// See the module's documentation.
#[derive(Debug)]
pub(crate) struct Pending<W> {
    pub(crate) request: Arc<Request>,
    pub(crate) reply_to: ReplyTo<W>,
    /// See [`Submitted::is_routed`](crate::coordinator::Submitted::is_routed).
    pub(crate) is_routed: bool,
    /// The only node that may get the request, because it holds the key.
    pub(crate) pinned_to: Option<Box<NodeId>>,
    /// The epoch at which the router chose its node.
    pub(crate) routed_at: Epoch,
    pub(crate) limit: Limit,
    /// When it could begin.
    pub(crate) since: Moment,
    pub(crate) deadline: Moment,
    pub(crate) place: Place,
    /// The window of a write: the one that it has come with, or one that this node has opened.
    pub(crate) window: Option<Window>,
    /// The allowance of a read: the one that it has come with, or one that this node has chosen.
    pub(crate) allowance: Option<u32>,
    /// Whether the node has asked for the ring's time since the request arrived.
    pub(crate) has_asked_time: bool,
    /// Whether it is a transaction that is expected to be small, and the only one of its client.
    pub(crate) is_lone: bool,
    /// Whether it is an [`Operation::Wait`]. Each tick skips thousands of these, without a look at their requests.
    pub(crate) is_wait: bool,
    pub(crate) waits: Option<Box<Waits>>,
    pub(crate) router: RouterState,
    pub(crate) orchestrator: OrchestratorState,
}

/// The recipient of a request's result. `alive` has no owner any more once that workflow has ended.
#[derive(Debug)]
pub(crate) enum ReplyTo<W> {
    /// A client, or another node.
    Waiter(W),
    /// A workflow of this node, which knows the request by this number.
    Workflow {
        workflow: WorkflowId,
        number: usize,
        alive: Weak<()>,
    },
    /// This node's [executor](crate::executor).
    Executor(AskId),
    Nobody,
}

/// The role that has a request, and what the request waits for there.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Place {
    Router(RouterPlace),
    Orchestrator(OrchestratorPlace),
    /// It waits for pages. Its scan watches the deadline.
    Scanner,
    /// An [event](super::Event) passes it on within this step.
    Event,
}

impl Place {
    /// What the node has to provide before the request can go on.
    pub(crate) fn need(self) -> Option<Need> {
        match self {
            Place::Router(RouterPlace::Time) | Place::Orchestrator(OrchestratorPlace::Time) => {
                Some(Need::Time)
            }
            Place::Router(RouterPlace::SavedTime(_)) => Some(Need::SavedTime),
            _ => None,
        }
    }
}

impl<W: Waiter> Pending<W> {
    /// Whether it comes from a client or a node that has stopped waiting.
    pub(crate) fn is_waiter_gone(&self) -> bool {
        matches!(&self.reply_to, ReplyTo::Waiter(waiter) if waiter.is_gone())
    }

    /// The id of its client; 0 if it has none on this node.
    pub(crate) fn client_id(&self) -> u64 {
        let ReplyTo::Waiter(waiter) = &self.reply_to else { return 0 };
        waiter.client().map_or(0, |client| client.id)
    }
}

impl<W> Pending<W> {
    pub(crate) fn new(request: Arc<Request>, reply_to: ReplyTo<W>, limit: Limit, since: Moment) -> Self {
        Pending {
            window: request.window,
            allowance: request.allowance,
            is_wait: matches!(request.operation, Operation::Wait),
            request,
            reply_to,
            is_routed: false,
            pinned_to: None,
            routed_at: 0,
            limit,
            since,
            deadline: Moment::MAX,
            place: Place::Router(RouterPlace::Sequence),
            has_asked_time: false,
            is_lone: false,
            waits: None,
            router: RouterState::default(),
            orchestrator: OrchestratorState::default(),
        }
    }

    pub(crate) fn is_repeat(&self) -> bool {
        self.window.is_some_and(|window| window.is_repeat)
    }

    /// Whether its window begins after this epoch.
    pub(crate) fn is_early(&self, epoch: Epoch) -> bool {
        self.window.is_some_and(|window| window.epoch > epoch)
    }

    /// Whether it is a write of one key that gets a receipt. A larger program doesn't run on its leader.
    pub(crate) fn is_repeatable(&self) -> bool {
        let changes = match &self.request.operation {
            Operation::Run(program) => program.len() <= MOST_SENT,
            operation => matches!(operation, Operation::Change(_)),
        };
        // A receipt doesn't show that all owners have the write.
        changes && self.request.consistency != Consistency::All
    }
}
