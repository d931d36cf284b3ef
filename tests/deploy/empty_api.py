"""A Kubernetes API on port 8001 that has the operator's kinds, but no resources; a script."""

import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from streambus_operator.resources import CLUSTER, GRANT, GROUP, TOPIC, USER, VERSION, plural

KINDS = [
    {"name": plural(kind), "singularName": kind.lower(), "kind": kind, "namespaced": True,
     "verbs": ["list", "watch", "patch"]}
    for kind in (CLUSTER, GRANT, TOPIC, USER)
]  # fmt: skip
SERVED = {"version": VERSION}
PAGES = {
    "/api": {"versions": ["v1"]},
    "/api/v1": {
        "resources": [KINDS[0] | {"name": "namespaces", "kind": "Namespace", "singularName": ""}]
    },
    "/apis": {"groups": [{"name": GROUP, "versions": [SERVED], "preferredVersion": SERVED}]},
    f"/apis/{GROUP}/{VERSION}": {"resources": KINDS},
}


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        if "watch=true" in self.path:
            threading.Event().wait()
        self.wfile.write(json.dumps(PAGES.get(self.path, {"items": [], "metadata": {}})).encode())


if __name__ == "__main__":
    with ThreadingHTTPServer(("127.0.0.1", 8001), Handler) as server:
        print("listening", flush=True)
        server.serve_forever()
