# All that the suite changes in compose.yaml: the binary under test replaces the compile stage, and Docker Hub has a mirror.
x-build: &build
  additional_contexts:
    compile: ${BBB_WORK}/compiled

x-node: &node
  build: *build
  environment:
    BBB_REGISTRY_MIRROR: docker.io=${MIRROR}

services:
  node-1: *node
  node-2: *node
  node-3: *node
  cli:
    build: *build
