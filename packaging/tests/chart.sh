#!/usr/bin/env bash
# Checks the Helm chart, as a folder or packed: `chart.sh CHART`.
set -euo pipefail
chart=$(realpath "${1:?which chart?}")
source "$(dirname "$0")/../common.sh"
use_tools
manifests=$(mktemp --suffix .yaml)
trap 'rm "$manifests"' EXIT

for values in deploy/helm/values.yaml packaging/tests/values.yaml; do
  helm lint --strict --quiet --values "$values" "$chart"
  helm template thrifty --values "$values" "$chart" >"$manifests"
  kubernetes-validate --strict --quiet "$manifests"
  grep -q "thrifty:$version\"" "$manifests" || fail "appVersion in deploy/helm/Chart.yaml is not $version"
done
for wrong in nodes=2 replicas=5 storage.size=10GB tls.enabled=no env.THRIFTY_DRAIN_FOR=1s backup.schedule=@daily; do
  if helm template thrifty --set "$wrong" "$chart" >/dev/null 2>&1; then fail "the chart accepts $wrong"; fi
done
helm template thrifty "$chart" | diff deploy/kubernetes.yaml - ||
  fail "the chart has changed: helm template thrifty deploy/helm >deploy/kubernetes.yaml"
packaging/tests/upgrades.py "$chart"
