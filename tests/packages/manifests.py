"""manifests.py CHECK FILE...: checks rendered Kubernetes manifests or a bill of materials. Exits 1 with the reasons.

  schema MANIFESTS           every object of Kubernetes itself fits the strict schema
  references MANIFESTS       selectors, names, ports and times agree between the objects
  settings MANIFESTS BINARY  the binary accepts each container's arguments and variables, and knows each variable
  sizes MANIFESTS            prints each workload's BBB_CACHE_SIZE, its cache's volume, and its request for ephemeral storage
  variable MANIFESTS NAME    prints each workload's value of a variable
  bom FILE                   the file fits the CycloneDX schema, and its graph is complete
"""

import base64
import json
import pathlib
import re
import subprocess
import sys

import yaml

# The oldest version that enables user namespaces and procMount by default.
KUBERNETES = "1.33"
# kubernetes-validate has no schemas for these.
CUSTOM = {"keda.sh/v1alpha1", "monitoring.coreos.com/v1"}
POD_FIELDS = {"metadata.name": "buildbuildbuild-0", "status.podIP": "127.0.0.1"}


def load(file):
    return [item for item in yaml.safe_load_all(pathlib.Path(file).read_text()) if item]


def of_kind(objects, *kinds):
    return [item for item in objects if item["kind"] in kinds]


def workloads(objects):
    found = of_kind(objects, "Deployment", "StatefulSet")
    if not found:
        sys.exit("there is no Deployment or StatefulSet")
    return found


def data_of(objects, kind, name):
    (item,) = [item for item in of_kind(objects, kind) if item["metadata"]["name"] == name]
    return {key: base64.b64decode(value).decode() if kind == "Secret" else value for key, value in item["data"].items()}


def environment(objects, container):
    """The container's variables, as the kubelet resolves them. Raises KeyError where the pod would not start."""
    variables = {}
    for source in container.get("envFrom", []):
        ((kind, reference),) = source.items()
        kind = {"secretRef": "Secret", "configMapRef": "ConfigMap"}[kind]
        if not reference.get("optional") or any(item["metadata"]["name"] == reference["name"] for item in of_kind(objects, kind)):
            variables |= data_of(objects, kind, reference["name"])
    for entry in container["env"]:
        if "value" in entry:
            variables[entry["name"]] = re.sub(r"\$\((\w+)\)", lambda found: variables[found[1]], entry["value"])
            continue
        ((source, reference),) = entry["valueFrom"].items()
        if source == "fieldRef":
            variables[entry["name"]] = POD_FIELDS[reference["fieldPath"]]
            continue
        data = data_of(objects, {"secretKeyRef": "Secret", "configMapKeyRef": "ConfigMap"}[source], reference["name"])
        if reference["key"] in data or not reference.get("optional"):
            variables[entry["name"]] = data[reference["key"]]
    return variables


def schema(file):
    import kubernetes_validate.utils as validator

    objects = load(file)
    workloads(objects)
    for item in objects:
        if item["apiVersion"] not in CUSTOM:
            try:
                validator.validate(item, KUBERNETES, strict=True)
            except validator.ValidationError as error:
                yield f"{item['kind']} {item['metadata']['name']}: {error.message}"


def references(file):
    objects = load(file)
    by_name = {item["metadata"]["name"]: item["spec"]["template"] for item in workloads(objects)}
    variables = {name: environment(objects, pod["spec"]["containers"][0]) for name, pod in by_name.items()}
    services = {item["metadata"]["name"]: item for item in of_kind(objects, "Service")}

    def selected(selector):
        return {name for name, pod in by_name.items() if selector.items() <= pod["metadata"]["labels"].items()}

    budgets = [selected(item["spec"]["selector"]["matchLabels"]) for item in of_kind(objects, "PodDisruptionBudget")]
    for name, pod in by_name.items():
        spec, settings = pod["spec"], variables[name]
        (container,) = spec["containers"]
        if budgets.count({name}) != 1:
            yield f"{name} needs one disruption budget of its own"
        if spec.get("enableServiceLinks", True):
            yield f"{name} has service links"
        (rule,) = spec["affinity"]["podAntiAffinity"]["preferredDuringSchedulingIgnoredDuringExecution"]
        if selected(rule["podAffinityTerm"]["labelSelector"]["matchLabels"]) != {name}:
            yield f"the anti-affinity of {name} does not select its pods"
        # A node waits for calls of `run` for up to an hour before it drains. Afterwards it copies pending writes, and closes.
        stop_s = 3600 + int(settings["BBB_DRAIN_TIMEOUT"].removesuffix("s")) + 15
        needed = container["lifecycle"]["preStop"]["sleep"]["seconds"] + stop_s
        if spec["terminationGracePeriodSeconds"] < needed:
            yield f"{name} needs a grace period of {needed} s"
        ports = {port["name"] for port in container["ports"]}
        probes = [container["startupProbe"]["tcpSocket"], container["readinessProbe"]["httpGet"], container["livenessProbe"]["tcpSocket"]]
        wanted = {probe["port"] for probe in probes} | {port["targetPort"] for item in services.values() for port in item["spec"]["ports"]}
        if wanted - ports:
            yield f"{name} lacks the ports {wanted - ports}"
        if settings["BBB_CACHE_DIR"] not in [mount["mountPath"] for mount in container["volumeMounts"]]:
            yield f"the cache of {name} is not on a volume"
        if selected(services[settings["BBB_JOIN"].split(":")[0]]["spec"]["selector"]) != set(by_name):
            yield f"BBB_JOIN of {name} does not reach all nodes"
    front = selected(services["buildbuildbuild"]["spec"]["selector"])
    if len(front) != 1:
        yield f"clients reach {front}, want one kind of node"

    scalers = of_kind(objects, "HorizontalPodAutoscaler", "ScaledObject")
    workers = [name for name, settings in variables.items() if settings["BBB_WORKER_SLOTS"] != "0"]
    if [item["spec"]["scaleTargetRef"]["name"] for item in scalers] != workers:
        yield f"{workers} need one autoscaler each"
    for item in of_kind(objects, "ScaledObject"):
        target = item["spec"]["scaleTargetRef"]["name"]
        (trigger,) = item["spec"]["triggers"]
        (login,) = of_kind(objects, "TriggerAuthentication")
        (key,) = login["spec"]["secretTargetRef"]
        header = f"{trigger['metadata']['keyParamName']}={data_of(objects, 'Secret', key['name'])[key['key']]}"
        if login["metadata"]["name"] != trigger["authenticationRef"]["name"] or header != variables[target]["BBB_REQUIRED_HEADER"]:
            yield "KEDA does not send the required header"
        if trigger["metadata"]["targetValue"] != variables[target]["BBB_WORKER_SLOTS"]:
            yield "KEDA's target is not the slots of one worker"
        if not trigger["metadata"]["url"].startswith(f"http://buildbuildbuild.{item['metadata']['namespace']}.svc:1234/"):
            yield "KEDA does not call the service"
        if target in front:
            yield "scaling to zero needs cache nodes"


def settings(file, binary):
    objects = load(file)
    flags = set(re.findall(r"^ +--(\w+)", subprocess.check_output([binary, "--help"], text=True), re.MULTILINE))
    for item in workloads(objects):
        name = item["metadata"]["name"]
        for container in item["spec"]["template"]["spec"]["containers"]:
            variables = environment(objects, container)
            for variable in variables:
                if variable.startswith("BBB_") and re.sub(r"_\d+$", "", variable[4:].lower()) not in flags:
                    yield f"{name}: {variable} is not a flag"
            command = [binary, *container.get("args", []), "--print_config"]
            result = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=60)
            if result.returncode != 0:
                yield f"{name}: {result.stderr.strip()}"
            elif variables["BBB_NODE_NAME"] not in result.stdout:
                yield f"{name}: the binary did not read the variables"


def sizes(file: str) -> list[str]:
    objects = load(file)
    for item in sorted(workloads(objects), key=lambda item: item["metadata"]["name"]):
        pod = item["spec"]["template"]["spec"]
        (container,) = pod["containers"]
        claims = [claim["spec"]["resources"]["requests"]["storage"] for claim in item["spec"].get("volumeClaimTemplates", [])]
        (volume,) = claims + [volume["emptyDir"]["sizeLimit"] for volume in pod["volumes"] if volume["name"] == "cache"]
        request = container["resources"]["requests"].get("ephemeral-storage", "-")
        print(environment(objects, container).get("BBB_CACHE_SIZE", "-"), volume, request)
    return []


def variable(file: str, name: str) -> list[str]:
    objects = load(file)
    for item in workloads(objects):
        (container,) = item["spec"]["template"]["spec"]["containers"]
        print(environment(objects, container).get(name, "-"))
    return []


def bom(file):
    import importlib.resources

    import jsonschema
    import referencing

    document = json.loads(pathlib.Path(file).read_text())
    folder = importlib.resources.files("cyclonedx.schema._res")
    schemas = {name: json.loads((folder / f"{name}.SNAPSHOT.schema.json").read_text()) for name in ["bom-1.5", "spdx", "jsf-0.82"]}
    registry = referencing.Registry().with_resources(
        (f"http://cyclonedx.org/schema/{name}.SNAPSHOT.schema.json", referencing.Resource.from_contents(contents))
        for name, contents in schemas.items()
    )
    for error in jsonschema.Draft7Validator(schemas["bom-1.5"], registry=registry).iter_errors(document):
        yield error.message[:300]
    listed = {item["bom-ref"] for item in document["components"]}
    used = {name for item in document["dependencies"] for name in item["dependsOn"]}
    if listed != used:
        yield f"components and dependencies differ in {listed ^ used}"
    names = {item["name"] for item in document["components"]}
    if "tokio" not in names or "proptest" in names:
        yield "the components are not those of the binary"


if __name__ == "__main__":
    checks = {check.__name__: check for check in [schema, references, settings, sizes, variable, bom]}
    problems = list(checks[sys.argv[1]](*sys.argv[2:]))
    sys.exit("\n".join(problems) or None)
