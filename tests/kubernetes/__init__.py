"""The Helm chart and its hooks.

CI lints the chart, validates what it renders against the schemas of Kubernetes, and tests the hooks against a model.
The chart's tests are skipped without `make chart-tools`, unless RAFTKV_HELM=required. RAFTKV_TEST_HELM selects another
Helm.

`make test-kubernetes`, which is part of `make test-release`, runs the drill. It starts `scripts/kubernetes-sandbox`, a
Kubernetes with one kubelet in its own network namespace, which needs root, cgroup v1, Docker and Debian's package
lists. The drill deletes volumes, so it ignores KUBECONFIG. To use a fresh namespace of another cluster, set
RAFTKV_TEST_KUBECONFIG to its file, and RAFTKV_TEST_IMAGE to a REPOSITORY:TAG that it can pull. The upgrade also needs
RAFTKV_TEST_OLD_IMAGE, an image of release 0.6.0.
"""
