//! Calls that any node can answer, some of them only after the members have agreed.

use std::time::Duration;
use thrifty_client::client::Client;
use thrifty_wire::channel::Channel;
use thrifty_wire::location::location_service_client::LocationServiceClient;
use tonic::{Request, Status};

/// Longer than a node waits for the members to agree, so that its answer arrives.
const TIMEOUT: Duration = Duration::from_secs(15);

/// A request on which the members have to agree.
pub(crate) fn timed<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(TIMEOUT);
    request
}

/// Calls the location service of [any node](Client::ask_any).
pub(crate) async fn ask_any<T>(
    client: &Client,
    call: impl AsyncFn(LocationServiceClient<Channel>) -> Result<T, Status>,
) -> Result<T, Status> {
    client.ask_any(|address| call(client.location_at(&address))).await
}
