"""A node warns of its certificates before they expire, since open connections would hide it."""

from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest
import trustme

from barnacle_trio import open_node
from barnacle_trio._beam.connections import tls
from barnacle_trio._beam.connections.tls_expiry import expiry_warning, read_validities
from barnacle_trio._node import setup
from barnacle_trio._node.monitoring import metrics
from barnacle_trio.metrics import read_metrics
from tests.support.beam import COOKIE, unique
from tests.support.process import until
from tests.support.tls_lab import Lab

DAY = timedelta(days=1)
MINUTE = timedelta(minutes=1)
END = datetime(2050, 1, 10, tzinfo=UTC)  # Dates are encoded in another way from 2050.


def issue(lab, end, lifetime=365 * DAY, file="node"):
    return lab.special(file, addresses=["127.0.0.1"], not_before=end - lifetime, not_after=end)


@pytest.mark.parametrize(
    ("lifetime", "period", "phrase"),
    [
        (365 * DAY, 14 * DAY, "within 14 days"),
        (90 * DAY, 9 * DAY, "within 9 days"),
        (60 * MINUTE, 6 * MINUTE, "within a day"),
    ],
)
def test_warning_period(lifetime, period, phrase, tmp_path):
    options = issue(Lab(tmp_path), END, lifetime)
    validities = read_validities(options)

    assert expiry_warning(validities, END - period - MINUTE) is None
    warning = expiry_warning(validities, END - period + MINUTE)
    assert f"{options.cert} expires {phrase}, on 2050-01-10 00:00 UTC" in warning
    assert "expired on 2050-01-10" in expiry_warning(validities, END + MINUTE)


def test_client_certificate_and_chain_count(tmp_path):
    lab = Lab(tmp_path)
    lasting = lab.options(file="lasting")
    ending = issue(lab, END)

    with_client = replace(lasting, client_cert=ending.cert, client_key=ending.key)
    assert str(ending.cert) in expiry_warning(read_validities(with_client), END)

    lasting.cert.write_bytes(lasting.cert.read_bytes() + ending.cert.read_bytes())
    assert str(lasting.cert) in expiry_warning(read_validities(lasting), END)


def test_authority_counts_unless_it_has_a_successor(tmp_path):
    lab = Lab(tmp_path)
    authority = issue(lab, END, file="authority").cert
    options = lab.options(ca=authority)
    assert str(authority) in expiry_warning(read_validities(options), END)

    authority.write_bytes(authority.read_bytes() + trustme.CA().cert_pem.bytes())
    assert expiry_warning(read_validities(options), END) is None


@pytest.mark.parametrize("verify", [True, False])
@pytest.mark.parametrize(("days", "phrase"), [(3, "expires within 3 days"), (-1, "expired on")])
async def test_warning_lasts_until_renewal(days, phrase, verify, tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(setup, "CERTIFICATE_CHECK_INTERVAL", 0.01)
    monkeypatch.setattr(tls, "RELOAD_INTERVAL", 0)
    lab = Lab(tmp_path)
    options = replace(issue(lab, datetime.now(UTC) + days * DAY), verify=verify)

    def warnings():
        return [item.text for item in node.status().headline.findings if "certif" in item.text]

    async with open_node(unique("node"), cookie=COOKIE, tls=options) as node:
        [warning] = warnings()
        assert phrase in warning
        assert node.status().headline.level == "alone"

        lab.options()
        await until(lambda: not warnings())

    assert caplog.messages.count(warning) == 1


async def test_metric_follows_an_early_renewal(tmp_path, monkeypatch):
    monkeypatch.setattr(setup, "CERTIFICATE_CHECK_INTERVAL", 0.01)
    monkeypatch.setattr(metrics, "MEASURE_INTERVAL", 0.01)
    monkeypatch.setattr(tls, "RELOAD_INTERVAL", 0)
    lab = Lab(tmp_path)

    def expiry():
        [metric] = (metric for metric in read_metrics(node) if "certificate" in metric.name)
        return [datetime.fromtimestamp(sample.value, UTC) for sample in metric.samples]

    async with open_node(unique("plain"), cookie=COOKIE) as node:
        assert expiry() == []

    options = issue(lab, END, lifetime=40 * 365 * DAY)
    async with open_node(unique("node"), cookie=COOKIE, tls=options) as node:
        await until(lambda: expiry() == [END])
        issue(lab, END + DAY, lifetime=40 * 365 * DAY)
        await until(lambda: expiry() == [END + DAY])
