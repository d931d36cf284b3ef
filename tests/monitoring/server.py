"""A real Prometheus with the shipped configuration and rules, which discovers its targets."""

import json
import shutil
import subprocess
import urllib.error
import urllib.parse
import urllib.request
from contextlib import contextmanager, suppress

import pytest
import yaml

from tests.support.ports import free_ports
from tests.support.waiting import wait_until
from tools.monitoring_files import FOLDER

needs_prometheus = pytest.mark.skipif(
    not (shutil.which("prometheus") and shutil.which("promtool")),
    reason="Prometheus is not installed",
)
_OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def get(url):
    try:
        with _OPENER.open(url, timeout=60) as response:
            return response.read().decode()
    except urllib.error.HTTPError as error:
        error.close()  # it holds the response
        raise


class Prometheus:
    """The HTTP API of a running server."""

    def __init__(self, folder, address):
        self._folder = folder
        self._address = address

    def discover(self, sites):
        """Make these clusters the targets, with the labels that the ServiceMonitor gives them."""
        for suffix in ("", "-groups"):
            targets = [
                {"targets": list(each.http.values()), "labels": {"job": each.job + suffix}}
                for each in sites
            ]
            draft = self._folder / "draft"
            draft.write_text(json.dumps(targets))
            draft.replace(self._folder / f"streambus{suffix}.json")

    def is_ready(self):
        with suppress(OSError):
            return get(f"http://{self._address}/-/ready")
        return False

    def api(self, path, **parameters):
        url = f"http://{self._address}/api/v1/{path}?{urllib.parse.urlencode(parameters)}"
        return json.loads(get(url))["data"]

    def query(self, expression):
        return self.api("query", query=expression)["result"]

    def alerts(self, site, state="firing"):
        """The names of a cluster's alerts that have been in this state at any time."""
        selector = f'ALERTS{{job=~"{site.job}(-groups)?", alertstate="{state}"}}'
        found = self.query(f"count by (alertname) (count_over_time({selector}[1d]))")
        return {each["metric"]["alertname"] for each in found}


@contextmanager
def running_prometheus(folder, sites, interval=None):
    """Start a server; ``interval`` replaces the shipped intervals of scrapes and evaluations."""
    folder.mkdir()
    shutil.copy(FOLDER / "alerts.yml", folder)
    config = yaml.safe_load((FOLDER / "prometheus.yml").read_text())
    for job in config["scrape_configs"]:
        del job["static_configs"]
        job["file_sd_configs"] = [{"files": [f"{job['job_name']}.json"]}]
        job["scrape_interval"] = interval or job["scrape_interval"]
    if interval:
        config["global"] = {"evaluation_interval": interval}
    (folder / "prometheus.yml").write_text(yaml.safe_dump(config))
    address = f"127.0.0.1:{free_ports(1)[0]}"
    prometheus = Prometheus(folder, address)
    prometheus.discover(sites)
    command = [
        "prometheus",
        f"--config.file={folder}/prometheus.yml",
        f"--storage.tsdb.path={folder}/data",
        f"--web.listen-address={address}",
    ]
    with (folder / "log").open("w") as log, subprocess.Popen(command, stderr=log) as process:
        try:
            wait_until(prometheus.is_ready, "Prometheus", pause_s=0.2)
            yield prometheus
        finally:
            process.kill()
