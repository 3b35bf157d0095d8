# Gives each pod the zone of its node as --zone. Needs Kubernetes 1.35, or the feature gate PodTopologyLabelsAdmission.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target: { kind: Deployment|StatefulSet, labelSelector: app.kubernetes.io/name=buildbuildbuild }
    patch: |
      - op: add
        path: /spec/template/spec/containers/0/env/-
        value:
          name: BBB_ZONE
          valueFrom:
            fieldRef: { fieldPath: "metadata.labels['topology.kubernetes.io/zone']" }
