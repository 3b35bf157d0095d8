"""The recipes of the manual for CI jobs, and the real tools that they call."""

import shlex
import subprocess
from dataclasses import dataclass, field
from pathlib import Path

from .cluster import Cluster
from .manual import blocks
from .node import Node
from .runners import SHORT_HOLD, show, show_bazel
from .settings import CLIENTS

PAGE = "docs/how-to/move-a-ci-job.md"
# The tools of tests/tools.txt that each recipe needs. Cargo is the one that builds this project.
RECIPE_TOOLS = {
    "bazel": ("bazel",),
    "cargo": (),
    "go": ("go",),
    "maven": ("maven", "maven-plugins"),
    "npm": ("npm",),
    "python": ("uv",),
    "cmake": ("cmake", "ninja", "ccache"),
}


@dataclass(frozen=True)
class Recipe:
    """The one call of a recipe. Only the main branch gives the flags `saving`."""

    keeping: list[str]
    saving: list[str]
    command: list[str]

    @staticmethod
    def of(name: str) -> "Recipe":
        [block] = blocks(f"{PAGE}#{name}")
        words = shlex.split(block.text)
        end = words.index("--")
        keeping = [word for word in words[:end] if word.startswith("--keep=")]
        saving = [word for word in words[:end] if word.startswith(("--save", "--warm="))]
        assert words[:end] == ["buildbuildbuild", "run", *keeping, *saving], block.text
        return Recipe(keeping, saving, words[end + 1 :])


@dataclass
class Toolchain:
    """The variables with which a tool works without a network, here and in a runner."""

    folders: list[Path]
    settings: dict[str, str] = field(default_factory=dict)

    @property
    def variables(self) -> dict[str, str]:
        return {"PATH": ":".join([*map(str, self.folders), "/usr/bin", "/bin"]), **self.settings}

    @property
    def flags(self) -> list[str]:
        return [f"--env={name}={value}" for name, value in self.variables.items()]


async def add_node_with_short_hold(cluster: Cluster, slots: int, *flags: str) -> Node:
    """The node has no bucket, because the short hold also shortens a bucket's timeouts, which the upload of a save can exceed."""
    cluster.flags = [flag for flag in cluster.flags if flag.startswith("--memory=")]
    cluster.environment |= SHORT_HOLD
    return await cluster.add_node(slots, *flags)


def show_toolchain(name: str, tools: Path) -> Toolchain:
    """Copies the tools of a recipe, or pnpm, to a folder that a node shows with --sandbox_folder."""
    match name:
        case "bazel":
            show_bazel(tools)
            return Toolchain([tools / "bin"])
        case "cargo":
            rust = Path(subprocess.check_output(["rustc", "--print", "sysroot"], text=True).strip())
            return Toolchain([show(rust, tools / "rust") / "bin"])
        case "go":
            settings = {"GOPROXY": "off", "GOTOOLCHAIN": "local", "CGO_ENABLED": "1", "CC": "gcc"}
            return Toolchain([show(CLIENTS / "go", tools / "go") / "bin"], settings)
        case "maven":
            return _show_maven(tools)
        case "npm":
            return _show_npm(tools)
        case "pnpm":
            [program] = CLIENTS.glob("pnpm/node_modules/@pnpm/exe.*")
            toolchain = _show_npm(tools)
            toolchain.folders.append(show(program, tools / "pnpm"))
            return toolchain
        case "python":
            (tools / "bin").mkdir()
            show(CLIENTS / "uv/bin/uv", tools / "bin/uv")
            wheels = show(CLIENTS / "uv/wheels", tools / "wheels")
            return Toolchain([tools / "bin"], {"UV_DEFAULT_INDEX": _index_of(wheels), "UV_PYTHON": "/usr/bin/python3", "UV_OFFLINE": "1"})
        case "cmake":
            return Toolchain([show(CLIENTS / tool, tools / tool) / "bin" for tool in ("cmake", "ninja", "ccache")])
    raise LookupError(f"there is no toolchain {name}")


def _show_maven(tools: Path) -> Toolchain:
    """Debian's packages stand in for Maven Central."""
    maven = show(CLIENTS / "maven", tools / "maven")
    share = show(CLIENTS / "maven-plugins/usr/share", tools / "share")
    mirror = f"<mirror><id>debian</id><mirrorOf>*</mirrorOf><url>file://{share}/maven-repo</url></mirror>"
    (tools / "settings.xml").write_text(f"<settings><mirrors>{mirror}</mirrors></settings>")
    settings = {"JAVA_HOME": f"{maven}/lib/jvm", "MAVEN_ARGS": f"--settings={tools}/settings.xml", "MAVEN_OPTS": "-XX:TieredStopAtLevel=1"}
    return Toolchain([maven / "bin"], settings)


def _show_npm(tools: Path) -> Toolchain:
    node, npm = subprocess.check_output(["sh", "-c", 'node -p process.execPath; realpath "$(command -v npm)"'], text=True).splitlines()
    (tools / "bin").mkdir()
    show(Path(node), tools / "bin/node")
    (tools / "bin/npm").symlink_to(show(Path(npm).parents[1], tools / "npm") / "bin/npm-cli.js")
    return Toolchain([tools / "bin"], {f"npm_config_{name}": "false" for name in ("audit", "fund", "update_notifier")})


def _index_of(wheels: Path) -> str:
    """Writes a package index beside the folder, and returns its address."""
    index = wheels.with_name("simple")
    for wheel in wheels.iterdir():
        page = index / wheel.name.partition("-")[0].lower().replace("_", "-") / "index.html"
        page.parent.mkdir(parents=True)
        page.write_text(f'<a href="{wheel.as_uri()}">{wheel.name}</a>')
    return index.as_uri()
