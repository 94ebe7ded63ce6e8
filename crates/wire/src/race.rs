//! Asks several nodes for something that any of them can answer, and takes the first good answer.

use super::channel::resolve;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use std::time::Duration;
use thrifty_core::ring::node::Address;

/// If a node takes longer than this, the next one is asked as well.
const NEXT_AFTER: Duration = Duration::from_millis(200);

/// Returns the first good answer. If there is none, returns the last failure; `None` if there are no nodes.
pub async fn first_good<N, T, E, F>(
    nodes: impl IntoIterator<Item = N>,
    ask: impl Fn(N) -> F,
) -> Option<Result<T, E>>
where
    F: Future<Output = Result<T, E>>,
{
    let (mut nodes, mut asked, mut last) = (nodes.into_iter(), FuturesUnordered::new(), None);
    loop {
        let next = nodes.next().map(&ask);
        let wait = if next.is_some() { NEXT_AFTER } else { Duration::MAX };
        asked.extend(next);
        match tokio::time::timeout(wait, asked.next()).await {
            Ok(Some(Ok(answer))) => return Some(Ok(answer)),
            Ok(Some(failed)) => last = Some(failed),
            Ok(None) => return last,
            Err(_elapsed) => {}
        }
    }
}

/// Asks a host name. If that takes long, this also asks each of its addresses: a node that hangs still accepts
/// connections, so the name would lead to it again and again.
pub async fn by_name_or_address<T, E, F>(name: &Address, ask: impl Fn(&Address) -> F) -> Result<T, E>
where
    F: Future<Output = Result<T, E>>,
{
    let by_address = async {
        tokio::time::sleep(NEXT_AFTER).await;
        let addresses = resolve(name).await.ok().filter(|addresses| addresses.len() > 1)?;
        first_good(addresses, |address| ask(&address)).await?.ok()
    };
    tokio::select! {
        biased;
        answer = ask(name) => answer,
        Some(answer) = by_address => Ok(answer),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_next_node_is_asked_while_one_is_slow() {
        let ask = |answer: Option<Result<u8, u8>>| async move {
            match answer {
                Some(answer) => answer,
                None => std::future::pending().await,
            }
        };
        assert_eq!(first_good([None, Some(Err(1)), Some(Ok(2)), Some(Ok(3))], ask).await, Some(Ok(2)));
        assert_eq!(first_good([Some(Err(1)), Some(Err(2))], ask).await, Some(Err(2)));
        assert_eq!(first_good([], ask).await, None);
    }
}
