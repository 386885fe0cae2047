apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [longboat.yaml]
configMapGenerator:
  # The pods of release 0.1.4 keep their own script, in the map `longboat`, until they are replaced.
  - name: longboat-start
    files: [start.sh, host-ids]
    # Otherwise a new line in host-ids would restart every pod.
    options: { disableNameSuffixHash: true }
