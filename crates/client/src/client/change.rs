//! Writes that depend on what the key already has. They need a quorum of the key's owners.

use super::calls::Op;
use super::{Client, ClientError, Found, PutOptions, Written, written};
use bytes::Bytes;
use thrifty_core::record::ttl::Ttl;
use thrifty_core::request::change::Condition;
use thrifty_core::request::quorum::Consistency;
use thrifty_wire::convert;
use thrifty_wire::store::{DeleteRequest, IncrementRequest, TouchRequest};
use tokio::time::Instant;

impl Client {
    /// Deletes a key if this condition holds.
    pub async fn delete_if(
        &self,
        key: impl Into<Bytes>,
        condition: Condition,
    ) -> Result<Written, ClientError> {
        let condition = Some(convert::condition_to(condition));
        self.send_delete(DeleteRequest { key: key.into(), options: None, condition }).await
    }

    /// Adds to a number, and returns the sum. This is exact, however many clients do it at the same time. A key without
    /// a value counts as 0; its new value then expires after `ttl`. An existing value keeps its expiry.
    pub async fn increment(
        &self,
        key: impl Into<Bytes>,
        by: i64,
        ttl: Option<Ttl>,
    ) -> Result<i64, ClientError> {
        let key = key.into();
        let ttl_ms = ttl.map(Ttl::as_ms);
        let request = IncrementRequest { key: key.clone(), by, ttl_ms, options: None };
        let response = self.call(&key, Op::Write, request).await?;
        self.seen(response.epoch);
        Ok(response.value)
    }

    /// Makes a value expire after `ttl` from now on; `None` = never. Fails if the key has no value.
    pub async fn touch(&self, key: impl Into<Bytes>, ttl: Option<Ttl>) -> Result<Written, ClientError> {
        let key = key.into();
        let ttl_ms = ttl.map(Ttl::as_ms);
        let request = TouchRequest { key: key.clone(), ttl_ms, ..TouchRequest::default() };
        let response = self.call(&key, Op::Write, request).await?;
        self.seen(response.epoch);
        Ok(written(response.version, convert::consistency_to(Consistency::Quorum)))
    }

    /// Replaces a value with what `edit` makes of it. If another client changes the key meanwhile, `edit` is called
    /// again with the new value. The new value keeps the content type, and never expires.
    pub async fn update(
        &self,
        key: impl Into<Bytes>,
        mut edit: impl FnMut(Option<&Found>) -> Bytes,
    ) -> Result<Written, ClientError> {
        let key = key.into();
        let deadline = Instant::now() + self.config.timeout;
        loop {
            let found = self.newest(key.clone()).await?;
            let value = edit(found.as_ref());
            let condition = match &found {
                Some(found) => Condition::Version(found.version),
                None => Condition::Absent,
            };
            let content_type = found.map(|found| found.content_type).unwrap_or_default();
            let options = PutOptions { content_type, condition: Some(condition), ..PutOptions::default() };
            match self.put_with(key.clone(), value, options).await {
                Err(ClientError::ConditionNotMet(_)) if Instant::now() < deadline => {}
                ended => return ended,
            }
        }
    }
}
