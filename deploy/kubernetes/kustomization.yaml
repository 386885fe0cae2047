apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [longboat.yaml]
configMapGenerator:
  - name: longboat
    files: [start.sh, host-ids]
    # Otherwise a new line in host-ids would restart every pod.
    options: { disableNameSuffixHash: true }
