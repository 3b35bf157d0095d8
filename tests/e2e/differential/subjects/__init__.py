"""The tools that are compared. `ccache.py` is the shortest example."""

from ..subject import Subject
from .bazel import Bazel
from .ccache import Ccache
from .go import Go
from .kept import Kept
from .restored import Cargo, Make

__all__ = ["SUBJECTS", "Bazel", "Kept"]

SUBJECTS: list[type[Subject]] = [Bazel, Go, Ccache, Cargo, Make, Kept]
