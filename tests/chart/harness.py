"""Renders charts with Helm, also against a stand-in API server that answers the chart's lookups."""

import json
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import yaml

Object = dict[str, Any]

KINDS = {
    "/api/v1": ["ConfigMap", "PersistentVolumeClaim", "Pod", "Secret", "Service"],
    "/apis/apps/v1": ["StatefulSet"],
    "/apis/policy/v1": ["PodDisruptionBudget"],
    "/apis/cert-manager.io/v1": ["Certificate"],
}


class Refused(Exception):
    """Helm has refused to render a chart."""


def render(chart: Path, *flags: str, values: Object | None = None, release: str = "synod") -> list[Object]:
    """The objects of `helm template`."""
    command = ["helm", "template", release, str(chart), "--values", "-", *flags]
    done = subprocess.run(command, input=json.dumps(values or {}), text=True, capture_output=True, check=False)
    if done.returncode:
        raise Refused(done.stderr)
    assert "warning" not in done.stderr.lower(), done.stderr
    return [it for it in yaml.safe_load_all(done.stdout) if it]


def respond(path: str, objects: list[Object]) -> Object | None:
    """The API server's response to a GET request, or None if nothing is there."""
    if path == "/version":
        return {"major": "1", "minor": "34", "gitVersion": "v1.34.0"}
    if path == "/api":
        return {"versions": ["v1"]}
    if path == "/apis":
        return {"groups": [{"name": it, "versions": [{"groupVersion": f"{it}/v1", "version": "v1"}]} for it in ("apps", "policy", "cert-manager.io")]}
    if path in KINDS:
        resources = [{"name": f"{kind.lower()}s", "kind": kind, "namespaced": True, "verbs": ["get", "list"]} for kind in KINDS[path]]
        return {"groupVersion": path.split("/", 2)[2], "resources": resources}

    resource, _, name = path.partition("/namespaces/default/")[2].partition("/")
    found = [it for it in objects if f"{it['kind'].lower()}s" == resource]
    if resource and not name:
        return {"apiVersion": "v1", "kind": "List", "items": found}
    return next((it for it in found if it["metadata"]["name"] == name), None)


def render_live(chart: Path, live: list[Object], folder: Path, values: Object, release: str, *flags: str) -> list[Object]:
    """The objects of `helm template` in a namespace that contains `live`."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            response = respond(self.path.partition("?")[0], live)
            self.send_response(404 if response is None else 200)
            self.send_header("Content-Type", "application/json")
            self.end_headers()
            self.wfile.write(json.dumps(response).encode() if response else b"")

        def log_message(self, format: str, *args: Any) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        config = folder / "kubeconfig"
        config.touch(0o600)
        config.write_text(json.dumps({
            "current-context": "it",
            "clusters": [{"name": "it", "cluster": {"server": f"http://127.0.0.1:{server.server_port}"}}],
            "contexts": [{"name": "it", "context": {"cluster": "it", "namespace": "default"}}],
        }))
        try:
            connected = ["--kubeconfig", str(config), "--dry-run=server", "--disable-openapi-validation"]
            return render(chart, *connected, *flags, values=values, release=release)
        finally:
            server.shutdown()


def as_running(objects: list[Object], release: str, unready: tuple[int, ...] = ()) -> list[Object]:
    """A release's objects as Kubernetes would have them, with its pods."""
    live: list[Object] = json.loads(json.dumps(objects))
    for it in live:
        it["metadata"].setdefault("annotations", {})["meta.helm.sh/release-name"] = release
        it["metadata"]["annotations"]["meta.helm.sh/release-namespace"] = "default"
        it["metadata"]["labels"]["app.kubernetes.io/managed-by"] = "Helm"

    servers = next(it for it in live if it["kind"] == "StatefulSet")
    spec = servers["spec"]
    spec.setdefault("updateStrategy", {"type": "RollingUpdate"})
    servers["status"] = {"readyReplicas": spec["replicas"] - len(unready)}
    for number in range(1, spec["replicas"] + 1):
        metadata = {**spec["template"]["metadata"], "name": f"{servers['metadata']['name']}-{number}"}
        conditions = [{"type": "Ready", "status": str(number not in unready)}]
        live.append({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "status": {"conditions": conditions}})
    return live


def as_uninstalled(objects: list[Object], release: str) -> list[Object]:
    """What `helm uninstall` leaves of a release: its ConfigMap and the members' claims."""
    live = as_running(objects, release)
    labels = next(it for it in live if it["kind"] == "StatefulSet")["spec"]["selector"]["matchLabels"]
    names = [f"data-{it['metadata']['name']}" for it in live if it["kind"] == "Pod"]
    claims: list[Object] = [{"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": it, "labels": labels}} for it in names]
    return [it for it in live if it["kind"] == "ConfigMap"] + claims
