# Apply this directory with `kubectl apply -k`. See docs/reference/older-releases.md for the steps.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: raftkv
images:
  - {name: raftkv, newName: registry.example.com/raftkv, newTag: "0.7.0"}
resources:
  - controller.yaml
  - coordinator.yaml
  - group-1.yaml
  - group-2.yaml
# components: [secure]  # TLS and authentication
