# What all nodes share. Use it through one of the folders cache, workers, cluster and cluster-keda.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - services.yaml
configMapGenerator:
  # A changed setting changes the name, which restarts the pods. Add BBB_BUCKET as in ../example.
  # scripts/render-kubernetes writes the literals from the Helm chart.
  - name: buildbuildbuild
    literals:
      - BBB_AUTOJOIN_UDP=false
      - BBB_CACHE_DIR=/var/lib/buildbuildbuild
      - BBB_JOIN=buildbuildbuild-members:7946
      - BBB_LISTEN=[::]
      - BBB_LOG_FORMAT=json
