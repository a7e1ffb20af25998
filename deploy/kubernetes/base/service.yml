# DNS names for the nodes of one zone. Includes unready pods, because nodes need each other to become ready.
apiVersion: v1
kind: Service
metadata:
  name: ringkv
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {}
  ports:
    - { name: client, port: 7400 }
    - { name: peer, port: 7401 }
