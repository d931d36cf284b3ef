"""Metrics of certificates, the audit log and quotas."""

from __future__ import annotations

from typing import TYPE_CHECKING

from prometheus_client.metrics_core import CounterMetricFamily, GaugeMetricFamily, Metric

if TYPE_CHECKING:
    from collections.abc import Iterator

    from streambus_broker.http.view import BrokerView


def security_metrics(broker: BrokerView) -> Iterator[Metric]:
    """Yield the certificate expiry, audit log and quota metrics."""
    node = broker.node
    credentials, audit = node.server.credentials, node.server.audit
    if credentials is not None:
        now_s = node.clock_ms() / 1000
        family = GaugeMetricFamily(
            "streambus_certificate_expires_seconds",
            "Time until the certificate expires.",
            labels=["kind"],
        )
        family.add_metric(["broker"], credentials.expires_s - now_s)
        family.add_metric(["authority"], credentials.authority_expires_s - now_s)
        yield family
    if audit is not None:
        name = "streambus_audit_entries"
        yield CounterMetricFamily(name, "Entries in the audit log.", value=audit.number)
        name = "streambus_audit_problem"
        help_text = "1 while the audit log cannot be written, and changes are rejected."
        yield GaugeMetricFamily(name, help_text, value=float(bool(audit.problem)))
    name = "streambus_quota_pauses"
    help_text = "Responses that throttled a client over its quota."
    yield CounterMetricFamily(name, help_text, value=node.server.quota_pauses)
