//! Limits the memory of requests and answers.
//!
//! The guard comes before all services, so it counts a message while it arrives and not only when it is decoded. It
//! passes a gRPC message on when all of it has arrived. The decoder would otherwise allocate the length that the
//! message claims, and five bytes are enough to claim megabytes.
//!
//! - Requests of clients and of other nodes have separate budgets, so clients can't cut the nodes off from each other.
//! - No connection may hold more than its share. That of a client is charged to its [account](crate::core::accounts).
//! - Requests that don't [arrive](super::arrival) in time, and answers that the client doesn't
//!   [read](super::delivery), are dropped.

use super::access::{self, Authorizer};
use super::arrival::Arriving;
use super::catching_up::Received;
use super::connection_limits::Accepted;
use super::delivery::{Delivery, Leaving};
use super::protocols::is_grpc;
use crate::core::accounts::Purpose;
use crate::storage::memory_limit::{OPEN_BYTES, PEER_BYTES};
use crate::wire::budget::{Budget, Held, LongCalls};
use crate::wire::keepalive;
use crate::wire::trace::{TRACEPARENT, Trace};
use crate::wire::{MAX_CONNECTION_BYTES, MAX_STREAMS, REQUEST_BYTES};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use parking_lot::{Mutex, MutexGuard};
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::time::Instant;
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, HeaderValue, Request, Response, StatusCode, Version, header};
use tonic::{Code, Status};
use tower::{Layer, Service};

/// The memory for messages of clients on a node without a store, in bytes. A store has its own budget.
const CLIENT_BYTES: usize = 64 << 20;

/// One connection may use this much of [`OPEN_BYTES`].
const OPEN_BYTES_OF_ONE: usize = 64 << 10;

/// One connection may use this fraction of [`CLIENT_BYTES`] and of [`PEER_BYTES`]: an eighth.
const SHARES: usize = 8;

/// The most links on one connection. There is normally one, but a new link may start before a failed one has ended. The
/// store limits the number of all links, because it knows to which nodes they belong.
const LINKS_PER_CONNECTION: usize = 4;

/// The most pipelines on one connection. A client needs two, and opens new ones when the old ones fail.
const PIPELINES_PER_CONNECTION: usize = 8;

/// The most calls on one connection. A client queues further ones without an error.
pub(super) const STREAMS_PER_CONNECTION: u32 = 2 * MAX_STREAMS;

/// The most calls of [`WATCH_PATHS`] and waiting puts on one connection. With all streams they would block it.
const WATCHES_PER_CONNECTION: usize = STREAMS_PER_CONNECTION as usize - 64;

const WATCH_PATHS: [&str; 5] = [
    "/thrifty.store.v1.StoreService/Watch",
    "/thrifty.group.v1.GroupService/WatchGroup",
    "/thrifty.location.v1.LocationService/Watch",
    "/grpc.health.v1.Health/Watch",
    WORK_PATH,
];

const PUT_PATH: &str = "/thrifty.store.v1.StoreService/Put";

/// The path of the call that opens a link. A link stays open as long as both nodes run, so it has no deadline here. The
/// store limits how long it may take until the caller says who it is.
const LINK_PATH: &str = "/thrifty.store.v1.StorePeerService/Link";

/// The path of a stream of the replica sets. It counts as a link.
const REPLICATE_PATH: &str = "/thrifty.store.v1.StorePeerService/Replicate";

/// The path of the call that opens a pipeline. A pipeline stays open as long as the client likes, so only its messages
/// are limited. While no request is in progress, its connection counts as idle.
const PIPELINE_PATH: &str = "/thrifty.store.v1.StoreService/Pipeline";

/// The path of a worker's call. It stays open like a pipeline, but its connection is never idle meanwhile.
const WORK_PATH: &str = "/thrifty.group.v1.GroupService/Work";

/// The budgets for the requests of a whole node, or of one connection.
pub(super) struct Budgets {
    clients: Arc<Budget>,
    peers: Arc<Budget>,
    /// For calls that need no certificate. Only connections with TLS have it.
    open: Option<Arc<Budget>>,
    /// The number of links, not bytes.
    links: Arc<Budget>,
    /// The number of pipelines, not bytes.
    pipelines: Arc<Budget>,
    watches: LongCalls,
    /// The answers to a connection's requests, some of which are complete.
    answers: Mutex<Vec<Weak<Delivery>>>,
}

/// What a request holds while it is in progress.
struct Holds {
    /// Its part of a budget. The service can take more of it for a large answer.
    own: Arc<Held>,
    /// The budget of its message. It is free again when the answer begins, because an answer may take long.
    message: Option<Arc<Held>>,
    /// The place of a pipeline on its connection.
    pipeline: Option<Held>,
    /// Whether the request opens a link. The store limits the unread answers of a link itself.
    is_link: bool,
}

impl Budgets {
    /// The budgets of a node. `clients` is the store's budget for its clients, if there is a store. Only a store has
    /// links.
    pub(super) fn new(clients: Option<Arc<Budget>>) -> Arc<Self> {
        let (links, pipelines) = match clients {
            Some(_) => (LINKS_PER_CONNECTION, PIPELINES_PER_CONNECTION),
            None => (0, 0),
        };
        let clients = clients.unwrap_or_else(|| Budget::new(CLIENT_BYTES));
        Budgets::of(clients, Budget::new(PEER_BYTES), Some(Budget::new(OPEN_BYTES)), links, pipelines)
    }

    /// The budgets of a new connection.
    pub(super) fn share(&self, with_tls: bool) -> Arc<Self> {
        // The clients of a store count on their share, however little memory the node has.
        let has_store = self.links.most() > 0;
        let clients =
            self.clients.share(if has_store { MAX_CONNECTION_BYTES } else { CLIENT_BYTES / SHARES });
        let peers = self.peers.share(PEER_BYTES / SHARES);
        let open = self.open.as_ref().filter(|_| with_tls).map(|open| open.share(OPEN_BYTES_OF_ONE));
        Budgets::of(clients, peers, open, self.links.most(), self.pipelines.most())
    }

    fn of(
        clients: Arc<Budget>,
        peers: Arc<Budget>,
        open: Option<Arc<Budget>>,
        links: usize,
        pipelines: usize,
    ) -> Arc<Self> {
        let (links, pipelines) = (Budget::new(links), Budget::new(pipelines));
        let watches = LongCalls(Budget::new(WATCHES_PER_CONNECTION));
        Arc::new(Budgets { clients, peers, open, links, pipelines, watches, answers: Mutex::default() })
    }

    fn answers(&self) -> MutexGuard<'_, Vec<Weak<Delivery>>> {
        self.answers.lock()
    }

    /// The memory for a client of Redis.
    #[cfg(feature = "store")]
    pub(super) fn of_redis(&self) -> Arc<Budget> {
        self.clients.clone()
    }

    /// The time since the last request ended; `None` while one is in progress. With TLS, calls that need no certificate
    /// don't count.
    pub(super) fn idle(&self) -> Option<Duration> {
        Some(self.clients.idle()?.min(self.peers.idle()?).min(self.links.idle()?))
    }

    /// Whether the client has not read an answer for too long.
    pub(super) fn is_stalled(&self) -> bool {
        self.answers().iter().filter_map(Weak::upgrade).any(|answer| answer.is_stalled())
    }

    /// Takes what a request holds while it is in progress, and counts its message.
    fn take<B>(&self, request: &Request<B>, arriving: &mut Arriving) -> Result<Holds, Status> {
        let path = request.uri().path();
        let is_link = path == LINK_PATH || path == REPLICATE_PATH;
        if self.links.most() > 0 && is_link && is_grpc(request) {
            return Ok(Holds {
                own: Arc::new(self.links.hold(1)?),
                message: None,
                pipeline: None,
                is_link: true,
            });
        }
        if self.pipelines.most() > 0 && path == PIPELINE_PATH && is_grpc(request) {
            let (own, pipeline) = (Arc::new(self.clients.hold(0)?), Some(self.pipelines.hold(1)?));
            arriving.limit_messages(own.clone());
            return Ok(Holds { own, message: None, pipeline, is_link: false });
        }
        let own = self.hold(path)?;
        if path == WORK_PATH && is_grpc(request) {
            let own = Arc::new(own);
            arriving.limit_messages(own.clone());
            return Ok(Holds { own, message: None, pipeline: None, is_link: false });
        }
        let message = Arc::new(own.another(arriving.announced())?);
        arriving.limit_request(request, message.clone());
        Ok(Holds { own: Arc::new(own), message: Some(message), pipeline: None, is_link: false })
    }

    /// Takes the place of a watch on its connection, if the request is one.
    fn take_watch(&self, path: &str) -> Result<Option<Held>, Status> {
        WATCH_PATHS.contains(&path).then(|| self.watches.take()).transpose()
    }

    /// Takes the budget that a request holds while it is in progress, in addition to its message.
    pub(super) fn hold(&self, path: &str) -> Result<Held, Status> {
        let budget = match &self.open {
            Some(open) if access::is_open(path) => open,
            _ if is_of_a_peer(path) => &self.peers,
            _ => &self.clients,
        };
        budget.hold(REQUEST_BYTES)
    }

    /// Starts the delivery of the answer to a request that holds this budget.
    fn answer(&self, held: Arc<Held>, pipeline: Option<Held>) -> Arc<Delivery> {
        let (delivery, answers) = (Delivery::new(held, pipeline), &mut self.answers());
        // Cleaned up only when the list is full, so it has at most twice as many entries as answers in progress.
        if answers.len() == answers.capacity() {
            answers.retain(|answer| answer.strong_count() > 0);
        }
        answers.push(Arc::downgrade(&delivery));
        delivery
    }
}

/// The layer that checks the sender of each request, and limits the requests of a service to these budgets.
#[derive(Clone)]
pub(super) struct Limits {
    /// The budgets of the node.
    pub(super) budgets: Arc<Budgets>,
    /// `None` for a gate, which is not a node: everybody may use it.
    pub(super) authorizer: Option<Arc<Authorizer>>,
}

impl<S> Layer<S> for Limits {
    type Service = Guard<S>;

    fn layer(&self, inner: S) -> Guard<S> {
        Guard { inner, limits: self.clone() }
    }
}

/// A service whose requests are limited. The budget that a request holds is in its extensions, so that the service can
/// take more of it for a large answer.
#[derive(Clone)]
pub(super) struct Guard<S> {
    inner: S,
    /// The budgets in it are for requests whose connection has none of its own.
    limits: Limits,
}

impl<S> Service<Request<Body>> for Guard<S>
where
    S: Service<Request<Body>, Response = Response<Body>>,
    S::Future: Send + 'static,
    S::Error: Send + 'static,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Body>, S::Error>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let trace = Trace::of(request.headers());
        let traceparent = trace.and_then(|_| request.headers().get(TRACEPARENT).cloned());
        let give_back = move |response: &mut Response<Body>| {
            if let Some(traceparent) = traceparent {
                response.headers_mut().insert(TRACEPARENT, traceparent);
            }
        };
        accept_password(request.headers_mut());
        let mut arriving = Arriving::of(&mut request);
        let accepted = request.extensions().get::<Accepted>();
        let received = accepted.and_then(|accepted| note_request(accepted, &request));
        let budgets = accepted.map_or(&self.limits.budgets, |accepted| &accepted.budgets).clone();
        let admitted = self.limits.authorizer.as_ref().map(|authorizer| authorizer.admit(&request, accepted));
        if let Some(Ok(access)) = &admitted {
            budgets.clients.charge_to(access.account(Purpose::Requests));
        }
        let taken = admitted.transpose().and_then(|access| {
            Ok((access, budgets.take_watch(request.uri().path())?, budgets.take(&request, &mut arriving)?))
        });
        let (access, watch, Holds { own, message, pipeline, is_link }) = match taken {
            Ok(taken) => taken,
            Err(status) => {
                let mut refused = refused(&request, &status);
                give_back(&mut refused);
                return Box::pin(std::future::ready(Ok(refused)));
            }
        };
        access.map(|access| request.extensions_mut().insert(access));
        if is_link || pipeline.is_some() {
            request.extensions_mut().insert(arriving.upload());
        }
        // Only its service sees whether a put waits.
        let may_wait = if is_grpc(&request) {
            request.uri().path() == PUT_PATH
        } else {
            request.uri().query().is_some()
        };
        if may_wait && request.version() == Version::HTTP_2 {
            request.extensions_mut().insert(budgets.watches.clone());
            if request.headers().contains_key(keepalive::HEADER)
                && let Some(accepted) = request.extensions().get::<Accepted>()
            {
                let keepalive = accepted.begun.keepalive();
                request.extensions_mut().insert(keepalive);
            }
        }
        let old = received.as_ref().filter(|received| received.may_be_old()).cloned();
        arriving.check_at_end(received);
        *request.body_mut() = Body::new(arriving);
        request.extensions_mut().insert(own.clone());
        // Calls that need no certificate must not fill the log.
        let trace = trace.filter(|_| !access::is_open(request.uri().path()));
        let (answered, begun) = (self.inner.call(request), Instant::now());
        Box::pin(async move {
            if let Some(old) = old {
                Box::pin(old.wait_for_cancellation()).await;
            }
            let mut response = Trace::follow(trace, answered).await?;
            if let Some(trace) = trace {
                let (took, outcome) = (begun.elapsed().as_secs_f64() * 1e3, outcome(&response));
                trace.say(format_args!("this node answers its client after {took:.1} ms: {outcome}"));
            }
            give_back(&mut response);
            drop(message);
            let delivery = if is_link { Delivery::new(own, None) } else { budgets.answer(own, pipeline) };
            Ok(response.map(|body| Body::new(Leaving { body, delivery, _watch: watch })))
        })
    }
}

/// Tells a connection that it has begun a request. Returns `None` for that of a node, which carries its own deadline.
fn note_request(accepted: &Accepted, request: &Request<Body>) -> Option<Received> {
    if is_of_a_peer(request.uri().path()) {
        accepted.progress.stop_counting_as_client();
        return None;
    }
    accepted.begun.add();
    Some(accepted.progress.receive(request.version()))
}

fn is_of_a_peer(path: &str) -> bool {
    path.split('/').nth(1).is_some_and(|service| service.ends_with("PeerService"))
}

/// In a browser, people give their token as the password, with any user name. From here on, it is like that of other
/// programs.
fn accept_password(headers: &mut HeaderMap) {
    let bearer = |given: &HeaderValue| {
        let (scheme, given) = given.to_str().ok()?.split_once(' ')?;
        let given = BASE64_STANDARD.decode(given).ok().filter(|_| scheme.eq_ignore_ascii_case("basic"))?;
        let (_user, bearer) = std::str::from_utf8(&given).ok()?.split_once(':')?;
        HeaderValue::from_str(&format!("Bearer {bearer}")).ok()
    };
    if let Some(bearer) = headers.get(header::AUTHORIZATION).and_then(bearer) {
        headers.insert(header::AUTHORIZATION, bearer);
    }
}

/// The outcome of a request, for the log.
fn outcome(response: &Response<Body>) -> String {
    match Status::from_header_map(response.headers()) {
        Some(status) => format!("{:?}", status.code()),
        None => response.status().to_string(),
    }
}

/// The answer to a request that is refused here, in the protocol of the request.
fn refused(request: &Request<Body>, status: &Status) -> Response<Body> {
    if is_grpc(request) {
        return status.clone().into_http();
    }
    let mut response = Response::new(Body::new(format!("{}\n", status.message())));
    let text = HeaderValue::from_static("text/plain; charset=utf-8");
    response.headers_mut().insert(header::CONTENT_TYPE, text);
    *response.status_mut() = match status.code() {
        Code::Unauthenticated => {
            for scheme in ["Bearer", "Basic realm=\"thrifty\", charset=\"UTF-8\""] {
                response.headers_mut().append(header::WWW_AUTHENTICATE, HeaderValue::from_static(scheme));
            }
            StatusCode::UNAUTHORIZED
        }
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        code => {
            response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
            match code {
                Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
                _ => StatusCode::TOO_MANY_REQUESTS,
            }
        }
    };
    response
}

#[cfg(test)]
mod tests {
    use super::*;
    use tonic::codegen::http::Version;
    use tonic::codegen::{Body as _, Bytes};

    impl Budgets {
        /// Answers a request, and returns the part that the client has to read.
        pub(in crate::node) fn send(&self, path: &str, answer: &'static str) -> Bytes {
            let delivery = self.answer(Arc::new(self.hold(path).unwrap()), None);
            let mut body = Leaving { body: Body::new(answer.to_owned()), delivery, _watch: None };
            let mut context = Context::from_waker(std::task::Waker::noop());
            match Pin::new(&mut body).poll_frame(&mut context) {
                Poll::Ready(Some(Ok(frame))) => frame.into_data().unwrap(),
                _ => panic!("there is an answer"),
            }
        }
    }

    #[test]
    fn an_answer_counts_until_the_client_has_read_it() {
        let budgets = Budgets::new(None);
        let answer = budgets.send("/v1/kv/a", "apple");
        assert_eq!(budgets.idle(), None);
        drop(answer);
        assert!(budgets.idle().is_some());
    }

    #[test]
    fn a_connection_is_limited_to_its_share_and_to_a_few_links() {
        let all = Budgets::new(Some(Budget::new(3 * MAX_CONNECTION_BYTES)));
        let (one, other) = (all.share(false), all.share(false));
        let put = |budgets: &Budgets| budgets.hold("/thrifty.store.v1.StoreService/Put");
        let link = |budgets: &Budgets| budgets.links.hold(1);
        let check = |hold: &dyn Fn(&Budgets) -> Result<Held, Status>, most| {
            let held: Vec<_> = (0..most).map(|_| hold(&one).unwrap()).collect();
            assert!(hold(&one).is_err());
            hold(&other).unwrap();
            drop(held);
            hold(&one).unwrap();
        };
        check(&put, MAX_CONNECTION_BYTES / REQUEST_BYTES);
        check(&link, LINKS_PER_CONNECTION);
        let clients: Vec<_> = (0..3).map(|_| all.share(false)).collect();
        let _all_of_it: Vec<_> =
            clients.iter().map(|one| one.clients.hold(MAX_CONNECTION_BYTES).unwrap()).collect();
        assert!(other.hold("/v1/kv/a").is_err());
        other.hold("/thrifty.location.v1.LocationPeerService/Gossip").unwrap();
    }

    #[test]
    fn a_token_may_come_as_a_password() {
        let accepted = |given: &'static str| {
            let mut headers =
                HeaderMap::from_iter([(header::AUTHORIZATION, HeaderValue::from_static(given))]);
            accept_password(&mut headers);
            headers[header::AUTHORIZATION].to_str().unwrap().to_owned()
        };
        assert_eq!(accepted("Basic YW5uOnI6dTpz"), "Bearer r:u:s");
        for other in ["Basic YW5u", "Basic ?", "Basic YTo=AA", "Basic YToK", "Bearer a~b~c", ""] {
            assert_eq!(accepted(other), other);
        }
    }

    /// A service that never answers.
    struct Silent;

    impl Service<Request<Body>> for Silent {
        type Response = Response<Body>;
        type Error = Status;
        type Future = std::future::Pending<Result<Response<Body>, Status>>;

        fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
            Poll::Ready(Ok(()))
        }

        fn call(&mut self, _: Request<Body>) -> Self::Future {
            std::future::pending()
        }
    }

    #[test]
    fn only_a_grpc_request_to_a_store_opens_a_link() {
        let check = |has_store: bool, version, is_link: bool| {
            let all = Budgets::new(has_store.then(|| Budget::new(CLIENT_BYTES)));
            let request = Request::builder().version(version).uri(LINK_PATH);
            let request = request.header(header::CONTENT_TYPE, "application/grpc").body(Body::empty());
            let limits = Limits { budgets: all.clone(), authorizer: None };
            let _under_way = limits.layer(Silent).call(request.unwrap());
            let counted = (!all.links.is_free(), !all.peers.is_free());
            assert_eq!(counted, (is_link, !is_link), "{has_store} {version:?}");
        };
        check(true, Version::HTTP_2, true);
        check(true, Version::HTTP_11, false);
        check(false, Version::HTTP_2, false);
    }
}
