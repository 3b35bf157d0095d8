"""Asks a Prometheus on loopback. Prints each problem, and fails if there is one.

queries.py PORT dashboard      each query of the dashboard returns a number
queries.py PORT rules          each alert rule was evaluated without an error
queries.py PORT names PAGE     the dashboard and the rules name only metrics, labels and label values that exist;
                               PAGE is a copy of the node's /metrics
"""

import json
import math
import re
import sys
import urllib.error
import urllib.parse
import urllib.request
from pathlib import Path

DASHBOARD = Path(__file__).resolve().parents[3] / "monitoring/grafana.json"
VARIABLES = {"$job": "buildbuildbuild", "$__rate_interval": "1m", "$__range": "1m"}
STRING = r'"[^"]*"'


def api(path, **parameters):
    url = f"http://127.0.0.1:{sys.argv[1]}/api/v1/{path}?{urllib.parse.urlencode(parameters)}"
    try:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=10) as response:
            return json.load(response)["data"]
    except urllib.error.HTTPError as error:
        sys.exit(f"{parameters}: {error.read().decode()}")


def dashboard_queries():
    panels = json.loads(DASHBOARD.read_text())["panels"]
    targets = [target for panel in panels if panel["type"] != "row" for target in panel["targets"]]
    return [re.sub(r"\$\w+", lambda name: VARIABLES[name[0]], target["expr"]) for target in targets]


def alert_rules():
    return [rule for group in api("rules")["groups"] for rule in group["rules"]]


def dashboard():
    for query in dashboard_queries():
        if not any(math.isfinite(float(series["value"][1])) for series in api("query", query=query)["result"]):
            yield f"no data: {query}"


def rules():
    if not alert_rules():
        yield "no rules are loaded"
    for rule in alert_rules():
        if rule["health"] != "ok":
            yield f"{rule['name']}: {rule['health']} {rule.get('lastError', '')}"


def selectors(query):
    """The metric names of a query, each with its label matchers."""
    query = re.sub(r"\b(by|on) \([^)]*\)|\[\w+\]", "", query)
    for name, matchers, call in re.findall(STRING + r"|\b([a-z_]\w*)(\{[^}]*\})?(\s*\()?", query):
        if name and not call and name not in ("and", "or", "unless"):
            yield name, re.findall(rf"(\w+)(=~|!~|!=|=)({STRING})", matchers)


def names(page):
    page = Path(page).read_text()
    for query in dashboard_queries() + [rule["query"] for rule in alert_rules()]:
        labels = set()
        for name, matchers in selectors(query):
            # A series with an error code exists only after such an error.
            required = ",".join("".join(matcher) for matcher in matchers if matcher[0] != "code")
            found = api("series", **{"match[]": f"{name}{{{required}}}"})
            labels.update(*found)
            # Prometheus drops labels with an empty value.
            labels.update(re.findall(r'(\w+)=""', "".join(re.findall(rf"(?m)^{name}\{{.*", page))))
            if not found:
                yield f"no series {name}{{{required}}}: {query}"
        used = re.findall(r"\w+", " ".join(re.findall(r"\b(?:by|on) \(([^)]*)\)", query)))
        used += [matcher[0] for _, matchers in selectors(query) for matcher in matchers]
        for label in set(used) - labels:
            yield f"no label {label}: {query}"


if __name__ == "__main__":
    command = {"dashboard": dashboard, "rules": rules, "names": names}[sys.argv[2]]
    sys.exit("\n".join(command(*sys.argv[3:])) or None)
