//! Programs that their leader can't run: it doesn't know one of their commands, or the program or its output is too large for a
//! message. They become transactions, whose programs run on the node that has the client.

use super::Requests;
use crate::core::coordinator::{Failure, Operation, Reply, Request, RequestKind};
use crate::core::request::quorum::Consistency;
use crate::core::transaction::{Transaction, Usage};
use crate::wire::store as pb;
use bytes::Bytes;
use std::sync::Arc;
use tokio::time::Instant;

impl Requests {
    /// Carries out a request that is a program. It has passed the queue and the check of its key already.
    pub(super) async fn run_here(&self, run: &Request, deadline: Instant) -> Result<Box<Reply>, Failure> {
        let Operation::Run(program) = &run.operation else { unreachable!("only a program gets here") };
        let key = (run.key.clone(), Usage { writes: true, needs_value: true });
        let transaction = Arc::new(Transaction::with_program(Vec::new(), program.clone(), [key]));
        let request = Request::new(Bytes::new(), Operation::Transact(transaction), Consistency::Quorum);
        match self.carry_out_own(self.call(0, request, deadline), None).await {
            Ok(reply) => Ok(Box::new(Reply { kind: RequestKind::Put, ..reply })),
            Err(why) => {
                let (is_unknown, pb::Failure { code, message, .. }) = (why.outcome_unknown(), why.into());
                Err(Failure::Reported { code, message, is_unknown })
            }
        }
    }
}
