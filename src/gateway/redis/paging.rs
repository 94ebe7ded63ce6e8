//! Gets the pages that a program lacks, stores those that it has made, and charges its client for them. See [`tree`].

use super::host::client_error;
use crate::core::tree::{self, Fault, Unstored};
use crate::store::trees::{PageRequests, Payer, Trees};
use bytes::Bytes;
use std::sync::Arc;
use thrifty_redis::action::Workspace;
use thrifty_redis::contents::Contents;
use thrifty_redis::error::{Code, Error};
use thrifty_redis::program::split_client;

/// A program that has gained no more than this needs no account. Few run at once.
pub(super) const UNCHARGED_BYTES: usize = 64 << 10;

const STOPPED: Error = Error::fixed(Code::TryAgain, "this node has stopped; nothing was done");

/// The access of some programs to trees, one after the other. A clone shares the memory that is charged.
#[derive(Clone)]
pub(super) struct Paging {
    /// `None` if the node has stopped.
    trees: Option<Arc<Trees>>,
    /// Whether their edits will be written, which needs their keys locked.
    is_locked: bool,
    /// That of the present program; `None` if this node has written it for itself.
    client: Option<u64>,
    /// Most programs need none.
    requests: Option<Arc<PageRequests>>,
}

impl Paging {
    /// For programs whose keys are locked, or are not.
    pub(super) fn new(trees: Option<Arc<Trees>>, is_locked: bool) -> Self {
        Paging { trees, is_locked, client: None, requests: None }
    }

    /// Gives a workspace the pages for one run of this program. The memory of the last one is free again.
    pub(super) fn equip(&mut self, mut workspace: Workspace, program: &[u8]) -> Workspace {
        self.client = split_client(program).0;
        self.requests = None;
        workspace.pages = self.trees.as_ref().map(|trees| Box::new(trees.pages()));
        workspace
    }

    /// The client whose share of the threads the present program has. The node itself counts as one client.
    pub(super) fn client(&self) -> u64 {
        self.client.unwrap_or_default()
    }

    /// Gets the pages that these contents have missed, or waits for their memory.
    pub(super) async fn fetch(&mut self, contents: &mut Contents) -> Result<(), Error> {
        let is_locked = self.is_locked;
        let requests = self.requests().ok_or(STOPPED)?;
        let Err(fault) = tree::fetch(requests, contents.pages().ok_or(STOPPED)?).await else { return Ok(()) };
        let key = requests.damaged().and_then(|tree| contents.key_of(tree)).or(contents.first_root());
        let key = key.cloned().unwrap_or_default();
        let why = match contents.collection(&key) {
            Some(read) if !is_locked => requests.explain_read(fault, &key, &read).await,
            _ => PageRequests::explain(fault, &key),
        };
        Err(client_error(&why))
    }

    /// Notes that a script of the present program gets a thread of its own.
    pub(super) fn begin_long_run(&mut self) {
        if self.is_locked
            && self.client.is_some()
            && let Some(requests) = self.requests()
        {
            requests.charge.become_long_change();
        }
    }

    /// Charges the client for what these contents have gained, and for the memory of a script or a command. Returns
    /// whether that was free.
    pub(super) fn charge(&mut self, contents: &mut Contents, further_bytes: usize) -> bool {
        let beside = contents.gained_bytes() + further_bytes;
        if beside + page_bytes(contents) <= UNCHARGED_BYTES {
            return true;
        }
        self.requests().is_none_or(|requests| requests.charge.reserve_beside(page_bytes(contents), beside))
    }

    /// The same, but it waits if need be. Meanwhile only the contents are charged.
    pub(super) async fn charge_or_wait(
        &mut self,
        contents: &mut Contents,
        further_bytes: usize,
    ) -> Result<(), Error> {
        if self.charge(contents, further_bytes) {
            return Ok(());
        }
        let kept = contents.gained_bytes() + page_bytes(contents);
        Box::pin(self.wait_for_memory(contents, kept)).await
    }

    /// Waits for the memory that [`Paging::charge`] has not got. Meanwhile at most `kept` bytes are charged.
    pub(super) async fn wait_for_memory(
        &mut self,
        contents: &mut Contents,
        kept: usize,
    ) -> Result<(), Error> {
        let charge = &self.requests().ok_or(STOPPED)?.charge;
        charge.wait_beside(kept, page_bytes(contents)).await.map_err(|why| client_error(&why))
    }

    /// Stores what the edits of a program need.
    pub(super) async fn store(&mut self, (unstored, key): (Unstored, Option<Bytes>)) -> Result<(), Error> {
        if !self.is_locked {
            return Ok(());
        }
        let stored = tree::store(self.requests().ok_or(STOPPED)?, unstored).await;
        stored
            .map_err(|fault: Fault<_>| client_error(&PageRequests::explain(fault, &key.unwrap_or_default())))
    }

    fn requests(&mut self) -> Option<&PageRequests> {
        let payer = match self.client {
            Some(client) if self.is_locked => Payer::Writer(client),
            Some(client) => Payer::Reader { client, connection: None },
            None => Payer::Node,
        };
        let trees = self.trees.as_ref()?;
        Some(self.requests.get_or_insert_with(|| Arc::new(trees.requests(payer))))
    }
}

/// The pages and anchors that have to be stored before the edits of these contents, and a key for their errors.
pub(super) fn unstored(contents: &Contents) -> Option<(Unstored, Option<Bytes>)> {
    Some((contents.unstored()?, contents.first_root().cloned()))
}

/// Whether only the command that has lacked pages fails with this error. After any other, the whole program does.
pub(super) fn concerns_only_command(why: &Error) -> bool {
    why.code() == Code::Lost || why.is_limit()
}

fn page_bytes(contents: &mut Contents) -> usize {
    contents.pages().map_or(0, |pages| pages.bytes())
}
