"""Generates the releases of an application's tasks, each a compatible change of an earlier one."""

import copy
import operator
from enum import StrEnum
from functools import reduce
from typing import Annotated, Literal

import pydantic
from google.protobuf import descriptor_pb2, message_factory

SAMPLES = {int: 7, str: "text", bool: True, float: 0.5, type(None): None}
START = {"union": [int], "list": [str], "enum": ["a"], "literal": ["a"], "bounded": [1]}
FIRST = {"Mail": {form: (form, members) for form, members in START.items()}}
"""By task and field, the form of the field's type and its members."""


def change(rng, base, number):
    """Add a task, a field with a default, or a member; or loosen a bound."""
    tasks = copy.deepcopy(base)
    fields = tasks[rng.choice(list(tasks))]
    form, members = fields[rng.choice(list(fields))]
    match rng.randrange(5), form:
        case 0, _:  # tasks use one field name for different types
            tasks[f"Task{number}"] = {"id": ("union", [rng.choice([int, str, bool])])}
        case 1, _:
            form = rng.choice(list(START))
            fields[f"added{number}"] = (form, list(START[form]))
        case _, "bounded":
            members.append(members[-1] + number)
        case _, "enum" | "literal":
            members.append(f"m{number}")
        case _:
            members.append(rng.choice(list(SAMPLES)))
    return tasks


def build(rng, tasks, *, enveloped):
    """Return a release's type, with its members in a random order, and a value of each task."""

    def field(task, name, form, members):
        shuffled = rng.sample(members, len(members))
        if form in ("union", "list"):
            annotation, values = reduce(operator.or_, shuffled), [SAMPLES[e] for e in members]
        elif form == "enum":
            annotation = StrEnum(f"{task}_{name}", shuffled)
            values = list(map(annotation, members))
        elif form == "literal":
            annotation, values = Literal[*shuffled], members
        else:
            annotation, values = Annotated[int, pydantic.Field(le=members[-1])], members
        if form == "list":
            annotation, values = list[annotation], [[], values]
        return (annotation, values[0] if name.startswith("added") else ...), rng.choice(values)

    values = []
    for task in rng.sample(list(tasks), len(tasks)):
        fields = {name: field(task, name, *each) for name, each in tasks[task].items()}
        declared = {name: each[0] for name, each in fields.items()}
        model = pydantic.create_model(task, kind=(Literal[task], ...), **declared)
        values.append(model(kind=task, **{name: each[1] for name, each in fields.items()}))
    union = reduce(operator.or_, map(type, values))
    if not enveloped:
        return union, values
    job = pydantic.create_model("Job", task=(union, ...))
    return job, [job(task=each) for each in values]


def protobuf_job(tasks, notes=(), *, imported=None):
    """A message with a oneof of tasks and optional notes, both given by their field numbers."""

    def field(name, number, kind, **more):
        return {"name": name, "number": number, "type": kind, "label": "LABEL_OPTIONAL", **more}

    def file(name, messages, **more):
        return descriptor_pb2.FileDescriptorProto(
            name=name, syntax="proto3", message_type=messages, **more
        )

    messages = [{"name": f"Task{n}", "field": [field("id", 1, "TYPE_INT64")]} for n in tasks]
    fields = [
        field(f"task{n}", n, "TYPE_MESSAGE", type_name=f".Task{n}", oneof_index=0) for n in tasks
    ] + [
        field(f"note{n}", n, "TYPE_STRING", proto3_optional=True, oneof_index=index)
        for index, n in enumerate(notes, 1)
    ]
    oneofs = [{"name": each} for each in ("task", *(f"_note{n}" for n in notes))]
    job = {"name": "Job", "field": fields, "oneof_decl": oneofs}
    if imported:
        files = [file(imported, messages), file("job.proto", [job], dependency=[imported])]
    else:
        files = [file("job.proto", [*messages, job])]
    return message_factory.GetMessages(files)["Job"]
