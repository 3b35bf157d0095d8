"""Runs a Bazel of tests/tools.txt in one workspace, without a network."""

import subprocess
from pathlib import Path

from .settings import CLIENTS

TIMEOUT_S = 600


class Bazel:
    def __init__(self, version: int, workspace: Path, has_modules: bool = True) -> None:
        folder = CLIENTS / {7: "bazel7", 8: "bazel8", 9: "bazel"}[version]
        self.workspace = workspace
        self.environment = {"PATH": "/usr/bin:/bin", "HOME": str(workspace.parent), "USER": "test"}
        self.command = [
            str(folder / "bazel"),
            *(folder / "startup").read_text().splitlines(),
            f"--output_user_root={CLIENTS}/bazel-root",
            f"--output_base={workspace}-output",
            *("--nohome_rc", "--nosystem_rc", "--max_idle_secs=600", "--host_jvm_args=-XX:TieredStopAtLevel=1"),
            *([f"--bazelrc={CLIENTS}/bazelrc-{version}"] if has_modules else []),
        ]

    def run(self, *arguments: str, code: int = 0, exported: dict[str, str] | None = None) -> subprocess.CompletedProcess[str]:
        """Bazel must exit with `code`. `exported` are further variables of its shell."""
        environment = self.environment | (exported or {})
        command = [*self.command, *arguments]
        result = subprocess.run(command, cwd=self.workspace, env=environment, input="", capture_output=True, text=True, timeout=TIMEOUT_S)
        assert result.returncode == code, result.stderr
        return result

    def close(self) -> None:
        self.run("shutdown")
