"""same_objects.py ONE OTHER: checks that two files have the same Kubernetes objects. Exits 1 with the difference.

One is rendered by Helm and the other by Kustomize, so the comparison leaves out what those tools do in different ways:
the namespace, how a changed setting restarts the pods, the order of named items, and the random values of Secrets.
"""

import base64
import difflib
import hashlib
import pathlib
import re
import sys
from typing import Any

import yaml

GENERATED_NAME = re.compile(r"\bbuildbuildbuild-[2456789bcdfghkmt]{10}\b")


def sort_named_items(value: object) -> object:
    if isinstance(value, dict):
        return {key: sort_named_items(item) for key, item in value.items()}
    if not isinstance(value, list):
        return value
    if all(isinstance(item, dict) and "name" in item for item in value):
        value = sorted(value, key=lambda item: item["name"])
    return [sort_named_items(item) for item in value]


def without_random_values(data: dict[str, str]) -> dict[str, Any]:
    """Keeps the keys of a Secret, and its policy with the name of each token in place of its hash."""
    values = {key: base64.b64decode(value) for key, value in data.items()}
    policy = values.pop("policy.toml", b"").decode()
    for key, value in values.items():
        policy = policy.replace(hashlib.sha256(value).hexdigest(), key)
    return {"keys": sorted(values), "policy": policy.splitlines()}


def normalized(file: str) -> list[str]:
    objects = {}
    for item in filter(None, yaml.safe_load_all(GENERATED_NAME.sub("buildbuildbuild", pathlib.Path(file).read_text()))):
        item["metadata"].pop("namespace", None)
        if item["kind"] == "Secret":
            item["data"] = without_random_values(item["data"])
        if item["kind"] in ("Deployment", "StatefulSet"):
            item["spec"]["template"]["metadata"].setdefault("annotations", {}).pop("checksum/settings", None)
        objects[f"{item['kind']} {item['metadata']['name']}"] = sort_named_items(item)
    if not objects:
        sys.exit(f"{file} has no objects")
    return str(yaml.safe_dump(objects)).splitlines()


if __name__ == "__main__":
    one, other = sys.argv[1:]
    sys.exit("\n".join(difflib.unified_diff(normalized(one), normalized(other), one, other, n=2, lineterm="")) or None)
