//! Gets the pages that a program lacks, and stores those that it has made. See [`tree`].

use super::host::client_error;
use crate::core::tree::{self, Fault, Unstored};
use crate::store::error::StoreError;
use crate::store::trees::{PageRequests, Trees};
use bytes::Bytes;
use std::sync::Arc;
use thrifty_redis::action::Workspace;
use thrifty_redis::contents::Contents;
use thrifty_redis::error::{Code, Error};

const STOPPED: Error = Error::fixed(Code::TryAgain, "this node has stopped; nothing was done");

/// The access of some programs to trees.
pub(super) struct Paging {
    /// `None` if the node has stopped.
    trees: Option<Arc<Trees>>,
    /// Whether their edits will be written, which needs their keys locked.
    is_locked: bool,
    makes_trees: bool,
    /// Most programs need none.
    requests: Option<Box<PageRequests>>,
}

impl Paging {
    /// For programs whose keys are locked, or are not.
    pub(super) fn new(trees: Option<Arc<Trees>>, is_locked: bool) -> Self {
        let makes_trees = trees.as_ref().is_some_and(|trees| trees.are_known());
        Paging { trees, is_locked, makes_trees, requests: None }
    }

    /// Gives a workspace the pages for one run of a program.
    pub(super) fn equip(&self, mut workspace: Workspace) -> Workspace {
        workspace.pages = self.trees.as_ref().map(|trees| Box::new(trees.pages()));
        workspace.makes_trees = self.makes_trees;
        workspace
    }

    /// Gets the pages that these contents have missed.
    pub(super) async fn fetch(&mut self, contents: &mut Contents) -> Result<(), Error> {
        let requests = self.requests()?;
        let Err(fault) = tree::fetch(requests, contents.pages().ok_or(STOPPED)?).await else { return Ok(()) };
        let key = requests.damaged().and_then(|tree| contents.key_of(tree)).or(contents.first_root());
        let error = explain(fault, key);
        self.requests = None;
        Err(error)
    }

    /// Stores what the edits of a program need.
    pub(super) async fn store(&mut self, (unstored, key): (Unstored, Option<Bytes>)) -> Result<(), Error> {
        if !self.is_locked {
            return Ok(());
        }
        tree::store(self.requests()?, unstored).await.map_err(|fault| explain(fault, key.as_ref()))
    }

    fn requests(&mut self) -> Result<&PageRequests, Error> {
        let trees = self.trees.as_ref().ok_or(STOPPED)?;
        Ok(self.requests.get_or_insert_with(|| Box::new(trees.requests())))
    }
}

/// What has to be stored before the edits of these contents, and a key for its errors.
pub(super) fn unstored(contents: &Contents) -> Option<(Unstored, Option<Bytes>)> {
    Some((contents.unstored()?, contents.first_root().cloned()))
}

fn explain(fault: Fault<StoreError>, key: Option<&Bytes>) -> Error {
    client_error(&PageRequests::explain(fault, key.map_or(&[], |key| key)))
}
