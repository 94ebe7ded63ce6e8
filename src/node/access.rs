//! Checks whether the sender of a request may make this call. The store then checks its rights for single keys, with
//! the [`Access`] that it gets from here.
//!
//! Without TLS, every program that reaches the port may do everything. That also holds for clients without TLS at a
//! node that accepts both.
//!
//! One table lists the gRPC calls, another one the HTTP paths. What is missing there is for nodes or administrators
//! only. The log names each program that changes the ring, and those that the node refuses.

use super::connection_limits::Accepted;
use super::protocols::is_grpc;
use super::secured::Caller;
use crate::core::ring::users::Level;
use crate::location::Location;
use crate::location::access::Access;
use crate::wire::bearer::{BearerToken, NoBearerToken};
use crate::wire::channel;
use crate::wire::ring_header;
use crate::wire::tls::Holder;
use tonic::codegen::http::Request;
use tonic::{Code, Status};

/// What a call needs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Needs {
    Nothing,
    /// This right, for some keys at least.
    Right(Level),
    /// An administrator, and a line in the log.
    Action,
    /// The certificate of a node.
    Node,
    /// There is nothing at this path.
    NoSuchPath,
}

const READ: Needs = Needs::Right(Level::Read);
const WRITE: Needs = Needs::Right(Level::Write);
const ADMIN: Needs = Needs::Right(Level::Admin);

/// The gRPC calls. A name that ends in `/` stands for all calls of that service that are not listed above it.
const CALLS: [(&str, Needs); 47] = [
    ("grpc.health.v1.Health/", Needs::Nothing),
    ("grpc.reflection.v1.ServerReflection/", READ),
    ("grpc.reflection.v1alpha.ServerReflection/", READ),
    // The store checks the right for each group.
    ("thrifty.group.v1.GroupService/Work", WRITE),
    ("thrifty.group.v1.GroupService/DrainWorker", WRITE),
    ("thrifty.group.v1.GroupService/RemoveGroup", WRITE),
    ("thrifty.group.v1.GroupService/GetGroup", READ),
    ("thrifty.group.v1.GroupService/WatchGroup", READ),
    ("thrifty.group.v1.GroupService/ListGroups", READ),
    ("thrifty.group.v1.GroupService/", Needs::Action),
    ("thrifty.location.v1.LocationService/GetLayout", READ),
    ("thrifty.location.v1.LocationService/Locate", READ),
    ("thrifty.location.v1.LocationService/Status", READ),
    ("thrifty.location.v1.LocationService/Watch", READ),
    ("thrifty.location.v1.LocationService/GetUsers", ADMIN),
    ("thrifty.location.v1.LocationService/CheckCollections", ADMIN),
    ("thrifty.location.v1.LocationService/SetUsers", Needs::Action),
    ("thrifty.location.v1.LocationService/SetReplicas", Needs::Action),
    ("thrifty.location.v1.LocationService/FinishUpgrade", Needs::Action),
    ("thrifty.location.v1.LocationService/Leave", Needs::Action),
    ("thrifty.location.v1.LocationService/Remove", Needs::Action),
    ("thrifty.location.v1.LocationService/Shutdown", Needs::Action),
    ("thrifty.location.v1.LocationService/", Needs::Action),
    // Clients use it to find the nodes on their machine.
    ("thrifty.location.v1.LocationPeerService/Probe", READ),
    ("thrifty.location.v1.LocationPeerService/", Needs::Node),
    ("thrifty.store.v1.StoreService/Put", WRITE),
    ("thrifty.store.v1.StoreService/Get", READ),
    ("thrifty.store.v1.StoreService/Delete", WRITE),
    ("thrifty.store.v1.StoreService/Increment", WRITE),
    ("thrifty.store.v1.StoreService/Touch", WRITE),
    // The store checks each request in these three.
    ("thrifty.store.v1.StoreService/Transact", READ),
    ("thrifty.store.v1.StoreService/Batch", READ),
    ("thrifty.store.v1.StoreService/Pipeline", READ),
    ("thrifty.store.v1.StoreService/Scan", READ),
    ("thrifty.store.v1.StoreService/Watch", READ),
    // The store leaves out what a user may not see.
    ("thrifty.store.v1.StoreService/Traffic", READ),
    ("thrifty.store.v1.StoreService/TakeSnapshots", READ),
    ("thrifty.store.v1.StoreService/AskSnapshot", READ),
    ("thrifty.store.v1.StoreService/ReadMembers", READ),
    ("thrifty.store.v1.StoreService/StageMembers", WRITE),
    ("thrifty.store.v1.StoreService/CommitMembers", WRITE),
    ("thrifty.store.v1.StoreService/Digests", ADMIN),
    ("thrifty.store.v1.StoreService/Repair", ADMIN),
    ("thrifty.store.v1.StoreService/Scrub", ADMIN),
    ("thrifty.store.v1.StoreService/NoteBackup", ADMIN),
    ("thrifty.store.v1.StoreService/", Needs::Action),
    ("thrifty.store.v1.StorePeerService/", Needs::Node),
];

/// The HTTP paths. Load balancers and service managers, which have no certificate, ask the first two.
const PATHS: [(&str, Needs); 16] = [
    ("/livez", Needs::Nothing),
    ("/readyz", Needs::Nothing),
    ("/metrics", READ),
    ("/", READ),
    ("/events", READ),
    ("/page.css", READ),
    ("/scripts", READ),
    // The store checks the key of `/keys/unlock` and `/keys/members`.
    ("/keys", READ),
    ("/group", READ),
    ("/v1/status", READ),
    ("/v1/ring", READ),
    ("/v1/locate", READ),
    // The store checks each key.
    ("/v1/kv", READ),
    ("/v1/batch", READ),
    ("/v1/transaction", READ),
    ("/v1/groups", READ),
];

/// What a call needs, and its name for the log. The name never comes from the request, which could contain anything.
fn needs(is_grpc: bool, path: &str) -> (&'static str, Needs) {
    if is_grpc {
        let call = path.trim_start_matches('/');
        let row =
            CALLS.iter().find(|(name, _)| *name == call || name.ends_with('/') && call.starts_with(name));
        let (name, needs) = row.copied().unwrap_or(("", Needs::Node));
        return (name.rsplit('/').next().filter(|name| !name.is_empty()).unwrap_or("a call"), needs);
    }
    let below =
        |name: &str| path.strip_prefix(name).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'));
    PATHS.iter().find(|(name, _)| below(name)).copied().unwrap_or(("a path", Needs::NoSuchPath))
}

/// Whether calls to this path need no certificate.
pub(super) fn is_open(path: &str) -> bool {
    [true, false].into_iter().any(|is_grpc| needs(is_grpc, path).1 == Needs::Nothing)
}

/// Checks the sender of each request to a node.
pub(super) struct Authorizer(pub(super) Location);

impl Authorizer {
    /// Says what the sender of a request may do. Fails if it may not make this call, or means another ring.
    pub(super) fn admit<B>(&self, request: &Request<B>, from: Option<&Accepted>) -> Result<Access, Status> {
        let (call, needs) = needs(is_grpc(request), request.uri().path());
        // Both nodes and clients probe, so that says nothing.
        if let Some(from) = from.filter(|_| call != "Probe") {
            let protocol = match (needs, is_grpc(request)) {
                (Needs::Nothing, _) => "health check",
                (_, true) => "gRPC",
                (_, false) => "HTTP",
            };
            self.note(from, protocol, || needs == Needs::Node || channel::is_of_node(request));
        }
        let admitted = self.judge(request, needs, from);
        if let (Ok(_), Some(ring)) = (&admitted, request.headers().get(ring_header::NAME)) {
            ring_header::check(ring, self.0.layout().as_deref())?;
        }
        let origin =
            || from.and_then(|from| from.origin).map_or(String::new(), |origin| format!(" at {origin}"));
        match &admitted {
            Ok(_) if needs == Needs::Action => {
                news!("audit: {}{} called {call}", self.who(request, from), origin());
            }
            Err(status) if [Code::PermissionDenied, Code::Unauthenticated].contains(&status.code()) => {
                self.0.refusals().say(&self.who(request, from), &origin(), call, status.message());
            }
            _ => {}
        }
        admitted.map(|access| access.at(from.and_then(|from| from.origin)))
    }

    /// Where TLS is optional, lists the sender among the clients, unless its first request shows that it is a node.
    pub(super) fn note(&self, from: &Accepted, protocol: &'static str, is_node: impl FnOnce() -> bool) {
        let (Some(caller), Some(origin)) = (&from.caller, from.origin) else { return };
        let Some(uses_tls) = caller.chose_tls() else { return };
        from.listed.get_or_init(|| {
            let is_client = !is_node() && caller.holder() != Some(Holder::Node);
            is_client.then(|| self.0.clients().connect(origin.ip().to_canonical(), protocol, uses_tls))
        });
    }

    /// Says what a client of Redis may do, by its token or else by its certificate.
    #[cfg(feature = "store")]
    pub(super) fn admit_redis(
        &self,
        bearer: Option<BearerToken<'_>>,
        from: &Accepted,
    ) -> Result<Access, Status> {
        let Some(caller) = from.checked() else { return Ok(Access::FULL) };
        let admitted = self.access(bearer, Level::Read, caller);
        if let (Err(status), Some(_)) = (&admitted, bearer) {
            let origin = from.origin.map_or(String::new(), |origin| format!(" at {origin}"));
            self.0.refusals().say(&self.name(Ok(bearer), caller), &origin, "AUTH", status.message());
        }
        admitted
    }

    /// The sender of a request, for the log.
    fn who<B>(&self, request: &Request<B>, from: Option<&Accepted>) -> String {
        let Some(caller) = from.and_then(Accepted::checked) else { return "a client".into() };
        self.name(BearerToken::of(request.headers()), caller)
    }

    fn name(&self, bearer: Result<Option<BearerToken<'_>>, NoBearerToken>, caller: &Caller) -> String {
        match (bearer, caller.holder()) {
            (Ok(Some(bearer)), _) if Access::of_token(&self.0, bearer).is_known() => {
                format!("user {}", bearer.user)
            }
            (Ok(None), Some(Holder::Admin)) => "an administrator".into(),
            (Ok(None), Some(holder)) => format!("a {}", holder.name()),
            _ => "a stranger".into(),
        }
    }

    fn judge<B>(
        &self,
        request: &Request<B>,
        needs: Needs,
        from: Option<&Accepted>,
    ) -> Result<Access, Status> {
        let Some(caller) = from.and_then(Accepted::checked) else { return Ok(Access::FULL) };
        let for_nodes =
            || Err(Status::permission_denied("only nodes of the ring may do this; nothing was done"));
        let least = match needs {
            Needs::Nothing => return Ok(Access::of_certificate(&self.0)),
            Needs::NoSuchPath => return Err(Status::not_found("there is nothing at this path")),
            Needs::Node if caller.holder() != Some(Holder::Node) => return for_nodes(),
            Needs::Node => return Ok(Access::FULL),
            Needs::Action => Level::Admin,
            Needs::Right(level) => level,
        };
        let bearer = BearerToken::of(request.headers()).map_err(|_no_token| {
            Status::unauthenticated("the header `authorization` has no token of this ring; nothing was done")
        })?;
        self.access(bearer, least, caller)
    }

    /// What a client may do that needs this right at least.
    fn access(
        &self,
        bearer: Option<BearerToken<'_>>,
        least: Level,
        caller: &Caller,
    ) -> Result<Access, Status> {
        if let Some(bearer) = bearer {
            let access = Access::of_token(&self.0, bearer);
            access.check_some(least)?;
            caller.sent_token();
            return Ok(access);
        }
        match caller.holder() {
            Some(Holder::Node | Holder::Admin) => Ok(Access::FULL),
            Some(Holder::Client) if least == Level::Admin => Err(Status::permission_denied(
                "only administrators of the ring may do this: use the certificate in DIR/admin; nothing was done",
            )),
            Some(Holder::Client) => {
                let access = Access::of_certificate(&self.0);
                access.check_some(least).map(|()| access)
            }
            None => Err(Status::unauthenticated(
                "this needs a certificate of the ring, or the token of a user; nothing was done",
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::location::access::tests::member_with_user;
    use crate::node::guard::Budgets;
    use crate::wire::DESCRIPTORS;
    use prost::Message;
    use prost_types::FileDescriptorSet;
    use tonic::codegen::http::Version;
    use tonic::codegen::http::header::AUTHORIZATION;

    /// All gRPC calls of the protocol, as paths.
    fn calls() -> Vec<String> {
        let described = FileDescriptorSet::decode(DESCRIPTORS).unwrap();
        let calls = described.file.iter().flat_map(|file| {
            file.service.iter().flat_map(move |service| {
                let name = format!("{}.{}", file.package(), service.name());
                service.method.iter().map(move |method| format!("/{name}/{}", method.name()))
            })
        });
        calls.collect()
    }

    #[test]
    fn each_service_has_a_row_and_new_calls_are_not_for_users() {
        assert!(calls().len() > 20);
        for call in calls() {
            let service = &call[..=call.rfind('/').unwrap()];
            let (_, others) = needs(true, &format!("{service}New"));
            std::assert_matches!(others, Needs::Action | Needs::Node, "{service}");
            assert!(CALLS.iter().any(|(name, _)| *name == &service[1..]), "{service}");
        }
        let http = |path| needs(false, path).1;
        assert_eq!([http("/new"), http("/v1/kvx")], [Needs::NoSuchPath; 2]);
        assert_eq!(["/", "/keys", "/scripts/keys/main.js", "/v1/kv/a/b"].map(http), [READ; 4]);
    }

    #[test]
    fn every_row_names_a_call_that_exists() {
        let calls = calls();
        for (name, _) in CALLS.iter().filter(|(name, _)| name.starts_with("thrifty")) {
            let names =
                |call: &String| call[1..] == **name || name.ends_with('/') && call[1..].starts_with(name);
            assert!(calls.iter().any(names), "{name}");
        }
    }

    /// Tries every call as every kind of sender.
    #[test]
    fn a_sender_may_make_the_calls_of_its_level() {
        let (location, bearer) = member_with_user("jobs");
        let authorizer = Authorizer(location);
        let code = |holder: Option<Holder>, bearer: Option<&str>, path: &str, kind: &str| {
            let request = Request::builder().uri(path).version(Version::HTTP_2).header("content-type", kind);
            let mut request = request.body(()).unwrap();
            if let Some(bearer) = bearer {
                request.headers_mut().insert(AUTHORIZATION, format!("Bearer {bearer}").parse().unwrap());
            }
            let budgets = Budgets::new(None);
            let from = Accepted {
                budgets,
                caller: Some(Caller::of(holder)),
                origin: None,
                begun: Default::default(),
                progress: Default::default(),
                listed: Default::default(),
            };
            authorizer.admit(&request, Some(&from)).err().map(|status| status.code())
        };
        let (denied, unknown) = (Some(Code::PermissionDenied), Some(Code::Unauthenticated));
        for call in calls() {
            let (_, needs) = needs(true, &call);
            let code = |holder, bearer| code(holder, bearer, &call, "application/grpc");
            let (admin, node) = (matches!(needs, ADMIN | Needs::Action), needs == Needs::Node);
            let up_to = |refused: bool| if refused { denied } else { None };
            assert_eq!(code(None, None), if node { denied } else { unknown }, "{call}");
            assert_eq!(code(None, Some("test~jobs~1")), if node { denied } else { unknown }, "{call}");
            assert_eq!(code(None, Some(&bearer)), up_to(admin || node), "{call}");
            assert_eq!(code(Some(Holder::Client), None), up_to(admin || node), "{call}");
            assert_eq!(code(Some(Holder::Admin), None), up_to(node), "{call}");
            assert_eq!(
                code(Some(Holder::Admin), Some(&bearer)),
                up_to(admin || node),
                "the token counts: {call}"
            );
            assert_eq!(code(Some(Holder::Node), None), None, "{call}");
        }
        let http = |holder, path: &str| code(holder, None, path, "text/plain");
        assert_eq!((http(None, "/livez"), http(None, "/v1/kv/a")), (None, unknown));
        assert_eq!(http(Some(Holder::Client), "/metrics"), None);
        // A call that is sent as plain HTTP does not reach the gRPC services.
        assert_eq!(
            http(Some(Holder::Client), "/thrifty.store.v1.StorePeerService/Link"),
            Some(Code::NotFound)
        );
    }

    #[test]
    fn a_wrong_token_does_not_fall_back_to_the_rights_of_the_certificate() {
        let (location, bearer) = member_with_user("jobs");
        let authorizer = Authorizer(location);
        let caller = Some(Caller::of(Some(Holder::Admin)));
        let from = Accepted {
            budgets: Budgets::new(None),
            caller,
            origin: None,
            begun: Default::default(),
            progress: Default::default(),
            listed: Default::default(),
        };
        for header in ["Bearer test~jobs~1", "Bearer test~jobs", &bearer, "Basic YTpi"] {
            let request = Request::builder().uri("/v1/kv/a").header(AUTHORIZATION, header).body(()).unwrap();
            let refused = authorizer.admit(&request, Some(&from)).unwrap_err();
            assert_eq!(refused.code(), Code::Unauthenticated, "{header}");
            assert_eq!(authorizer.who(&request, Some(&from)), "a stranger", "{header}");
        }
    }
}
