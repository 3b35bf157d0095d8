# Has the Prometheus operator scrape every pod, with a token that opens only the metrics. Needs the component 'policy'.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
  - pod-monitor.yaml
