#!/usr/bin/env python3
"""Checks which installations and upgrades the Helm chart refuses: `upgrades.py CHART`.

The chart decides by what it finds in the cluster. A small HTTP server stands for the API server of Kubernetes here.
"""

import copy
import functools
import json
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import yaml

CORE, APPS = "/api/v1/namespaces/default", "/apis/apps/v1/namespaces/default"
OFF, ACCEPT, PREFER, REQUIRE = "tls.enabled=false", "tls.mode=accept", "tls.mode=prefer", "tls.mode=require"


def resources(version: str, *kinds: str) -> dict:
    """What the API server says about the kinds of one group."""
    listed = [{"name": f"{kind.lower()}s", "kind": kind, "namespaced": True, "verbs": ["get"]} for kind in kinds]
    return {"kind": "APIResourceList", "groupVersion": version, "resources": listed}


# Helm asks for these before it renders a chart.
DISCOVERY = {
    "/version": {"major": "1", "minor": "34", "gitVersion": "v1.34.0"},
    "/api": {"versions": ["v1"]},
    "/apis": {
        "groups": [
            {"name": group, "versions": [{"groupVersion": f"{group}/v1", "version": "v1"}]}
            for group in ["apps", "policy"]
        ]
    },
    "/api/v1": resources("v1", "ConfigMap", "PersistentVolumeClaim", "Pod", "Secret", "Service"),
    "/apis/apps/v1": resources("apps/v1", "StatefulSet"),
    "/apis/policy/v1": resources("policy/v1", "PodDisruptionBudget"),
}


class Api(BaseHTTPRequestHandler):
    """Serves `objects` by their paths."""

    objects: dict[str, dict] = {}

    def do_GET(self) -> None:
        found = (DISCOVERY | self.objects).get(self.path.partition("?")[0])
        self.send_response(200 if found else 404)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps(found).encode() if found else b"")

    def log_message(self, *_: object) -> None:
        pass


def helm(values: str, *options: str) -> subprocess.CompletedProcess[str]:
    """Renders the chart, without the user's own cluster."""
    command = ["helm", "template", "thrifty", sys.argv[1], "--kubeconfig=/dev/null", "--namespace=default"]
    return subprocess.run([*command, "--set", values, *options], capture_output=True, text=True, check=False)


@functools.cache
def rendered(values: str) -> dict[str, dict]:
    """The chart's objects by their kinds."""
    return {it["kind"]: it for it in yaml.safe_load_all(helm(values).stdout)}


def stateful_set(nodes: int, tls: str = REQUIRE) -> dict:
    """The chart's StatefulSet with so many nodes."""
    return copy.deepcopy(rendered(f"nodes={nodes},{tls}")["StatefulSet"])


def cluster(
    pods: str,
    volumes: int = 0,
    strategy: str = "RollingUpdate",
    checksum: bool = True,
    tls: str = REQUIRE,
    old_tls: str = REQUIRE,
) -> dict[str, dict]:
    """An installed chart. A pod is ready (R), ready but not updated (o), not ready (n), stopping (s) or missing (-)."""
    installed = stateful_set(len(pods), tls)
    installed["spec"]["updateStrategy"] = {"type": strategy}
    installed["status"] = {"updatedReplicas": len(pods) - pods.count("o")}
    if not checksum:
        del installed["metadata"]["annotations"]
    objects = {f"{APPS}/statefulsets/thrifty": installed}
    for number, state in enumerate(pods):
        if state != "-":
            objects[f"{CORE}/pods/thrifty-{number}"] = {
                "kind": "Pod",
                "metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"} if state == "s" else {},
                "spec": stateful_set(len(pods), old_tls if state == "o" else tls)["spec"]["template"]["spec"],
                "status": {"conditions": [{"type": "Ready", "status": str(state != "n")}]},
            }
    return objects | claims(*range(volumes or len(pods)))


def claims(*numbers: int, deleted: bool = False) -> dict[str, dict]:
    """The volumes of the pods with these numbers."""
    claim = {"kind": "PersistentVolumeClaim", "metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z" * deleted}}
    return {f"{CORE}/persistentvolumeclaims/data-thrifty-{number}": claim for number in numbers}


def scaled_to_zero(volumes: int) -> dict[str, dict]:
    """An installed chart after `kubectl scale --replicas 0`."""
    objects = cluster("-" * volumes)
    objects[f"{APPS}/statefulsets/thrifty"]["spec"]["replicas"] = 0
    return objects


def check_tls_settings() -> None:
    """In each mode, the backup has to reach the nodes of both neighbouring modes, too."""

    def settings(owner: dict) -> list[str]:
        env = owner["spec"]["template"]["spec"]["containers"][0]["env"]
        return [it["value"] for it in env if it["name"] in ["THRIFTY_TLS", "THRIFTY_TLS_MODE", "THRIFTY_INSECURE"]]

    for tls, of_node, of_backup in [
        (OFF, ["yes"], []),
        (ACCEPT, ["/certs", "accept", "yes"], []),
        (PREFER, ["/certs", "prefer", "yes"], ["/certs"]),
        (REQUIRE, ["/certs"], ["/certs"]),
        # The values of an earlier chart.
        ("tls.mode=null,zones=null", ["/certs"], ["/certs"]),
    ]:
        objects = rendered(f"{tls},backup.schedule=@daily,backup.claim=backups")
        found = settings(objects["StatefulSet"]), settings(objects["CronJob"]["spec"]["jobTemplate"])
        if found != (of_node, of_backup):
            sys.exit(f"FAILED: with {tls}, the nodes and the backup get {found}")


def main() -> None:
    """Fails at the first wrong decision."""
    if any(stateful_set(nodes)["spec"]["template"] != stateful_set(3)["spec"]["template"] for nodes in [1, 4, 9]):
        sys.exit("FAILED: the pods' template depends on nodes, so changing nodes restarts them")
    check_tls_settings()

    server = ThreadingHTTPServer(("127.0.0.1", 0), Api)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    address = f"--kube-apiserver=http://127.0.0.1:{server.server_port}"
    for what, objects, values, refusal in [
        ("a first installation", {}, "nodes=3", None),
        ("an installation over its volumes", claims(0, 1, 2), "nodes=3", None),
        ("an installation over fewer volumes", claims(0, 1, 2), "nodes=5", None),
        ("an installation over more volumes", claims(0, 1, 2, 3, 4), "nodes=3", "set nodes=5"),
        ("one node over two volumes", claims(0, 1), "nodes=1", "set nodes=3"),
        ("five volumes of six", claims(0, 1, 2, 4, 5), "nodes=3", "set nodes=6"),
        ("an installation beside a deleted volume", claims(0, 1, 2) | claims(3, deleted=True), "nodes=3", None),
        ("starting all stopped pods", scaled_to_zero(5), "nodes=5", None),
        ("starting some of them", scaled_to_zero(5), "nodes=3", "set nodes=5"),
        ("growth with an update", cluster("RRR"), "nodes=5,image.tag=new", None),
        ("growth of one node", cluster("R"), "nodes=3", None),
        ("growth while a pod is down", cluster("nRR"), "nodes=4", None),
        ("a shrink", cluster("RRRR"), "nodes=3", None),
        ("a shrink by a pod that is down", cluster("RRRnn"), "nodes=4", None),
        ("a shrink by two", cluster("RRRRR"), "nodes=3", "one at a time"),
        ("a shrink with an update", cluster("RRRR"), "nodes=3,image.tag=new", "then nodes alone"),
        ("a shrink of an earlier chart", cluster("RRRR", checksum=False), "nodes=3", "then nodes alone"),
        ("a shrink during an update", cluster("ooRR"), "nodes=3", "being updated"),
        ("a shrink while a pod is down", cluster("RnRR"), "nodes=3", "thrifty-1 is not ready"),
        ("a shrink right after a shrink", cluster("RRRR", volumes=5), "nodes=3", "pvc data-thrifty-4"),
        ("an update right after a shrink", cluster("RRR", volumes=4), "image.tag=new", "pvc data-thrifty-3"),
        ("undoing a shrink", cluster("RRR", volumes=4), "nodes=4", None),
        ("an update of an earlier chart", cluster("RRR", checksum=False), "nodes=3", None),
        ("an update while pod 0 is down", cluster("nRR"), "image.tag=new", "thrifty-0 is not ready"),
        ("an update while pod 0 stops", cluster("sRR"), "image.tag=new", "thrifty-0 is not ready"),
        ("an update while pod 1 is missing", cluster("R-R"), "image.tag=new", "thrifty-1 is not ready"),
        ("an update by hand while pod 0 is down", cluster("nRR", strategy="OnDelete"), "image.tag=new", None),
        ("the repair of a failed update", cluster("oon"), "image.tag=new", None),
        ("the repair of a failed installation", cluster("nnn"), "image.tag=new", None),
        ("accepting TLS", cluster("RRR", tls=OFF), ACCEPT, None),
        ("preferring TLS", cluster("RRR", tls=ACCEPT), PREFER, None),
        ("requiring TLS", cluster("RRR", tls=PREFER), REQUIRE, None),
        ("the step back to prefer", cluster("RRR"), PREFER, None),
        ("the step back to accept", cluster("RRR", tls=PREFER), ACCEPT, None),
        ("the step back to no TLS", cluster("RRR", tls=ACCEPT), OFF, None),
        ("TLS at once", cluster("RRR", tls=OFF), REQUIRE, "from off to require"),
        ("two steps back", cluster("RRR"), ACCEPT, "from require to accept"),
        ("a step during a step", cluster("oRR", tls=ACCEPT, old_tls=OFF), PREFER, "from off to prefer on thrifty-0"),
        ("undoing a failed step", cluster("oon", tls=ACCEPT, old_tls=OFF), OFF, None),
        ("TLS at once for one node", cluster("R", tls=OFF), f"nodes=1,{REQUIRE}", None),
        ("TLS at once by hand", cluster("RRR", strategy="OnDelete", tls=OFF), REQUIRE, None),
        ("no TLS after a failed installation", cluster("nnn"), OFF, None),
    ]:
        Api.objects = objects
        ended = helm(values, address, "--dry-run=server", "--disable-openapi-validation", "--take-ownership")
        if not (refusal in ended.stderr if refusal else ended.returncode == 0):
            sys.exit(f"FAILED: the chart {'refuses' if ended.returncode else 'accepts'} {what}\n{ended.stderr}")


main()
