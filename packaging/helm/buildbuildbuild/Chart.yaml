apiVersion: v2
name: buildbuildbuild
description: A remote cache and build cluster for clients of the Remote Execution API
# scripts/render-kubernetes copies both from Cargo.toml.
version: 0.7.0
appVersion: 0.7.0
# The oldest version that enables user namespaces and procMount by default.
kubeVersion: ">=1.33.0-0"
keywords: [bazel, remote-execution, remote-cache]
