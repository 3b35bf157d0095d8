"""GCC alone, and behind ccache with the cluster as its only storage."""

from ..edits import Edit
from ..subject import BUILT, FAILED, VERDICT, Outcome, Remote, Subject, fingerprint
from .c_program import c_sources


class Ccache(Subject):
    shortcuts = ("remote hits",)

    def sources(self, edit: Edit) -> dict[str, str]:
        return c_sources(edit)

    async def build(self, edit: Edit, remote: Remote | None) -> Outcome:
        statistics = self.state / "statistics"
        wrapper = [self.places.clients / "ccache/bin/ccache"] if remote else []
        if remote:
            await self.connect("ccache", remote, "CCACHE_REMOTE_STORAGE")
            self.environment |= {"CCACHE_REMOTE_ONLY": "1", "CCACHE_STATSLOG": str(statistics)}
        names = ["main", *edit.parts]
        codes = [(await self.run(*wrapper, "gcc", "-c", f"{name}.c", allowed=(0, 1)))[0] for name in names]
        if remote:
            self.taken["remote hits"] = statistics.read_text().count("remote_storage_hit")
        if any(codes):
            return {VERDICT: FAILED}
        return {VERDICT: BUILT, "objects": fingerprint(*(self.project / f"{name}.o" for name in names))}
