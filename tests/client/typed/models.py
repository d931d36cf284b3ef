"""The same event in each supported library."""

import dataclasses

import msgspec
import pydantic


@dataclasses.dataclass
class Order:
    id: int
    note: str = ""


class PydanticOrder(pydantic.BaseModel):
    id: int
    note: str = ""


class StructOrder(msgspec.Struct):
    id: int
    note: str = ""


MODELS = [Order, PydanticOrder, StructOrder]


def make_model(library, name, **fields):
    """Define a model; a field is a type, or a type and a default."""
    if library == "pydantic":
        pairs = {key: each if type(each) is tuple else (each, ...) for key, each in fields.items()}
        return pydantic.create_model(name, **pairs)
    rows = [(key, *each) if type(each) is tuple else (key, each) for key, each in fields.items()]
    return (msgspec.defstruct if library == "msgspec" else dataclasses.make_dataclass)(name, rows)


LIBRARIES = ["dataclasses", "pydantic", "msgspec"]
