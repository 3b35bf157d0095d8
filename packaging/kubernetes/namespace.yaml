# No folder includes this file, so that 'kubectl delete -k' leaves the Secrets and the volumes.
apiVersion: v1
kind: Namespace
metadata:
  name: buildbuildbuild
  labels:
    # Only this level admits the workers' unconfined profiles and unmasked /proc. Cache nodes alone meet 'restricted'.
    pod-security.kubernetes.io/enforce: privileged
