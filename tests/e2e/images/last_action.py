"""last_action.py LOG: prints the digest of the last action in Bazel's --execution_log_json_file, as HASH/SIZE."""

import json
import sys
from pathlib import Path

# The file holds one object after another.
spawns = json.loads("[" + Path(sys.argv[1]).read_text(encoding="utf-8").replace("}{", "},{").replace("}\n{", "},{") + "]")
digest = max(spawns, key=lambda spawn: spawn["listedOutputs"])["digest"]
print(f"{digest['hash']}/{digest['sizeBytes']}")
