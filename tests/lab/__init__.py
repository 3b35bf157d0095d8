"""A library for tests and experiments on real nodes. All traffic stays on loopback, or between simulated hosts.

| module | job |
|---|---|
| `fixtures`, `settings` | what a test asks for by name; where the programs are |
| `cluster`, `node` | start and stop nodes that share a bucket |
| `network`, `switch`, `balancer` | simulate hosts and a lossy network; balance connections |
| `buckets`, `packs` | a folder or a third-party S3 server, a proxy that injects faults, and what the packs hold |
| `slow_cluster`, `slow_bucket`, `traffic` | nodes on a bucket as slow as Amazon's, and its log of requests |
| `s3_server`, `s3_objects` | that bucket's process |
| `reference` | the cluster of the production checklist, with TLS, a policy and a load balancer |
| `project`, `bazel`, `ledger` | build with Bazel; write blobs and results, and verify them later |
| `machine`, `registry` | host names, certificates and programs for a test; Docker's registry |
| `client`, `actions`, `build_events`, `protos` | call a node as a build tool does |
| `manual`, `shell` | take code blocks from the manual; split them into commands |
| `runners` | git checkouts that call `run`, and tools that runners can see |
| `runner` | run experiments and print their rows |
| `tasks`, `processes`, `loopback` | waiting and concurrency; other programs; ports and HTTP |

Each other subpackage holds the experiments on one subject.
"""

import os

# gRPC reads these when it is imported. Nodes are started while channels are open, which its fork handlers would report.
os.environ.setdefault("GRPC_VERBOSITY", "NONE")
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
