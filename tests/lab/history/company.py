"""The rows of a company at its peak, as `docs/how-to/production.md` plans it for 2,000 developers. Does no I/O."""

import json
import random
import uuid
from collections.abc import Iterator
from functools import cache

CONCURRENT_BUILDS = 200
BUILD_S = 300
LOOKUPS_PER_BUILD_S = 80
LOOKUPS_PER_MISS = 10
# A miss is followed by an execution.
ROWS_PER_S = CONCURRENT_BUILDS * (LOOKUPS_PER_BUILD_S + LOOKUPS_PER_BUILD_S // LOOKUPS_PER_MISS)
DEVELOPERS = 2000
TARGETS = 100_000
MNEMONICS = ("CppCompile", "CppLink", "TestRunner")
US = 1_000_000


def columns(**values: object) -> str:
    """A part of a row, as JSON without the braces."""
    return json.dumps(values, separators=(",", ":"))[1:-1]


def build_row(invocation: str, user: str, began_s: int, length_s: int) -> str:
    times = columns(ts=(began_s + length_s) * US, started=began_s * US, wall_us=length_s * US)
    return f"{times},{columns(invocation=invocation, user_name=user, branch=user, tool='bazel', command='build', status='passed')}"


class Wave:
    """The builds that begin together, and replace those of the wave before."""

    def __init__(self, began_s: int, length_s: int = BUILD_S) -> None:
        self._random = random.Random(began_s)
        self.seconds = range(began_s, began_s + length_s)
        self.builds = [str(uuid.UUID(int=self._random.getrandbits(128))) for _ in range(CONCURRENT_BUILDS)]
        self._next_action = {build: self._random.randrange(TARGETS * len(MNEMONICS)) for build in self.builds}

    def build_rows(self) -> list[str]:
        users = self._random.sample(range(DEVELOPERS), CONCURRENT_BUILDS)
        return [build_row(it, f"user{user}", self.seconds.start, len(self.seconds)) for it, user in zip(self.builds, users, strict=True)]

    def action_rows(self, second: int) -> Iterator[str]:
        """One second of all builds, interleaved as a node records them."""
        noise = self._random.getrandbits
        requests = self.builds * LOOKUPS_PER_BUILD_S
        for position, build in enumerate(requests):
            number = self._next_action[build] = (self._next_action[build] + 1) % (TARGETS * len(MNEMONICS))
            name, result, hit = action_columns(number)
            ts = second * US + position * US // len(requests) + noise(5)
            request = f'"ts":{ts},"invocation":"{build}","build_id":"{build}","total_us":{noise(11)},{name}'
            if number % LOOKUPS_PER_MISS:
                yield f"{request},{result},{hit}"
                continue
            request += f',"action":"{noise(256):064x}/142"'
            times = ",".join(f'"{phase}_us":{noise(18)}' for phase in ("queue", "fetch", "exec", "upload", "cpu"))
            yield f'{request},"outcome":"miss"'
            yield f'{request},{result},{times},"outcome":"executed","miss_reason":"input","attempts":1,"outputs_hash":{noise(52)}'


@cache
def action_columns(number: int) -> tuple[str, str, str]:
    """What is the same in every build: the columns that name an action, those of any result, and those of a hit."""
    noise = random.Random(number).getrandbits
    target, kind = divmod(number, len(MNEMONICS))
    package = f"products/area{target // 1000}/package{target // 10}"
    client = columns(node="n0", tool="bazel", tool_version="9.0.0", config="5e" * 32, digest_function="sha256")
    writer = columns(writer_node=f"worker{noise(7)}", writer_invocation=str(uuid.UUID(int=target // 200)))
    output = columns(output=f"bazel-out/k8-opt/bin/{package}/target{target}.{kind}", output_files=1, output_bytes=noise(20))
    return (
        f"{client},{columns(target=f'//{package}:target{target}', mnemonic=MNEMONICS[kind])}",
        f"{output},{columns(shape=noise(52) + 1, exit_code=0, worker=f'worker{noise(7)}')}",
        f"{writer},{columns(outcome='hit', action=f'{noise(256):064x}/142', outputs_hash=noise(52), saved_us=noise(22))}",
    )
