//! Calls that any node can answer, some of them only after the members have agreed.

use crate::client::Client;
use crate::wire::channel::Channel;
use crate::wire::location::location_service_client::LocationServiceClient;
use crate::wire::status::never_sent;
use std::time::Duration;
use tonic::{Request, Status};

/// Longer than a node waits for the members to agree, so that its answer arrives.
const TIMEOUT: Duration = Duration::from_secs(15);

/// A request on which the members have to agree.
pub(crate) fn timed<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(TIMEOUT);
    request
}

/// Calls the first node that can be reached.
pub(crate) async fn ask_any<T>(
    client: &Client,
    call: impl AsyncFn(LocationServiceClient<Channel>) -> Result<T, Status>,
) -> Result<T, Status> {
    let mut last = Status::unavailable("no node of the ring can be reached");
    for address in client.addresses() {
        match call(client.location_at(&address)).await {
            Err(status) if never_sent(&status) => last = status,
            answered => return answered,
        }
    }
    Err(last)
}
