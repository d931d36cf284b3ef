"""Topic patterns match like Python's regular expressions, in bounded time."""

from __future__ import annotations

import random
import re

import pytest
import re2

from streambus_broker.kafka.patterns import Pattern, PatternError


def written(rng: random.Random, depth: int = 3) -> str:
    """A pattern over a few letters."""
    match rng.randrange(8 if depth else 4):
        case 0 | 1:
            return rng.choice("ab.")
        case 2:
            return rng.choice(("[ab]", "[^a]", "[a-c]", r"\w", r"\d", r"\.", "[]a]"))
        case 3:
            return rng.choice(("", "^", "$", "a"))
        case 4 | 5:
            return written(rng, depth - 1) + written(rng, depth - 1)
        case 6:
            return f"({written(rng, depth - 1)}|{written(rng, depth - 1)})"
        case _:
            sign = rng.choice(("*", "+", "?", "{2}", "{1,}", "{0,2}", "*?"))
            return f"(?:{written(rng, depth - 1)}){sign}"


def test_patterns_have_standard_regex_semantics() -> None:
    seed = 1
    print(f"seed {seed}")
    rng = random.Random(seed)
    found = 0
    for _ in range(1500):
        text = written(rng)
        for _ in range(5):
            name = "".join(rng.choices("abc.1", k=rng.randrange(6)))
            expected = re.fullmatch(text, name) is not None
            assert Pattern(text).matches(name) is expected, (text, name)
            found += expected
    assert found > 200


@pytest.mark.parametrize("text", [r"a\.[[:digit:]]", r"(?i)A\.7", r"\Qa.\E7", r"a\b.7"])
def test_re2_syntax_is_supported(text):
    assert Pattern(text).matches("a.7")
    assert not Pattern(text).matches("ab7")


def test_malicious_pattern_terminates() -> None:
    """A matcher that backtracks would need 2**249 steps."""
    assert not Pattern("(a+)+b").matches("a" * 249)
    assert not Pattern("(a|a)*(a|a)*(a|a)*b").matches("a" * 249)


@pytest.mark.parametrize(
    "text",
    ["(", ")", "a)", "[", "[a", "*a", "a**b|*", "a{3,1}", r"(a)\1", "(?=a)", "[z-a]",
     "((((a{99}){99}){99}){99})", "\\", "a{1001}", "a)(b", "(?i)" + r"\PL" * 65,
     "(?i)" + "[a-\u2fff]" * 65],
    ids=lambda text: text[:30],
)  # fmt: skip
def test_invalid_pattern_is_refused(text: str) -> None:
    with pytest.raises(PatternError):
        Pattern(text)


PIECES = r"""a b A 1 é - - . _ & && ~~ # , [ [ [^ ] ] ( ) ) (?: (?i: (?i)a (?s). (?P<n> (?= | * + ?
    { } {2} {1,} {,2} {01} ^ $ \A \z \b \d \D \w \W \s \S \pL \p{^Lu} \PN [:alpha:] [:^digit:] \Qa.
    \E \. \- \_ \< \\ \] \x61 \x{41} \141 \1 \n \a \e \Z""".split()  # noqa: SIM905 - a long list
RARE = [
    "(?)a", "(?ii)a", "(?i-i)a", "(?-)a", "(?i:a)a", "((?i)a)a", "(?i)a(?-i)a", "(?i)[[:^lower:]]",
    "(?i)" + "|".join([r"a\S+"] * 100), "((a?){100}){10}", "((a?){100}b){11}", "a{99}(b){99}",
]  # fmt: skip
NAMES = ["", *"abksA1é-._&<]{\r\n", "aa", "ab", "a.", "a-", "a1", "Aa", "aé", "a{,2}"]


def test_patterns_agree_with_re2():
    rng, options, differences = random.Random(1), re2.Options(), []
    options.log_errors = False
    forms = rng.choices(["%s", "[%s]"], k=3000)
    for text in RARE + [e % "".join(rng.choices(PIECES, k=rng.randint(1, 4))) for e in forms]:
        results = []
        for matcher in (lambda t: re2.compile(t, options).fullmatch, lambda t: Pattern(t).matches):
            try:
                results.append(list(filter(matcher(text), NAMES)))
            except re2.error, PatternError:
                results.append(None)
        if results[0] != results[1]:
            differences.append((text, *results))
    assert not differences, "\n".join(map(str, differences[:20]))


def test_a_long_list_of_topics_fits():
    assert Pattern("|".join(f"shop{n}.orders.*" for n in range(1000))).matches("shop999.orders.eu")
