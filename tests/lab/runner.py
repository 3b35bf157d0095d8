"""The command line of a benchmark: runs the chosen experiments, and prints their rows as a Markdown table."""

import argparse
import asyncio
import resource
import shutil
import sys
import tempfile
import traceback
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from pathlib import Path

from . import tasks
from .slow_cluster import Setup

EXPERIMENT_TIMEOUT_S = 3600


@dataclass(frozen=True)
class Run:
    """What one experiment runs with."""

    name: str
    setup: Setup
    scale: float

    def scaled(self, full_size: int, least: int = 1) -> int:
        return max(least, round(full_size * self.scale))

    def report(self, case: str, figure: str, details: object) -> None:
        print(f"| `{self.name}` | {case} | {figure} | {details} |", flush=True)


Experiment = Callable[[Run], Awaitable[None]]


def main(program: str, experiments: Mapping[str, Experiment]) -> None:
    parser = argparse.ArgumentParser(prog=program, description="Runs experiments on nodes whose bucket is as slow as Amazon S3.")
    parser.add_argument("binary", type=Path, metavar="BINARY", help="the node binary")
    parser.add_argument("names", nargs="*", metavar="EXPERIMENT", help=f"any of {', '.join(experiments)} (default: all)")
    parser.add_argument("--scale", type=float, default=1.0, help="multiplies counts and sizes (default: 1)")
    parser.add_argument("--keep", action="store_true", help="keep the logs of the nodes and the buckets, as a failure does")
    options = parser.parse_intermixed_args()
    if unknown := [name for name in options.names if name not in experiments]:
        parser.error(f"unknown experiment {unknown[0]}; there are: {', '.join(experiments)}")
    if not 0 < options.scale < float("inf"):
        parser.error("--scale must be above 0")
    if not options.binary.is_file():
        parser.error(f"{options.binary} is not a file")

    # The bucket has a connection for each concurrent request of each node.
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    folder = Path(tempfile.mkdtemp(prefix="bbb-lab-"))
    # Actions may run as another user.
    folder.chmod(0o755)
    print("| experiment | case | figure | details |\n|---|---|---|---|", flush=True)
    passed = True
    for name in dict.fromkeys(options.names or experiments):
        run = Run(name, Setup(options.binary.resolve(), folder / name), options.scale)
        passed &= tasks.run(attempt(experiments[name], run))
        for disk in list(run.setup.folder.glob("*/*/cache")):
            shutil.rmtree(disk)
    if passed and not options.keep:
        shutil.rmtree(folder)
    else:
        print(f"The logs are in {folder}", file=sys.stderr)
    sys.exit(0 if passed else 1)


async def attempt(experiment: Experiment, run: Run) -> bool:
    """Reports a failure instead of raising it, so that the other experiments still run."""
    try:
        await asyncio.wait_for(experiment(run), EXPERIMENT_TIMEOUT_S)
    except Exception as error:
        traceback.print_exc()
        run.report("the remaining cases", "failed", type(error).__name__)
        return False
    return True
