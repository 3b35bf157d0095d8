"""A Bazel workspace whose tests and actions print passwords."""

import json
import uuid
from pathlib import Path

from lab.bazel import Bazel
from lab.tasks import wait_for

from .site import Site

# The part of each password that no escaping changes.
MARK = "plum-orchard"
PASSWORDS = [f"--test_env=DB_PASSWORD={MARK}&1", f"--action_env=API_TOKEN={MARK}-2"]

FILES = {
    "MODULE.bazel": 'bazel_dep(name = "rules_shell")\n',
    "BUILD": """
load("@rules_shell//shell:sh_test.bzl", "sh_test")
sh_test(name = "tells", srcs = ["tells.sh"])
sh_test(name = "tells_here", srcs = ["tells.sh"], tags = ["manual", "no-remote"])
sh_test(name = "prints", srcs = ["prints.sh"], tags = ["manual"])
sh_test(name = "flakes", srcs = ["flakes.sh"])
genrule(name = "fails", outs = ["never"], cmd = "echo error: remote saw $$API_TOKEN; false")
genrule(name = "fails_here", outs = ["not_here"], cmd = "echo error: local saw $$API_TOKEN; false", local = True)
genrule(name = "keeps", outs = ["kept.txt"], cmd = "echo kept $$API_TOKEN token=abc123456 >$@")
genrule(name = "pair", outs = ["a.txt", "pair/b.txt"], cmd = "for f in $(OUTS); do echo paired $$API_TOKEN $$f >$$f; done",
    tags = ["manual"])
filegroup(name = "group", srcs = [":pair"], tags = ["manual"])
""",
    "tells.sh": """#!/bin/sh
echo "cannot connect with $DB_PASSWORD${NOTE:+ in }$NOTE"
echo "dumped $DB_PASSWORD" >"$TEST_UNDECLARED_OUTPUTS_DIR/dump.txt"
escaped=$(echo "$DB_PASSWORD" | sed 's/&/\\&amp;/')
echo "<testsuite><testcase name='connects'><failure message='refused $escaped'/></testcase></testsuite>" >"$XML_OUTPUT_FILE"
exit 1
""",
    # It writes no test.xml, so a second action makes one of its log.
    "prints.sh": '#!/bin/sh\necho "printed $DB_PASSWORD"\n',
    # Of 20 runs, some fail and some pass.
    "flakes.sh": '#!/bin/sh\necho "flaked with $DB_PASSWORD"\n[ "$(od -An -N1 -tu1 /dev/urandom)" -lt 128 ]\n',
}


class Workspace:
    def __init__(self, folder: Path, site: Site) -> None:
        folder.mkdir()
        for name, text in FILES.items():
            (folder / name).write_text(text)
            (folder / name).chmod(0o755)
        self.folder = folder
        self.bazel = Bazel(9, folder)
        self._site = site
        self._token = site.token("dev/builder")

    def build(self, *words: str, code: int, build: str = "", token: str = "") -> str:
        """Returns the id of the build, once all its rows are recorded."""
        build, url, key = build or str(uuid.uuid4()), self._site.nodes[0].url, f"x-build-key={token or self._token}"
        flags = [f"--remote_executor={url}", f"--bes_backend={url}", f"--remote_header={key}", f"--bes_header={key}"]
        flags += [f"--invocation_id={build}", "--build_metadata=BUILD_URL=job-7", "--keep_going", "--symlink_prefix=bazel-", *PASSWORDS]
        self.bazel.run(words[0], *flags, *words[1:], code=code)

        def is_final() -> bool:
            answer = self._site.ask(f"/i/{build}.json", {"x-build-key": self._site.secret})
            return answer.status == 200 and not json.loads(answer.body)["build"]["live"]

        wait_for("the build is recorded", is_final, 120)
        return build
