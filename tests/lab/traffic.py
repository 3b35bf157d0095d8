"""The bucket's log of requests: selections, counts and cost. Does no I/O."""

from collections import Counter
from collections.abc import Iterable, Iterator
from typing import NamedTuple

# The list prices of Amazon S3 Standard.
DOLLARS_PER_REQUEST = {"PUT": 5e-6, "COPY": 5e-6, "LIST": 5e-6, "GET": 4e-7, "HEAD": 4e-7, "DELETE": 0.0}
READS = ("GET", "HEAD", "LIST")
# The areas that no cache call waits for. Any other area counts as the cache's, so that a new one is never left out.
BACKGROUND_AREAS = ("access", "changed", "insight", "log", "members", "meta", "scheduler", "tools")


class Request(NamedTuple):
    began: float  # Unix time, which the bucket's own clock does not affect.
    ended: float
    node: str
    kind: str
    key: str  # For a listing, its prefix. For a delete of several keys, the first.
    status: int
    written_bytes: int
    read_bytes: int

    @property
    def area(self) -> str:
        """The part of the bucket: packs, index, state, changed, meta, insight, tools or members."""
        if not self.key and self.kind == "GET":
            return "meta"  # A setting of the bucket.
        match self.key.split("/")[1:]:
            case ["v1", "meta", *_]:
                return "meta"
            case ["v1", _, area, *_] | ["v2", area, *_] | [area, *_] if area:
                return area
        return "root"


class Traffic:
    """Some requests, in the order of their ends."""

    def __init__(self, requests: Iterable[Request]) -> None:
        self._requests = sorted(requests, key=lambda request: request.ended)

    def __iter__(self) -> Iterator[Request]:
        return iter(self._requests)

    def __len__(self) -> int:
        return len(self._requests)

    def __str__(self) -> str:
        """The counts by kind and area, as in "2 PUT packs, 1 GET index"."""
        counts = Counter(f"{request.kind} {request.area}" for request in self)
        return ", ".join(f"{count:,} {name}" for name, count in counts.most_common()) or "no request"

    def of_kind(self, *kinds: str) -> "Traffic":
        return Traffic(request for request in self if request.kind in kinds)

    def of_node(self, name: str) -> "Traffic":
        return Traffic(request for request in self if request.node == name)

    def in_area(self, *areas: str) -> "Traffic":
        return Traffic(request for request in self if request.area in areas)

    def outside(self, *areas: str) -> "Traffic":
        return Traffic(request for request in self if request.area not in areas)

    def of_cache(self) -> "Traffic":
        """The requests for blobs, results and their index."""
        return self.outside(*BACKGROUND_AREAS)

    def between(self, began: float, ended: float) -> "Traffic":
        return Traffic(request for request in self if request.began >= began and request.ended <= ended)

    def in_a_row(self) -> "Traffic":
        """The longest sequence in which each request began after the one before it had ended."""
        sequence: list[Request] = []
        for request in self:
            if not sequence or request.began >= sequence[-1].ended:
                sequence.append(request)
        return Traffic(sequence)

    def dollars(self) -> float:
        return sum(DOLLARS_PER_REQUEST[request.kind] for request in self)

    def read_bytes(self) -> int:
        return sum(request.read_bytes for request in self)
