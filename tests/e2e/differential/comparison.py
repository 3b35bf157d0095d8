"""Builds a series of edits with one subject on both sides. Prints "pass WHAT" or "fail WHAT" for each check."""

import asyncio
import traceback
from collections import defaultdict
from collections.abc import Callable, Sequence

from .edits import Change, Edit
from .subject import BUILT, FAILED, VERDICT, Outcome, Places, Remote, Subject

# For each aspect: the edit, what the tool gave alone, and what it gave with the cluster.
Observations = dict[str, list[tuple[Edit, str | None, str | None]]]


async def compare(tool: type[Subject], places: Places, edits: Sequence[Edit], remote_of: Callable[[Edit], Remote]) -> bool:
    """Returns whether the series ran to its end."""
    alone, clustered = tool(places, "alone"), tool(places, "cluster")
    seen: Observations = defaultdict(list)
    try:
        for edit in edits:
            async with asyncio.TaskGroup() as builds:
                sides = builds.create_task(_build(alone, edit, None)), builds.create_task(_build(clustered, edit, remote_of(edit)))
            wanted, got = (side.result() for side in sides)
            for aspect in wanted | got:
                seen[aspect].append((edit, wanted.get(aspect), got.get(aspect)))
    except ExceptionGroup:
        traceback.print_exc()
        return False
    finally:
        _report_aspects(tool.name(), seen)
        await asyncio.gather(alone.close(), clustered.close())
    for shortcut in tool.shortcuts:
        report_taken(f"{tool.name()}: {shortcut}", clustered.taken[shortcut])
    return True


def report(has_passed: bool, what: str) -> None:
    print("pass" if has_passed else "fail", what, flush=True)


def report_taken(shortcut: str, count: float) -> None:
    report(count > 0, f"{shortcut}: {count:.0f}")


async def _build(subject: Subject, edit: Edit, remote: Remote | None) -> Outcome:
    subject.check_out(edit)
    outcome = await subject.build(edit, remote)
    # Two sides that fail for one reason, such as a missing compiler, would be equal too.
    if not remote and outcome[VERDICT] != (FAILED if edit.change is Change.BREAK else BUILT):
        raise RuntimeError(f"{subject.name()} alone gives {outcome} after {edit}")
    return outcome


def _report_aspects(name: str, seen: Observations) -> None:
    for aspect, builds in seen.items():
        differences = [f"{edit} gives {got!r:.300}, but alone {wanted!r:.300}" for edit, wanted, got in builds if got != wanted]
        values = len({wanted for _, wanted, _ in builds})
        if differences:
            report(False, f"{name}: {aspect}: {len(differences)} of {len(builds)} builds differ; {differences[0]}")
        else:
            # An aspect that no edit changes could not be stale.
            report(values > 1, f"{name}: {aspect}: equal in {len(builds)} builds, with {values} different values")
