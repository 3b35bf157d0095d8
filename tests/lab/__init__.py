"""A library for experiments on real nodes. All traffic stays on loopback.

| module | job |
|---|---|
| `cluster`, `node` | start and stop nodes that share a bucket |
| `reference` | the cluster of the production checklist, with TLS, a policy and a load balancer |
| `slow_bucket`, `traffic` | control that bucket, and analyse its log of requests |
| `s3_server`, `s3_objects` | the bucket's process |
| `client`, `actions`, `build_events` | call a node as a build tool does |
| `manual`, `shell` | take code blocks from the manual; split them into commands |
| `runner` | run experiments and print their rows |
| `tasks`, `loopback` | waiting and concurrency; ports and HTTP |

Each other subpackage holds the experiments on one subject. gRPC and the API's messages come from BuildStream's environment
(`scripts/setup-clients buildstream`).
"""

import os

# gRPC reads these when it is imported. Nodes are started while channels are open, which its fork handlers would report.
os.environ.setdefault("GRPC_VERBOSITY", "NONE")
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
