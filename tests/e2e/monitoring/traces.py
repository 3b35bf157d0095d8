"""An OTLP/HTTP receiver that parses with OpenTelemetry's own message definitions.

traces.py receive PORT FILE                 appends each valid request to FILE, as a protobuf message
traces.py check FILE NODE_LOG TRACEPARENT   compares the spans of the last action in the log with its log line
"""

import base64
import json
import re
import sys
from datetime import datetime
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

from google.protobuf import json_format
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from opentelemetry.proto.trace.v1.trace_pb2 import Span

PHASES = ["queue", "fetch inputs", "run", "upload outputs", "store and return result"]


def with_base64_ids(fields):
    """OTLP writes ids in hexadecimal, whereas protobuf's JSON has base64."""
    for key in fields.keys() & {"traceId", "spanId", "parentSpanId"}:
        fields[key] = base64.b64encode(bytes.fromhex(fields[key])).decode()
    return fields


def receive(port, file):
    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            body = self.rfile.read(int(self.headers["Content-Length"]))
            expect("the path", self.path, "/v1/traces")
            expect("the content type", self.headers["Content-Type"], "application/json")
            fields = json.loads(body, object_hook=with_base64_ids)
            request = json_format.ParseDict(fields, ExportTraceServiceRequest())
            with open(file, "ab") as output:
                output.write(request.SerializeToString())
            self.send_response(200)
            self.send_header("Content-Type", "application/json")
            self.end_headers()
            self.wfile.write(b"{}")

    HTTPServer(("127.0.0.1", int(port)), Handler).serve_forever()


def expect(what, got, want):
    if got != want:
        sys.exit(f"{what}: got {got}, want {want}")


def attributes(owner):
    return {pair.key: pair.value.string_value for pair in owner.attributes}


def check(file, node_log, traceparent):
    line = re.findall(r'.* Action ended .*outcome="succeeded".*', Path(node_log).read_text())[-1]
    logged = dict(re.findall(r'(\w+)="?([^" ]*)', line))
    # Concatenated protobuf messages parse as one.
    batches = ExportTraceServiceRequest.FromString(Path(file).read_bytes()).resource_spans
    expect("services", {attributes(batch.resource)["service.name"] for batch in batches}, {"buildbuildbuild"})
    spans = [span for batch in batches for scope in batch.scope_spans for span in scope.spans]
    expect("distinct span ids", len({span.span_id for span in spans if len(span.span_id) == 8}), len(spans))

    actions = [span for span in spans if attributes(span).get("cicd.pipeline.task.run.id") == logged["action"]]
    expect("spans of the action", len(actions), 1)
    action = actions[0]
    expect("trace and parent", [action.trace_id.hex(), action.parent_span_id.hex()], traceparent.split("-")[1:3])
    expect("kind and status", (action.kind, action.status.code), (Span.SPAN_KIND_SERVER, 0))
    for key, field in [("cicd.pipeline.run.id", "invocation"), ("cicd.worker.name", "worker"), ("bbb.outcome", "outcome")]:
        expect(key, attributes(action).get(key), logged[field])
    logged_at = datetime.fromisoformat(line.split()[0]).timestamp()
    expect("ends within a minute of its log line", abs(action.end_time_unix_nano / 1e9 - logged_at) < 60, True)

    phases = [span for span in spans if (span.trace_id, span.parent_span_id) == (action.trace_id, action.span_id)]
    expect("phases", [phase.name for phase in phases], PHASES)
    starts = [phase.start_time_unix_nano for phase in phases]
    ends = [phase.end_time_unix_nano for phase in phases]
    expect("phases fill the action", [*starts, action.end_time_unix_nano], [action.start_time_unix_nano, *ends])
    for start, end, field in zip(starts, ends, ["queue_ms", "fetch_ms", "run_ms", "upload_ms"]):
        expect(field, (end - start) // 1_000_000, int(logged[field]))


if __name__ == "__main__":
    {"receive": receive, "check": check}[sys.argv[1]](*sys.argv[2:])
