"""The tools that are compared. `ccache.py` is the shortest example."""

from ..subject import Subject
from .bazel import Bazel
from .ccache import Ccache
from .go import Go
from .restored import Cargo, Make

__all__ = ["SUBJECTS", "Bazel"]

SUBJECTS: list[type[Subject]] = [Bazel, Go, Ccache, Cargo, Make]
