"""Digests, input trees and actions. Does no I/O."""

import hashlib
from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from .protos import reapi


class Digest(NamedTuple):
    hash: str
    size_bytes: int

    @staticmethod
    def of(data: bytes) -> "Digest":
        return Digest(hashlib.sha256(data).hexdigest(), len(data))

    @staticmethod
    def from_message(message: reapi.Digest) -> "Digest":
        return Digest(message.hash, message.size_bytes)

    def message(self) -> reapi.Digest:
        return reapi.Digest(hash=self.hash, size_bytes=self.size_bytes)


class Tree:
    """A directory, made from paths and their contents.

    A content is a file's bytes, the digest of a file that the cluster already has, or a tree that the cluster already has.
    """

    def __init__(self, entries: Mapping[str, "bytes | Digest | Tree"]) -> None:
        self.blobs: dict[Digest, bytes] = {}
        self.remote_files: set[Digest] = set()
        self.root = self._add_directory(entries)

    def _add(self, data: bytes) -> Digest:
        digest = Digest.of(data)
        self.blobs[digest] = data
        return digest

    def _add_directory(self, entries: Mapping[str, "bytes | Digest | Tree"]) -> Digest:
        files: dict[str, Digest] = {}
        directories: dict[str, Digest] = {}
        nested: dict[str, dict[str, bytes | Digest | Tree]] = defaultdict(dict)
        for path, content in entries.items():
            name, _, rest = path.partition("/")
            if rest:
                nested[name][rest] = content
            elif isinstance(content, Tree):
                directories[name] = content.root
            elif isinstance(content, Digest):
                files[name] = content
                self.remote_files.add(content)
            else:
                files[name] = self._add(content)
        directories |= {name: self._add_directory(children) for name, children in nested.items()}
        directory = reapi.Directory(
            files=[reapi.FileNode(name=name, digest=digest.message()) for name, digest in sorted(files.items())],
            directories=[reapi.DirectoryNode(name=name, digest=digest.message()) for name, digest in sorted(directories.items())],
        )
        return self._add(directory.SerializeToString())


class Action(Tree):
    """A shell script with its input tree. Equal arguments give the same action, and so a cache hit."""

    def __init__(
        self,
        script: str,
        inputs: Mapping[str, bytes | Digest | Tree] | None = None,
        outputs: Iterable[str] = (),
        platform: Mapping[str, str] | None = None,
        target: str = "//lab:action",
        timeout_s: int | None = None,
    ) -> None:
        super().__init__(inputs or {})
        self.target = target
        properties = reapi.Platform(properties=[{"name": name, "value": value} for name, value in sorted((platform or {}).items())])
        command = reapi.Command(arguments=["/bin/sh", "-c", script], output_paths=sorted(outputs), platform=properties)
        command_digest = self._add(command.SerializeToString())
        action = reapi.Action(command_digest=command_digest.message(), input_root_digest=self.root.message(), platform=properties)
        if timeout_s is not None:
            action.timeout.FromSeconds(timeout_s)
        self.digest = self._add(action.SerializeToString())
