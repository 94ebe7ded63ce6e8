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

helm template thrifty --values packaging/tests/values.yaml --set tls.enabled=true,tls.mode=prefer "$chart" >"$manifests"
kubernetes-validate --strict --quiet "$manifests" deploy/backup-claim.yaml deploy/restore.yaml
grep -q "thrifty:$version\"" deploy/restore.yaml || fail "the image in deploy/restore.yaml is not of $version"
for wanted in "topologyKey: topology.kubernetes.io/zone" "name: THRIFTY_ZONE" "subPathExpr: \$(THRIFTY_ZONE)" \
  "activeDeadlineSeconds: 1000000" Europe/Berlin '"memory":"1Gi"' nodeAffinity '"note":"backup"'; do
  grep -qF "$wanted" "$manifests" || fail "the manifests lack $wanted"
done

if helm template thrifty --set zones.enabled=true --kube-version 1.34.9 "$chart" >/dev/null 2>&1; then
  fail "the chart accepts zones where no pod gets one"
fi
for wrong in nodes=2 replicas=5 storage.size=10GB tls.enabled=no env.THRIFTY_DRAIN_FOR=1s backup.schedule=@daily \
  tls.mode=off env.THRIFTY_TLS_MODE=accept env.THRIFTY_NAME=a zones.enabled=true,env.THRIFTY_ZONE=a; do
  if helm template thrifty --set "$wrong" "$chart" >/dev/null 2>&1; then fail "the chart accepts $wrong"; fi
done
helm template thrifty "$chart" | diff deploy/kubernetes.yaml - ||
  fail "the chart has changed: helm template thrifty deploy/helm >deploy/kubernetes.yaml"
packaging/tests/upgrades.py "$chart"
