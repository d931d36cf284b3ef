"""Plans and listings after people have edited and saved them."""

import pytest

from streambus_migrate.config.properties import parse
from streambus_migrate.errors import PlanError
from streambus_migrate.plan import Plan, PlannedTopic, decode_plan, encode_plan

PLAN = Plan("kafka:9092", "", "cluster", "bus:9092", (PlannedTopic("orders", "00", 3),), ("g",))


def test_an_unedited_plan_is_read_back():
    assert decode_plan("plan.toml", encode_plan(PLAN)) == PLAN


@pytest.mark.parametrize(
    ("old", "new", "problem"),
    [
        ("moves = true", 'moves = "false"', "topic 'orders': moves must be true or false"),
        ("partitions = 3", 'partitions = "3"', "partitions must be an integer"),
        ("groups_staying = []", 'groups_staying = "billing"', "must be a list of names"),
        ("groups_staying = []", "groups_staying = [7]", "must be a list of names"),
        ("moves = true", "move = false", "unknown key 'move'"),
        ('target = "bus:9092"', "", "target is missing"),
    ],
)
def test_wrong_edit_of_plan_is_reported(old, new, problem):
    with pytest.raises(PlanError, match=problem):
        decode_plan("plan.toml", encode_plan(PLAN).replace(old, new))


def test_a_byte_order_mark_does_not_hide_the_first_topic_of_a_listing():
    text = "Dynamic configs for topic t are:\n  retention.ms=1 sensitive=false synonyms={}\n"
    assert parse("f", text.encode("utf-8-sig")) == parse("f", text.encode())
