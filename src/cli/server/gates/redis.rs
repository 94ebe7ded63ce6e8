//! A port of its own for clients of Redis that can't use the node's port. Their connections are passed on to the node,
//! and may use all keys, like those of the other gates.

use crate::storage::open_files;
use crate::wire::tls::Tls;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, oneshot};
use tokio::task::JoinSet;
use tokio::time::timeout;

/// How long a client may take to send its first byte.
const GREETING: Duration = Duration::from_secs(10);

/// The pause after the system could not accept a connection.
const ACCEPT_AGAIN: Duration = Duration::from_millis(100);

/// Serves the gate until `stop`.
pub(super) async fn serve(
    listener: TcpListener,
    node: SocketAddr,
    tls: Option<Tls>,
    mut stop: oneshot::Receiver<()>,
) {
    // Each connection needs a second one to the node. Further ones wait.
    let most = open_files::for_gate().div_ceil(2);
    // When the set is dropped, the connections end. The node has ended before.
    let (mut connections, places) = (JoinSet::new(), Arc::new(Semaphore::new(most)));
    loop {
        let accepted = async {
            let place = places.clone().acquire_owned().await;
            (listener.accept().await, place)
        };
        tokio::select! {
            _stop = &mut stop => return,
            (accepted, place) = accepted => match accepted {
                Ok((client, _)) => {
                    let tls = tls.clone();
                    connections.spawn(async move {
                        let ended = pass_on(client, node, tls).await;
                        drop(place);
                        if let Err(error) = ended {
                            tracing::debug!(%error, "a connection to the redis gate ended early");
                        }
                    });
                }
                Err(_) => tokio::time::sleep(ACCEPT_AGAIN).await,
            },
        }
        while connections.try_join_next().is_some() {}
    }
}

async fn pass_on(mut client: TcpStream, node: SocketAddr, tls: Option<Tls>) -> io::Result<()> {
    client.set_nodelay(true)?;
    let mut first = [0];
    timeout(GREETING, client.peek(&mut first)).await??;
    // Nothing else may use the rights that this gate has.
    if first != *b"*" {
        return Err(io::Error::new(ErrorKind::InvalidData, "it is no client of Redis"));
    }
    let mut node = TcpStream::connect(node).await?;
    node.set_nodelay(true)?;
    match tls {
        Some(tls) => copy_bidirectional(&mut client, &mut tls.connect(node).await?).await?,
        None => copy_bidirectional(&mut client, &mut node).await?,
    };
    Ok(())
}
