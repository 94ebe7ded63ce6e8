//! Writes for the tests of this module.

use crate::core::coordinator::{Operation, Reply, Request};
use crate::core::record::ttl::Ttl;
use crate::core::request::change::{Change, Edit};
use crate::core::request::quorum::Consistency;
use crate::location::access::Access;
use crate::store::Store;
use crate::store::error::StoreError;
use bytes::Bytes;
use std::time::Duration;

/// Only a test that fails waits so long.
pub(super) const TIMEOUT: Duration = Duration::from_secs(30);

/// The put of a value of this size.
pub(super) fn put(bytes: usize, ttl: Option<Ttl>) -> Edit {
    Edit::Put { value: vec![0; bytes].into(), content_type: String::new(), ttl }
}

/// Changes a key as a client does.
pub(super) async fn change(store: &Store, key: impl Into<Bytes>, edit: Edit) -> Result<Reply, StoreError> {
    let operation = Operation::Change(Change { condition: None, edit });
    store
        .requests
        .carry_out(Request::new(key.into(), operation, Consistency::Quorum), TIMEOUT, &Access::FULL)
        .await
}
