"""The ids of the warnings, errors and findings in the logs of nodes, which the mark `warns` names."""

import re
import subprocess
from collections.abc import Iterable
from functools import cache
from pathlib import Path

from .loopback import CHECKOUT

# Stands for the id of a line from a library or from an earlier release.
WITHOUT_ID = "without_id"
# The nodes of all tests share one user's inotify watches. Only CI raises that limit.
_ALWAYS = "tools_unwatched"
_WORK_FAILS = "storage_unavailable worker_fault result_not_cached"

# What a node may say during a fault, depending on what it is doing at that moment.
GROUPS = {
    # Another node is dead, frozen or cut off.
    "NODE_IS_LOST": f"""{_WORK_FAILS} machine_missing no_peers node_unreachable no_worker node_alone node_not_admitted
        node_does_not_answer attach_failed task_waited_too_long report_dropped name_taken name_disputed announcement_failed
        sender_refused refused_actions""",
    "BUCKET_FAILS": f"""{_WORK_FAILS} bucket_failing bucket_upkeep_failed making_space_failed mark_renewal_failed member_list_failed
        write_back_failed write_back_set_aside write_backs_pending tasks_outlast_shutdown tokens_unreadable cutoff_unreadable
        cold_tools_unreadable log_store_failed log_index_write_failed log_journal_write_failed events_spooled rows_lost_at_exit
        tool_cache_unavailable image_record_failed""",
    "BUCKET_IS_DAMAGED": f"""{_WORK_FAILS} bucket_damaged item_damaged pack_unreadable object_damaged objects_lost record_deleted
        records_deleted""",
    "DISK_IS_FULL": f"""{_WORK_FAILS} disk_full disk_nearly_full disk_failing file_system_full local_write_failed write_back_bypassed
        snapshot_write_failed events_dropped""",
    # The worker is taken out of service.
    "WORKER_FAILS": f"{_WORK_FAILS} worker_failing worker_out unfit",
    # A node has another key, bucket or cluster name.
    "NODE_IS_FOREIGN": "foreign_node node_refused sender_refused node_connection_refused member_entry_refused no_peers node_alone",
}


def id_of(line: str) -> str:
    found = re.search(r' (?:id|finding)="(\w+)"', line)
    return found[1] if found else WITHOUT_ID


def unexpected(logs: Iterable[Path], names: Iterable[str]) -> list[str]:
    """The warnings, errors and panics whose id is not among `names`, nor in one of the groups among them."""
    expected = {_ALWAYS, *(each for name in names for each in GROUPS.get(name, name).split())}
    assert expected <= _known_ids(), f"no warning or finding has these ids: {expected - _known_ids()}"
    complaint = re.compile(r"(?m)^(?:[\dTZ:.-]+ +(?:WARN|ERROR) |thread .* panicked).*")
    lines = (line for log in logs for line in complaint.findall(log.read_text(errors="replace")))
    return [line for line in lines if id_of(line) not in expected or line.startswith("thread")]


@cache
def _known_ids() -> set[str]:
    search = ["grep", "-rhoP", "--include=*.rs", r'(\bid =|\bid:|: &str =) "\K\w+(?=")', str(CHECKOUT / "crates")]
    return {WITHOUT_ID, *subprocess.check_output(search, text=True).split()}
