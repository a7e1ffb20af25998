# The nodes of one zone.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: ringkv
spec:
  serviceName: ringkv
  replicas: 1
  # Pods are not ready until the cluster is bootstrapped, so they must start in parallel.
  podManagementPolicy: Parallel
  # A rolling update would restart nodes in all zones at once. README.md explains how to restart them one at a time.
  updateStrategy: { type: OnDelete }
  selector: {}
  template:
    spec:
      # After the preStop pause, a node hands over its leaderships, which takes up to ten seconds.
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        # Makes the volume writable and the keys readable.
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector: { matchLabels: { app.kubernetes.io/name: ringkv } }
      containers:
        - name: kvnode
          image: ringkv:latest
          args:
            - --name=$(POD)
            - --zone=$(ZONE)
            - --data-dir=/data
            - --credentials=/credentials/$(POD)
            - --client-addr=[::]:7400
            - --peer-addr=[::]:7401
            - --advertise-client-addr=$(POD).ringkv-$(ZONE).$(NAMESPACE).svc:7400
            - --advertise-peer-addr=$(POD).ringkv-$(ZONE):7401
            - --seeds=ringkv-a-0.ringkv-a:7401,ringkv-b-0.ringkv-b:7401,ringkv-c-0.ringkv-c:7401
            # The service for clients. Change the last name if your cluster has another domain.
            - --host-names=ringkv,ringkv.$(NAMESPACE),ringkv.$(NAMESPACE).svc,ringkv.$(NAMESPACE).svc.cluster.local
          env:
            - { name: POD, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
            - { name: NAMESPACE, valueFrom: { fieldRef: { fieldPath: metadata.namespace } } }
            - { name: ZONE, valueFrom: { fieldRef: { fieldPath: "metadata.labels['ringkv.example/zone']" } } }
            - { name: KVNODE_REJOIN, value: "true" }
            # The pod has no CPU limit, so the node would size itself for all CPUs of the host. Rounded up.
            - { name: KVNODE_CPUS, valueFrom: { resourceFieldRef: { resource: requests.cpu, divisor: "1" } } }
          ports:
            - { name: client, containerPort: 7400 }
            - { name: peer, containerPort: 7401 }
          # Keeps serving until every kube-proxy has removed the pod from the service.
          lifecycle:
            preStop: { sleep: { seconds: 5 } }
          # A starting node replays its log, and waits while its disk is full. Restarting it would not help.
          startupProbe:
            httpGet: { path: /livez, port: client, scheme: HTTPS }
            periodSeconds: 5
            failureThreshold: 720
          livenessProbe:
            httpGet: { path: /livez, port: client, scheme: HTTPS }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: { path: /readyz, port: client, scheme: HTTPS }
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 2
          # The node sizes its caches from the memory limit, and its threads from the CPU request.
          resources:
            requests: { cpu: "1", memory: 2Gi }
            limits: { memory: 2Gi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: data, mountPath: /data }
            - { name: credentials, mountPath: /credentials, readOnly: true }
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        accessModes: [ReadWriteOnce]
        resources: { requests: { storage: 100Gi } }
