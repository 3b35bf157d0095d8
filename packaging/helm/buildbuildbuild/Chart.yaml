apiVersion: v2
name: buildbuildbuild
description: A remote cache and build cluster for clients of the Remote Execution API
# scripts/release sets both to the version of the release.
version: 0.1.0
appVersion: 0.1.0
# The oldest version that enables user namespaces and procMount by default.
kubeVersion: ">=1.33.0-0"
keywords: [bazel, remote-execution, remote-cache]
