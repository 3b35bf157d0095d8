"""Runs commands as a reader types them, and keeps their output in the suite's folder."""

from pathlib import Path
from subprocess import DEVNULL, PIPE, STDOUT, Popen

from lab.settings import RUNS
from lab.shell import stopping_at_failure

WORK = RUNS / "compose"
TAIL_CHARACTERS = 4000


def run(script: str, folder: Path) -> str:
    """Returns all that the script has printed. Fails if one of its lines does."""
    command = ["bash", "-c", stopping_at_failure(script)]
    output = ""
    with (
        (WORK / "commands.log").open("a", buffering=1) as log,
        Popen(command, cwd=folder, stdin=DEVNULL, stdout=PIPE, stderr=STDOUT, text=True) as shell,
    ):
        print("$", script, file=log)
        for line in shell.stdout or ():
            log.write(line)
            output += line
    assert shell.returncode == 0, f"{script}\n{output[-TAIL_CHARACTERS:]}"
    return output
