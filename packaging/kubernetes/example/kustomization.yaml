# Copy this folder, and enter your image and your bucket.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: buildbuildbuild
resources:
  # Or ../cache, ../workers or ../cluster-keda.
  - ../cluster
# Each says in its kustomization.yaml what it needs.
components:
#  - ../components/policy
#  - ../components/pod-monitor
#  - ../components/tls
#  - ../components/network-policy
#  - ../components/zones
images:
  - name: buildbuildbuild
    newName: registry.example.org/buildbuildbuild
    newTag: "0.7.0"
configMapGenerator:
  - name: buildbuildbuild
    behavior: merge
    literals:
      - BBB_BUCKET=s3://builds/main
      # Leave out the endpoint for Amazon S3, and both lines for gs:// and az://. Azure needs AZURE_STORAGE_ACCOUNT=NAME.
      - BBB_ENDPOINT=https://s3.example.org
      - BBB_REGION=us-east-1
      - BBB_EXPIRE_AFTER=30d
      - BBB_WRITE_BACK=true
