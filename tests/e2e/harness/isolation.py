"""Runs tests in a child process, whose network has only loopback, and whose mounts and processes end with it."""

import ctypes
import os
import signal
import subprocess
import traceback
from collections.abc import Callable
from contextlib import suppress
from multiprocessing import Pipe
from multiprocessing.connection import Connection
from pathlib import Path
from typing import NoReturn

import pytest
from _pytest.runner import runtestprotocol

CLONE_NEWNS, CLONE_NEWUSER, CLONE_NEWPID, CLONE_NEWNET = 0x20000, 0x10000000, 0x20000000, 0x40000000
PR_SET_PDEATHSIG = 1
LIBC = ctypes.CDLL(None, use_errno=True)


class Sandbox:
    """The child is a copy of this process, so the number of a test means the same in both."""

    def __init__(self, session: pytest.Session, prepare: Callable[[], None], has_namespaces: bool) -> None:
        """The child calls `prepare` in a session of its own, before it enters the namespaces."""
        self._session = session
        self._connection, theirs = Pipe()

        def child() -> None:
            self._connection.close()
            os.setsid()
            # The new session hears nothing of a signal that ends pytest.
            signal.signal(signal.SIGINT, signal.default_int_handler)
            signal.signal(signal.SIGHUP, lambda *_: os.killpg(0, signal.SIGINT))
            LIBC.prctl(PR_SET_PDEATHSIG, signal.SIGHUP)
            prepare()
            if has_namespaces:
                _in_namespaces(lambda: self._serve(theirs))
            else:
                self._serve(theirs)

        self._pid = _fork(child)
        theirs.close()

    def run(self, item: pytest.Item, next_item: pytest.Item | None) -> list[pytest.TestReport]:
        """Without a next item, the child tears all fixtures down and ends."""
        items, config = self._session.items, self._session.config
        try:
            self._connection.send((items.index(item), next_item and items.index(next_item)))
            # The time limit of a test leaves out its fixtures.
            if not self._connection.poll(2 * config.option.timeout or None):
                os.killpg(self._pid, signal.SIGKILL)
            return [config.hook.pytest_report_from_serializable(config=config, data=data) for data in self._connection.recv()]
        except (EOFError, BrokenPipeError):
            reason = "the process of the test has died, or was killed after twice its time limit"
            died = pytest.CallInfo.from_call(lambda: pytest.fail(reason, pytrace=False), "call")
            return [pytest.TestReport.from_item_and_call(item, died)]
        except KeyboardInterrupt:
            os.killpg(self._pid, signal.SIGINT)
            self.close()
            raise

    def close(self) -> None:
        self._connection.close()
        with suppress(ChildProcessError):
            os.waitpid(self._pid, 0)

    def _serve(self, connection: Connection) -> None:
        items, config = self._session.items, self._session.config
        try:
            with suppress(EOFError, BrokenPipeError, KeyboardInterrupt):
                while True:
                    number, next_number = connection.recv()
                    reports = runtestprotocol(items[number], log=False, nextitem=None if next_number is None else items[next_number])
                    connection.send([config.hook.pytest_report_to_serializable(config=config, report=report) for report in reports])
        finally:
            # After an interruption, fixtures must still undo what outlasts the namespaces, such as a frozen disk.
            self._session._setupstate.teardown_exact(None)


def _in_namespaces(work: Callable[[], None]) -> None:
    user, group = os.geteuid(), os.getegid()
    if LIBC.unshare(CLONE_NEWNS | CLONE_NEWPID | CLONE_NEWNET | (CLONE_NEWUSER if user else 0)) != 0:
        raise OSError(ctypes.get_errno(), "cannot make namespaces")
    if user:
        for name, text in {"setgroups": "deny", "uid_map": f"0 {user} 1", "gid_map": f"0 {group} 1"}.items():
            Path("/proc/self", name).write_text(text)

    def interruptible_work() -> None:
        signal.signal(signal.SIGINT, signal.default_int_handler)
        work()

    def init() -> None:
        """The first process of the namespace. It reaps orphans, such as Bazel's servers, and its end kills all others."""
        subprocess.run(["sh", "-c", "mount --make-rprivate / && mount -t proc proc /proc && ip link set lo up"], check=True)
        worker = _fork(interruptible_work)
        while os.wait()[0] != worker:
            pass

    signal.signal(signal.SIGINT, signal.SIG_IGN)
    os.waitpid(_fork(init), 0)


def _fork(work: Callable[[], None]) -> int:
    return os.fork() or _exit_after(work)


def _exit_after(work: Callable[[], None]) -> NoReturn:
    try:
        work()
    except BaseException:
        traceback.print_exc()
    os._exit(0)
