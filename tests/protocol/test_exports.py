"""The root of the protocol package exports every message, but lists only the public ones."""

import ast

import streambus_protocol
from tools import api_versions
from tools.protocol_exports import ROOT, between_brokers, definitions_in, imported_names, render

REMEDY = "the exports are out of date: run python -m tools.protocol_exports"


def test_exports_match_declarations():
    source = render()
    assert imported_names(ROOT.read_text(encoding="utf-8")) == imported_names(source), REMEDY
    public = ast.literal_eval(source.rpartition("__all__ = ")[2])
    assert sorted(streambus_protocol.__all__) == public, REMEDY


def test_only_types_that_no_client_uses_count_as_between_brokers():
    source = """
class ApiKey:
    READ = 99
    COPY = 100
class Shared: ...
class Part: ...
Parts = tuple[Part, ...]
class Read: item: Shared
class Copy: item: Shared; parts: Parts
class Done: ...
APIS = [Api(ApiKey.READ, 0, 0, m.Read, m.Done), Api(ApiKey.COPY, 0, 0, m.Copy, m.Done)]
"""
    assert between_brokers(definitions_in(source)) == {"Copy", "Part"}


def test_each_package_lists_the_current_api_versions():
    for path, text in api_versions.files().items():
        assert path.read_text(encoding="utf-8") == text, "run python -m tools.api_versions"
