"""Bazel with local and with remote execution: C++, three persistent workers, and tests that fail or hang once."""

import json
import os
import re
import shutil
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from ..edits import Change, Edit
from ..subject import BUILT, FAILED, VERDICT, Outcome, Places, Remote, Subject, fingerprint
from .c_program import c_sources

SUITES = Path(__file__).parents[2]
WORKERS = ["Javac", "TsProject", "EntersBin"]
# Of these, one of three workers sees four failures in a row, which might make it look broken. As in project/BUILD.
FLAKY_TESTS = [f"flaky{number}" for number in range(12)]
# Long enough for a second run of the straggler to pass. No run that should pass has this timeout.
HANG_TIMEOUT_S = 15
# More than a worker fetches whole. It changes in the first edits, so that some worker lacks it.
BALLAST_BYTES = 5 << 20
BALLAST_VERSIONS = 12
# Success, a failed build, failed tests, and a remote result without its outputs.
EXIT_CODES = (0, 1, 3, 34)


class Bazel(Subject):
    shortcuts = ("remote runs", "remote cache hits", *(f"requests to a warm {name}" for name in WORKERS))

    def __init__(self, places: Places, side: str) -> None:
        super().__init__(places, side)
        shutil.copytree(SUITES / "differential/project", self.project, dirs_exist_ok=True)
        shutil.copy(SUITES / "workers/project/Compiler.java", self.project)
        shutil.copytree(places.clients / "typescript/node_modules", self.project / "node_modules", ignore=shutil.ignore_patterns("BUILD*"))
        self._bazel = [
            str(places.clients / "bazel/bazel"),
            *(places.clients / "bazel/startup").read_text().splitlines(),
            *("--nohome_rc", "--nosystem_rc", "--max_idle_secs=600", "--host_jvm_args=-XX:TieredStopAtLevel=1"),
            f"--output_user_root={places.clients / 'bazel-root'}",
            f"--output_base={self.state / 'base'}",
            f"--bazelrc={places.clients / 'bazelrc-9'}",
        ]

    def sources(self, edit: Edit) -> dict[str, str]:
        parts = edit.expressions()
        return {
            **{f"cc/{path}": text for path, text in c_sources(edit, "cc").items()},
            **{f"java/{name}.java": f"class {name} {{ static final int VALUE = {value}; }}\n" for name, value in parts.items()},
            "java/Sum.java": f"class Sum {{ int value = {' + '.join(f'{name}.VALUE' for name in parts)}; }}\n",
            # No syntax error, because this compiler reports one only as a worker.
            **{f"ts/{name}.ts": f"const {name}: number = {value};\n" for name, value in edit.parts.items()},
            "ts/main.ts": "".join(f'/// <reference path="{name}.ts"/>\n' for name in parts),
            **{f"text/{name}": f"{name}={value}\n" for name, value in parts.items()},
            "ballast": str(min(edit.number, BALLAST_VERSIONS)).ljust(BALLAST_BYTES),
            "gates": str(self._gates(edit)),
        }

    async def build(self, edit: Edit, remote: Remote | None) -> Outcome:
        if remote and edit.change is Change.NEW_MACHINE:
            await self.run(*self._bazel, "clean")
        tests = FLAKY_TESTS if edit.change is Change.FAIL_ONCE else FLAKY_TESTS[:1]
        failing = hanging = ""
        if edit.change is Change.FAIL_ONCE:
            with self._once(edit, tests, b"f"):
                failing = verdicts(await self._test(remote, *tests))
        if edit.change is Change.HANG_ONCE:
            with self._once(edit, tests, b"h"):
                hanging = verdicts(await self._test(remote, *tests, f"--test_timeout={HANG_TIMEOUT_S}"))
        events = await self._test(remote, "app", "classes", "script", "copy", "head", "stale", *tests[:3])
        built = {event["id"]["targetCompleted"]["label"] for event in events if event.get("completed", {}).get("success")}
        outputs = self.project / "out-bin"
        app = outputs / "app"
        return {
            VERDICT: BUILT if built >= {"//:app", "//:classes", "//:script", "//:copy"} else FAILED,
            "C++": f"{await self.output(app)} {fingerprint(app)}" if "//:app" in built else FAILED,
            "Java": fingerprint(*(outputs / "classes.out").iterdir()) if "//:classes" in built else FAILED,
            "TypeScript": (outputs / "script.out").read_text() if "//:script" in built else FAILED,
            "a worker that enters bazel-out": (outputs / "copy.out").read_text() if "//:copy" in built else FAILED,
            "a rule that reads one of its inputs": (outputs / "head.out").read_text() if "//:head" in built else FAILED,
            "tests": verdicts(events),
            "tests that fail once": failing,
            "a test that hangs once": hanging,
        }

    async def close(self) -> None:
        await self.run(*self._bazel, "shutdown")

    async def _test(self, remote: Remote | None, *arguments: str) -> list[Any]:
        """Returns the build events."""
        events, calls = self.state / "events", self.state / "calls"
        flags = ["--config=alone"]
        if remote:
            flags = ["--config=cluster", f"--remote_executor={remote.server}", f"--remote_header={remote.header}"]
            flags.append(f"--remote_grpc_log={calls}")
        flags += ["--symlink_prefix=out-", f"--build_event_json_file={events}"]
        _, said = await self.run(*self._bazel, "test", *flags, *arguments, allowed=EXIT_CODES)
        if remote:
            self.taken["remote runs"] += sum(map(int, re.findall(r"(\d+) remote[,.]", said)))
            self.taken["remote cache hits"] += sum(map(int, re.findall(r"(\d+) remote cache hit", said)))
            self.taken.update(f"requests to a warm {name}" for name in warm_workers(calls.read_text(encoding="latin1")))
        return [json.loads(line) for line in events.read_text().splitlines()]

    def _gates(self, edit: Edit) -> Path:
        """Each edit has its own folder, so that its tests are new actions, and no recheck of an earlier one takes their fault."""
        return self.places.gates / f"{self.side}-{edit.number}"

    @contextmanager
    def _once(self, edit: Edit, tests: Sequence[str], fault: bytes) -> Iterator[None]:
        """Puts one byte into a named pipe for each test. Only the test's first run gets it, on whichever worker."""
        folder = self._gates(edit)
        folder.mkdir()
        folder.chmod(0o755)
        with ExitStack() as pipes:
            for test in tests:
                os.mkfifo(folder / test)
                (folder / test).chmod(0o644)
                pipes.enter_context((folder / test).open("r+b", buffering=0)).write(fault)
            yield
        shutil.rmtree(folder)


def verdicts(events: list[Any]) -> str:
    summaries = [(it["id"]["testSummary"]["label"], it["testSummary"].get("overallStatus")) for it in events if "testSummary" in it]
    return " ".join(f"{label.removeprefix('//:')}={status}" for label, status in sorted(summaries))


def warm_workers(calls: str) -> Iterator[str]:
    """In Bazel's log of calls, the mnemonic of an action comes before the node's message about it."""
    for message in re.finditer(r"persistent worker used: request (\d+)", calls):
        if int(message[1]) > 1:
            yield max((calls.rfind(name, 0, message.start()), name) for name in WORKERS)[1]
