"""Checks that remote logs are complete and intact."""

from __future__ import annotations

from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING

from streambus_broker.objects.sealing import DamagedObjectError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from streambus_broker.remote.repository import TierRepository
    from streambus_protocol import TieredPartition


@dataclass
class Verifier:
    """Reads every manifest and segment index, and the chunks that ``is_sampled`` chooses."""

    repository: TierRepository
    is_sampled: Callable[[], bool]
    segment_count: int = 0
    read_bytes: int = 0

    async def check(self, log: TieredPartition) -> list[str]:
        """Describe each range of a remote log that cannot be read.

        Raises:
            OSError: The store fails.
        """
        repository, offset = self.repository, log.start_offset
        problems: list[str] = []

        def note(start: int, end: int, problem: object) -> None:
            if start < end:
                problems.append(f"offsets {start} to {end - 1}: {problem}")

        @contextmanager
        def noting_damage(end: int, name: str) -> Iterator[None]:
            try:
                yield
            except DamagedObjectError as error:
                note(offset, end, error)
            except FileNotFoundError:
                note(offset, end, f"{name} is missing")

        with noting_damage(log.end_offset, f"{log.manifest}, or a manifest that it lists,"):
            manifest = await repository.read_manifest(log.manifest)
            async for segment in repository.segments(manifest.clipped(offset, log.end_offset)):
                note(offset, segment.start_offset, "no segment holds them")
                offset = segment.start_offset
                with noting_damage(segment.end_offset, segment.name):
                    for chunk in await repository.read_index(segment):
                        if self.is_sampled():
                            self.read_bytes += len((await repository.read_chunk(chunk)).batches)
                offset = segment.end_offset
                self.segment_count += 1
            note(offset, log.end_offset, "no segment holds them")
        return problems
