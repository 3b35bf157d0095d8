"""Splits shell scripts, without running them."""

import shlex
import subprocess
from collections.abc import Iterator
from itertools import groupby

OPERATORS = "();<>|&"


def commands(script: str) -> Iterator[str]:
    """The complete commands, as a terminal would run them one by one. Bash says where each ends."""
    *lines, last = script.splitlines()
    command = ""
    for line in lines:
        command += line + "\n"
        if not line.endswith("\\") and not subprocess.run(["bash", "-n", "-c", command], capture_output=True).stderr:
            yield command
            command = ""
    yield command + last + "\n"


def stopping_at_failure(script: str) -> str:
    """`set -e` would overlook a failure before `&&`."""
    return "set -o pipefail\n" + "".join(f"{{ :\n{command}}} || exit\n" for command in commands(script))


def simple_commands(text: str) -> Iterator[list[str]]:
    """The words of each call of a program, also within quotes, as for `sh -c`. The text need not be a valid script."""
    for line in text.replace("\\\n", " ").splitlines():
        for is_operator, group in groupby(_words(line), lambda word: not word.strip(OPERATORS)):
            if not is_operator:
                yield (words := list(group))
                for quoted in words:
                    if " " in quoted:
                        yield from simple_commands(quoted)


def _words(line: str) -> list[str]:
    lexer = shlex.shlex(line, posix=True, punctuation_chars=OPERATORS)
    lexer.whitespace_split = True
    try:
        return list(lexer)
    except ValueError:  # A quote is not closed, as by an apostrophe in a message.
        return line.split()
