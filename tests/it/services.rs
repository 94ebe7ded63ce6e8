//! The standard gRPC services: health checks and reflection; and the health checks over HTTP.

use crate::rig::http::ask;
use crate::rig::{LONGEST, Rig, Signal, until};
use prost::Message;
use prost_types::FileDescriptorProto;
use thrifty::wire::location::location_service_client::LocationServiceClient;
use thrifty::wire::store::store_service_client::StoreServiceClient;
use thrifty::wire::store::watch_request::Scope;
use thrifty::wire::store::{PutRequest, WatchRequest};
use thrifty::wire::{channel, location};
use tokio::task::JoinHandle;
use tokio_stream::StreamExt;
use tonic::Code;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;
use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;
use tonic_reflection::pb::v1::server_reflection_response::MessageResponse;
use tonic_reflection::pb::v1::{ServerReflectionRequest, ServerReflectionResponse};

/// The names for health checks: the node as a whole, and each service for clients.
const ALL: [&str; 3] = ["", SERVICES[0], SERVICES[1]];

const SERVICES: [&str; 2] = ["thrifty.location.v1.LocationService", "thrifty.store.v1.StoreService"];

async fn health(address: &str, service: &str) -> Result<ServingStatus, Code> {
    let mut client = HealthClient::new(channel::lazy(&address.parse().unwrap(), None));
    let request = HealthCheckRequest { service: service.to_owned() };
    Ok(client.check(request).await.map_err(|status| status.code())?.into_inner().status())
}

#[test]
fn node_reports_healthy_once_it_is_in_a_ring() {
    let rig = Rig::new();
    // This peer never replies, so the node looks for a ring for ever.
    let silent = std::net::TcpListener::bind(rig.any_port()).unwrap();
    let waiting = rig.join("waiting", &silent.local_addr().unwrap().to_string());
    let address = waiting.address();
    for service in ALL {
        let seen = until("it reports its health", || match rig.wait(health(&address, service)) {
            Err(Code::Unavailable) => None,
            told => Some(told),
        });
        assert_eq!(seen, Ok(ServingStatus::NotServing), "{service:?}");
    }

    let nodes = rig.ring_of(1);
    for service in ALL {
        until(format!("{service:?} serves"), || {
            let told = rig.wait(health(&nodes[0].address(), service));
            (told == Ok(ServingStatus::Serving)).then_some(())
        });
    }
    assert_eq!(rig.wait(health(&nodes[0].address(), "no.such.Service")), Err(Code::NotFound));
}

#[test]
fn location_node_reports_no_health_for_the_store_service() {
    let rig = Rig::new();
    let node = rig.spawn("location", &["--listen", &rig.any_port(), "--memory", "--bootstrap"]);
    let address = node.address();
    until("it serves", || {
        (rig.wait(health(&address, SERVICES[0])) == Ok(ServingStatus::Serving)).then_some(())
    });
    assert_eq!(rig.wait(health(&address, SERVICES[1])), Err(Code::NotFound));
}

/// Collects the health reports of a service from when it serves until the node is gone.
fn watched(rig: &Rig, address: &str, service: &str) -> JoinHandle<Vec<ServingStatus>> {
    let request = HealthCheckRequest { service: service.to_owned() };
    let answers = rig.wait(async {
        let mut client = HealthClient::new(channel::lazy(&address.parse().unwrap(), None));
        let mut answers = client.watch(request).await.unwrap().into_inner();
        while answers.message().await.unwrap().unwrap().status() != ServingStatus::Serving {}
        answers
    });
    let told = answers.map_while(Result::ok).map(|answer| answer.status());
    rig.runtime().spawn(told.collect())
}

#[test]
#[ignore = "gate"]
fn stopping_node_reports_not_serving() {
    for way in ["interrupt", "leave", "shutdown"] {
        let rig = Rig::new();
        let mut nodes = rig.ring_of(2);
        let address = nodes[1].address();
        let watching = ALL.map(|service| (service, watched(&rig, &address, service)));
        match way {
            "interrupt" => nodes[1].interrupt(),
            "leave" => _ = rig.tool("storectl", &["--peer", &address, way]).silent(),
            _ => assert!(rig.tool("storectl", &["--peer", &address, way]).ok().contains("is stopping")),
        }
        nodes[1].ends_well();
        for (service, told) in watching {
            let told = rig.wait(told).unwrap();
            assert_eq!(told, [ServingStatus::NotServing], "{way}: {service:?}");
        }
    }
}

#[test]
#[ignore = "gate"]
fn node_without_a_majority_is_alive_but_not_ready() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(2);
    let address = nodes[0].address();
    let asked = |path: &str| ask(&address, &format!("GET {path}"), &[], b"").unwrap();
    assert_eq!(asked("/readyz").status, 200);
    nodes[1].kill();
    let why = until("it notices the lost majority", || {
        Some(asked("/readyz")).filter(|answer| answer.status == 503)
    });
    assert!(why.text().contains("1 of 2 members"), "{}", why.text());
    assert_eq!(asked("/livez").status, 200);
    until("gRPC says the same", || {
        (rig.wait(health(&address, "")) == Ok(ServingStatus::NotServing)).then_some(())
    });
}

#[test]
#[ignore = "gate"]
fn draining_node_serves_but_is_not_ready() {
    let rig = Rig::new();
    let mut node = rig.node("1", &rig.any_port(), &["--bootstrap", "--drain-for", "1h"]);
    let address = node.address();
    let asked = |request: &str| ask(&address, request, &[], b"apple").unwrap().status;
    until("it is ready", || (asked("GET /readyz") == 200).then_some(()));
    node.interrupt();
    until("it reports that it drains", || (asked("GET /readyz") == 503).then_some(()));
    assert_eq!((asked("PUT /v1/kv/a"), asked("GET /v1/kv/a"), asked("GET /livez")), (204, 200, 200));
    node.signal_until_it_ends(Signal::INT);
    node.ends_well();
}

async fn reflect(address: &str, asked: MessageRequest) -> ServerReflectionResponse {
    let mut client = ServerReflectionClient::new(channel::lazy(&address.parse().unwrap(), None));
    let request = ServerReflectionRequest { host: String::new(), message_request: Some(asked) };
    let mut answers = client.server_reflection_info(tokio_stream::once(request)).await.unwrap().into_inner();
    answers.next().await.unwrap().unwrap()
}

#[test]
fn reflection_describes_the_services_and_the_details_of_errors() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let ask = |request| rig.wait(reflect(&nodes[0].address(), request)).message_response;
    let answer = ask(MessageRequest::ListServices(String::new()));
    let Some(MessageResponse::ListServicesResponse(listed)) = answer else { panic!("{answer:?}") };
    let names: Vec<&str> = listed.service.iter().map(|service| service.name.as_str()).collect();
    for service in SERVICES.into_iter().chain(["grpc.health.v1.Health"]) {
        assert!(names.contains(&service), "{service} is not in {names:?}");
    }

    // A tool can only use a file if it gets the imported ones, too.
    let symbols = names.into_iter().chain(["google.rpc.ErrorInfo", "google.rpc.RetryInfo"]);
    let mut requests = Vec::from_iter(symbols.map(|it| MessageRequest::FileContainingSymbol(it.into())));
    while let Some(request) = requests.pop() {
        let answer = ask(request.clone());
        let Some(MessageResponse::FileDescriptorResponse(files)) = answer else {
            panic!("{request:?}: {answer:?}")
        };
        let file = FileDescriptorProto::decode(&files.file_descriptor_proto[0][..]).unwrap();
        requests.extend(file.dependency.into_iter().map(MessageRequest::FileByFilename));
    }
}

#[test]
fn watches_are_refused_before_they_block_their_connection() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    rig.wait(async {
        let mut store = StoreServiceClient::new(channel::lazy(&nodes[0].address().parse().unwrap(), None));
        let (watch, mut open) =
            (WatchRequest { scope: Some(Scope::Key("a".into())), ..WatchRequest::default() }, Vec::new());
        let refused = loop {
            match tokio::time::timeout(LONGEST, store.watch(watch.clone())).await.unwrap() {
                Ok(stream) => open.push(stream),
                Err(status) => break status,
            }
        };
        assert_eq!((open.len(), refused.code()), (448, Code::ResourceExhausted), "{refused}");
        store.put(PutRequest { key: "b".into(), ..PutRequest::default() }).await.unwrap();
    });
}

#[test]
#[ignore = "gate"]
fn watch_of_the_layout_reports_a_new_address() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(3);
    let (peer, moved) = (nodes[0].address(), rig.at(7001));
    let watch = async {
        LocationServiceClient::new(channel::lazy(&peer.parse().unwrap(), None))
            .watch(location::WatchRequest {})
            .await
    };
    let mut layouts = rig.wait(watch).unwrap().into_inner();
    let mut next = || {
        rig.wait(async { tokio::time::timeout(LONGEST, layouts.message()).await })
            .unwrap()
            .unwrap()
            .unwrap()
            .layout
            .unwrap()
    };
    let epoch = next().epoch;
    nodes[2].stop();
    let _moved = rig.node("3", &moved, &["--peer", &peer]);
    let layout = next();
    assert!(layout.epoch == epoch && layout.members.iter().any(|member| member.address == moved));
}
