# Argo CD keeps the cluster as this file says. The chart renders the same text every time,
# and the cluster's CA, which a job makes, belongs to no release: nothing is out of sync.
# The claim `models`, which all nodes can mount, is one that you make first.
# Push the chart to your own registry first: make image-push REGISTRY=registry.example.com/ai
apiVersion: argoproj.io/v1alpha1
kind: Application
metadata:
  name: distorch
  namespace: argocd
spec:
  project: default
  destination:
    server: https://kubernetes.default.svc
    namespace: distorch
  source:
    repoURL: registry.example.com/ai/charts
    chart: distorch
    targetRevision: 0.2.0
    helm:
      valuesObject:
        coordinator:
          replicas: 3
        agents:
          gpu:
            gpu: {vendor: nvidia}
            memory: 32Gi
            models: [{claim: models}]
  syncPolicy:
    automated: {prune: true, selfHeal: true}
    syncOptions: [CreateNamespace=true, ServerSideApply=true]
