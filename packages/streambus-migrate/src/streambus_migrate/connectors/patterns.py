"""Translate Java's regular expressions, replacements and date formats. Pure."""

from __future__ import annotations

import re

from streambus_migrate.config.values import InvalidValueError, NoCounterpartError

_DATE_PARTS = {"YYYY": "%Y", "yyyy": "%Y", "MM": "%m", "dd": "%d", "HH": "%H", "mm": "%M"}


def regex(java: str) -> str:
    """The same expression for Python. Nested character classes would change their meaning."""
    pattern = re.sub(r"\\Q(.*?)\\E", lambda quoted: re.escape(quoted[1]), java)
    pattern = re.sub(r"\(\?<(?=[A-Za-z])", "(?P<", pattern)
    try:
        if not re.search(r"\[[^\]]*(\[|&&|--|\|\||~~)", pattern):
            return re.compile(pattern).pattern
    except re.error, OverflowError, RecursionError:
        pass
    raise NoCounterpartError("the regular expression is invalid, or has syntax that only Java has")


def regexes(text: str) -> list[str]:
    """Split Debezium's list of expressions, in which a backslash escapes a comma."""
    parts = [each.strip().replace(r"\,", ",") for each in re.split(r"(?<!\\),", text)]
    return [regex(each) for each in parts if each]


def replacement(java: str) -> str:
    """Translate ``$1`` and ``${name}``."""
    return re.sub(r"\\(.)|\$(\d)|\$\{(\w+)\}", lambda it: it[1] or rf"\g<{it[2] or it[3]}>", java)


def topic(name: str) -> str:
    """Check that a connector may use a topic."""
    if not re.fullmatch(r"(?!\.\.?$)[A-Za-z0-9._-]{1,249}", name):
        raise InvalidValueError("is not a topic name")
    if name.startswith(("__", "_connect.")):
        raise NoCounterpartError("connectors cannot use internal topics")
    return name


def topic_globs(java: str) -> list[str]:
    """Translate names, ``.*`` and alternatives. An unescaped dot is taken for a dot."""
    pattern = re.sub(r"\(\.[*+]\)", ".*", java)
    parts = pattern.split("|")
    if group := re.fullmatch(r"([^(|]*)\((?:\?:)?([^()]*)\)([^(|*+]?[^(|]*)", pattern):
        parts = [group[1] + each + group[3] for each in group[2].split("|")]
    shape = r"\^?(\\[.-]|\.[*+]?|[\w-])+\$?"
    if re.search(r"\)[*+]", pattern) or not all(re.fullmatch(shape, each) for each in parts):
        raise NoCounterpartError("only * is a wildcard; use --set topics=A,B --set topics.regex=")
    globs = [re.sub(r"\\(.)|\.[*+]", lambda it: it[1] or "*", each.strip("^$")) for each in parts]
    return [each for each in globs if topic(each.replace("*", "x"))]


def date_format(joda: str) -> str:
    """Translate a Joda-Time pattern to one for strftime."""
    text = re.sub(
        r"'([^']*)'|([A-Za-z])\2*", lambda it: it[1] or _DATE_PARTS.get(it[0], "?"), joda
    ).strip("/")
    if not all(
        re.fullmatch(r"(?![._])([\w=.-]|%[YmdHM])+", it, re.ASCII) for it in text.split("/")
    ):
        raise NoCounterpartError(f"folders can have only plain text and {', '.join(_DATE_PARTS)}")
    return text
