# Three nodes in three zones. See README.md for the prerequisites.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: ringkv
resources: [zone-a, zone-b, zone-c, clients.yml]
images:
  - { name: ringkv, newName: registry.example/ringkv, newTag: 0.7.0 }
patches:
  # Only the Service for clients has the common label, so that a ServiceMonitor finds each pod once.
  - target: { kind: Service, labelSelector: ringkv.example/zone }
    patch: |-
      - { op: replace, path: /metadata/labels/app.kubernetes.io~1name, value: ringkv-peers }
