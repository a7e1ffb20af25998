# A continuous backup: see docs/point-in-time.md. Add this file to the resources in kustomization.yml, and create two Secrets:
#   ringkv-backup         the variables TARGET, KVCTL_TOKEN and AWS_*
#   ringkv-backup-files   the cluster's ca.crt, and the backup.key from `kvctl backup init`
apiVersion: apps/v1
kind: Deployment
metadata:
  name: ringkv-backup
spec:
  replicas: 1
  selector: { matchLabels: { app.kubernetes.io/name: ringkv-backup } }
  template:
    metadata: { labels: { app.kubernetes.io/name: ringkv-backup } }
    spec:
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: kvctl
          image: ringkv:latest
          command: [kvctl, backup, follow, $(TARGET), --interval=30s, --key-file=/secrets/backup.key]
          envFrom:
            - secretRef: { name: ringkv-backup }
          env:
            - { name: KVCTL_ENDPOINTS, value: "https://ringkv:7400" }
            - { name: KVCTL_CA, value: /secrets/ca.crt }
          # A base backup takes up to about 512Mi for each CPU.
          resources:
            requests: { cpu: 500m, memory: 2Gi }
            limits: { cpu: "2", memory: 2Gi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: secrets, mountPath: /secrets, readOnly: true }
            - { name: tmp, mountPath: /tmp }
      volumes:
        - { name: secrets, secret: { secretName: ringkv-backup-files, defaultMode: 0440 } }
        # Needs space to sort a partition.
        - { name: tmp, emptyDir: {} }
