//! Batches of requests that are safe to repeat, with retries.

use super::collections::ring;
use std::cell::RefCell;
use std::time::Duration;
use thrifty_client::client::{Client, ClientError, Done, Item};
use thrifty_core::record::Version;

/// The most tries in a row without any success. Then a failure ends the command, unless it is overload.
const TRIES: u32 = 7;

/// The pause after the first failure. Each further pause is twice as long.
const FIRST_PAUSE: Duration = Duration::from_millis(100);

/// The error because of which requests are being retried, if any are.
pub(crate) type Trouble = RefCell<Option<String>>;

/// What became of a request.
pub(super) enum Ended {
    Done(Done),
    /// Another client has changed the key since this program read it.
    Overtaken,
    /// The key's value is lost.
    Lost,
    /// The key has a collection of this version, which is too large for a get.
    Large(Version),
}

/// Carries out these requests, and retries those that fail. The error has the position of its request.
pub(super) async fn carry_out(
    client: &Client,
    items: Vec<Item>,
    trouble: &Trouble,
) -> Result<Vec<Ended>, (usize, ClientError)> {
    let mut ended: Vec<Option<Ended>> = items.iter().map(|_| None).collect();
    let (mut tries, mut left_before) = (1, None);
    loop {
        let left: Vec<usize> = (0..items.len()).filter(|at| ended[*at].is_none()).collect();
        if left.is_empty() {
            break;
        }
        if let Some(before) = left_before.replace(left.len()) {
            tries = if left.len() < before { 2 } else { TRIES.min(tries + 1) };
            tokio::time::sleep(FIRST_PAUSE * (1 << (tries - 2))).await;
        }
        let wanted = left.iter().map(|at| items[*at].clone()).collect();
        for (at, result) in left.into_iter().zip(client.batch(wanted).await) {
            match result {
                Ok(done) => ended[at] = Some(Ended::Done(done)),
                Err(ClientError::ConditionNotMet(_)) => ended[at] = Some(Ended::Overtaken),
                Err(error) if error.is_value_lost() && matches!(items[at], Item::Get(_)) => {
                    ended[at] = Some(Ended::Lost);
                }
                Err(ClientError::Refused(_) | ClientError::Invalid(_))
                    if let Item::Get(key) = &items[at]
                        && let Ok(Some(ring::Head { version, is_tree: true })) =
                            ring::head(client, key).await =>
                {
                    ended[at] = Some(Ended::Large(version));
                }
                Err(error) if (tries == TRIES && !error.is_overload()) || is_final(&error) => {
                    return Err((at, error));
                }
                Err(passes) => drop(trouble.replace(Some(passes.to_string()))),
            }
        }
    }
    trouble.take();
    Ok(ended.into_iter().flatten().collect())
}

/// Whether a retry would fail in the same way.
pub(super) fn is_final(error: &ClientError) -> bool {
    !matches!(
        error,
        ClientError::Unavailable(_)
            | ClientError::Exhausted(_)
            | ClientError::OutcomeUnknown(_)
            | ClientError::NoNode(_)
    )
}
