//! Sends pipelines of Redis to any node.

use super::{Failure, Load};
use crate::redis::{Command, Connection, Reply, exchange};
use crate::ring::{PORT, name};
use check::rng::Rng;
use std::time::Duration;
use tokio::io::BufReader;
use turmoil::net::TcpStream;

/// How long the client waits for a pipeline. It is longer than the timeout of a command, so that errors arrive.
const TIMEOUT: Duration = Duration::from_millis(2_500);

/// How often a good connection is closed, in a thousand pipelines. So all nodes get commands.
const CLOSED: u64 = 100;

impl Load {
    /// Sends a pipeline, and returns the replies for each of its parts. A part with several commands is a transaction.
    pub(super) async fn redis(
        &self,
        rng: &mut Rng,
        parts: &[Vec<Command>],
    ) -> Vec<Result<Vec<Reply>, Failure>> {
        let all_fail = |failure| vec![Err(failure); parts.len()];
        let Some(mut connection) = self.connection(rng).await else { return all_fail(Failure::Refused) };
        let Ok(Ok(replies)) = tokio::time::timeout(TIMEOUT, exchange(&mut connection, parts)).await else {
            return all_fail(Failure::Unanswered);
        };
        if !rng.chance(CLOSED) {
            self.connections.borrow_mut().push(connection);
        }
        replies.into_iter().map(|reply| self.result(reply)).collect()
    }

    async fn connection(&self, rng: &mut Rng) -> Option<Connection> {
        if let Some(idle) = self.connections.borrow_mut().pop() {
            return Some(idle);
        }
        let host = name(rng.below(self.ring.len() as u64) as usize);
        let connected = tokio::time::timeout(TIMEOUT, TcpStream::connect((host, PORT))).await;
        Some(BufReader::new(connected.ok()?.ok()?))
    }

    /// The commands of a transaction have one key, so they must all succeed, or all fail in the same way.
    fn result(&self, reply: Reply) -> Result<Vec<Reply>, Failure> {
        let replies = if let Reply::List(replies) = reply { replies } else { vec![reply] };
        let failure = |reply: &Reply| {
            let Reply::Error(error) = reply else { return None };
            self.ring.tell(format_args!("Redis: {error}"));
            Some(match error.split(' ').next() {
                Some("TRYAGAIN" | "LOADING" | "OOM" | "EXECABORT") => Failure::Refused,
                Some("UNKNOWN") => Failure::Unknown,
                _ => {
                    self.ring.fail(format!("a valid command got {error}"));
                    Failure::Unknown
                }
            })
        };
        let mut failures: Vec<_> = replies.iter().map(failure).collect();
        failures.dedup();
        match failures[..] {
            [None] => Ok(replies),
            [Some(failure)] => Err(failure),
            _ => {
                self.ring.fail(format!("a transaction on one key got {replies:?}"));
                Err(Failure::Unknown)
            }
        }
    }
}
