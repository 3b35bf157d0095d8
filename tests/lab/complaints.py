"""The warnings and errors in the logs of nodes, and patterns for the mark `warns`."""

import re
from collections.abc import Iterable
from pathlib import Path

# Half a minute after a test has killed a node.
_NODE_IS_MISSING = 'New health finding finding="machine_missing"'
# The nodes of all tests share one user's inotify watches. Only CI raises that limit.
_LACKS_WATCHES = "Failed to watch the folders of the worker's tools"
_WORK_FAILS = "storage is unavailable|New health finding|Task failed because of a fault|Failed to cache the result"

OPEN_PORT = "anyone who can reach .* can run commands on"
STOPS_AT_ONCE = "Stopping at once"
# What a node may say while another is dead, frozen or cut off.
NODE_IS_LOST = (
    f"{_WORK_FAILS}|Node not admitted|This node is alone|A node sends gossip but does not answer|Failed to attach to the cluster"
    "|Stopping a task that waited too long|The scheduler is not reading|Another node has this node's name|Cannot announce this node"
    r"|packet refused: is \d+ s old"
)
BUCKET_FAILS = (
    f"{_WORK_FAILS}|; will retry|Still cannot|Write-back (failed|keeps failing)|Stopping with pending write-backs"
    "|Tasks still running after the shutdown|Failed to read the (stored|distrust|cutoff)|Check access to the bucket"
)
BUCKET_IS_DAMAGED = f"{_WORK_FAILS}|in the bucket is (damaged|unreadable)|The bucket has lost objects|deleted by another program"


def unexpected(logs: Iterable[Path], patterns: Iterable[str] = ()) -> list[str]:
    """The warnings and errors that match none of the patterns."""
    expected = re.compile("|".join([_NODE_IS_MISSING, _LACKS_WATCHES, *patterns]))
    lines = (line for log in logs for line in re.findall(r"(?m)^[\dTZ:.-]+ +(?:WARN|ERROR) .*", log.read_text(errors="replace")))
    return [line for line in lines if not expected.search(line)]
