"""Docker's registry on loopback, with images that are made of folders."""

import json
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from .loopback import HOST, free_port, is_listening
from .processes import Word, serving
from .settings import CLIENTS
from .tasks import wait_for


class Registry:
    def __init__(self, folder: Path, port: int) -> None:
        self.address = f"{HOST}:{port}"
        self._folder = folder

    def push(self, name: str, *tar_arguments: Word) -> str:
        """Pushes an image whose one layer `tar` makes of these arguments. Returns its reference."""
        layer, layout = self._folder / "layer.tar", self._folder / "layout"
        commands: list[list[Word]] = [
            ["tar", "-cf", layer, *tar_arguments],
            ["umoci", "init", "--layout", layout],
            ["umoci", "new", "--image", f"{layout}:image"],
            ["umoci", "raw", "add-layer", "--image", f"{layout}:image", layer],
            ["skopeo", "--insecure-policy", "copy", "-q", "--dest-tls-verify=false", f"oci:{layout}:image", f"docker://{self.address}/{name}"],
            ["rm", "-r", layer, layout],
        ]
        for command in commands:
            subprocess.run(command, check=True)
        return f"{self.address}/{name}"


@contextmanager
def running_registry(folder: Path, listen: str = HOST) -> Iterator[Registry]:
    folder.mkdir()
    port = free_port()
    storage = {"filesystem": {"rootdirectory": str(folder / "storage")}}
    settings = {"version": "0.1", "storage": storage, "log": {"level": "error"}, "http": {"addr": f"{listen}:{port}"}}
    (folder / "config.yml").write_text(json.dumps(settings))
    with serving(folder / "requests", CLIENTS / "registry/usr/bin/docker-registry", "serve", folder / "config.yml"):
        wait_for(f"the registry listens; see {folder}", lambda: is_listening(port), timeout_s=60)
        yield Registry(folder, port)
