//! What Kubernetes does to a ring: all pods start at once, and every pod that starts again has another address.
//!
//! Each pod is a network namespace, and a file of host names stands for the cluster's DNS. The settings are those of
//! `deploy/kubernetes.yaml`, without TLS.

use crate::rig::http::is_ready;
use crate::rig::{Network, Node, Rig, Signal, addresses, until};
use crate::torture::history::History;
use crate::torture::work::Work;
use std::sync::Arc;

/// The name of the service, which stands for the addresses of all pods.
const SERVICE: &str = "thrifty";

/// The settings of a node in the manifest, as options.
fn settings() -> Vec<String> {
    let manifest = include_str!("../../deploy/kubernetes.yaml");
    assert!(manifest.contains("THRIFTY_NAME, valueFrom: { fieldRef: { fieldPath: metadata.name } }"));
    assert!(manifest.contains("- configMapRef: { name: thrifty }"), "the pods don't read the config map");
    let variables = manifest.lines().filter_map(|line| {
        let (name, value) = match line.trim().strip_prefix("THRIFTY_") {
            Some(of_config_map) => of_config_map.split_once(": ")?,
            None => {
                line.trim().strip_prefix("- { name: THRIFTY_")?.strip_suffix(" }")?.split_once(", value: ")?
            }
        };
        Some((name.to_lowercase().replace('_', "-"), value.trim_matches('"').to_owned()))
    });
    let without_tls = variables.filter(|(name, _)| name != "tls");
    let options: Vec<String> = without_tls.flat_map(|(name, value)| [format!("--{name}"), value]).collect();
    assert!(options.contains(&"--expect".into()), "{options:?}");
    options
}

struct Cluster<'r> {
    rig: &'r Rig,
    network: &'r Network,
    options: Vec<String>,
    /// Where the next pod starts.
    next: usize,
    /// The place of each pod.
    places: [usize; 3],
}

impl<'r> Cluster<'r> {
    /// Starts a pod at a new address, with the data that it had before.
    fn start(&mut self, pod: usize) -> Node<'r> {
        (self.places[pod], self.next) = (self.next, self.next + 1);
        let (space, name) = (self.network.namespace(self.places[pod]), format!("pod-{pod}"));
        let options = self.options.iter().map(String::as_str).chain([
            "--insecure",
            "--on-term",
            "stop",
            "--name",
            &name,
        ]);
        self.rig.node_in(Some(&space), &name, "0.0.0.0:9900", &options.collect::<Vec<_>>())
    }

    /// Updates the DNS, which happens only after a pod has got its address.
    fn publish(&self) {
        let ips = self.places.iter().map(|place| self.network.ip(*place));
        self.network.name(&ips.map(|ip| format!("{ip} {SERVICE}\n")).collect::<String>());
    }
}

#[test]
fn ring_survives_what_kubernetes_does() {
    const PLACES: usize = 11;
    let (Some(network), rig) = (Network::make(PLACES), Rig::new()) else { return };
    let mut cluster = Cluster { rig: &rig, network: &network, options: settings(), next: 0, places: [0; 3] };
    network.name("");

    // All pods start at once, before the DNS knows any of them.
    let mut pods: Vec<Node<'_>> = (0..3).map(|pod| cluster.start(pod)).collect();
    cluster.publish();
    let ring = rig.settled(&pods).ring_id;
    rig.wait(rig.client(&addresses(&pods)).put("a", "apple")).unwrap();

    // The machine of one pod is lost. The pod gets its volume and a new address on another one.
    pods[2].kill();
    pods[2] = cluster.start(2);
    cluster.publish();
    rig.settled(&pods);

    // All pods start again at once, each with a new address.
    pods.iter_mut().for_each(Node::kill);
    pods = (0..3).map(|pod| cluster.start(pod)).collect();
    cluster.publish();
    assert_eq!(rig.settled(&pods).ring_id, ring, "it is the same ring");

    // A pod loses its volume. When it is ready, the update below may stop the next one.
    pods[1].kill();
    std::fs::remove_dir_all(rig.data("pod-1")).unwrap();
    pods[1] = cluster.start(1);
    cluster.publish();
    until("the pod is ready", || is_ready(&pods[1]).then_some(()));
    assert_eq!(rig.layout(&pods[1].address()).unwrap().members.len(), 3);
    rig.settled(&pods);

    // A rolling update under load. Each pod has to be ready before the next one stops.
    let history = Arc::new(History::new("kubernetes", "kubernetes.jsonl"));
    let mut work = Work::start(&rig, &addresses(&pods), history);
    work.wants_each_second(&rig, 200);
    work.reaches(50);
    for (pod, node) in pods.iter_mut().enumerate().rev() {
        node.signal(Signal::TERM);
        node.ends_well();
        *node = cluster.start(pod);
        cluster.publish();
        until("the pod is ready", || is_ready(node).then_some(()));
        work.reaches(work.acknowledged() + 50);
    }
    rig.settled(&pods);
    let verdict = work.judged(&rig, &addresses(&pods));
    assert!(verdict.wrong.is_empty() && verdict.keys == verdict.read_back, "{verdict:#?}");
    assert_eq!(rig.wait(rig.client(&addresses(&pods)).get("a")).unwrap().unwrap().value, "apple");
}
