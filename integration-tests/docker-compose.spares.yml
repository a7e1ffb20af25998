# Three spare nodes beside those of ../docker-compose.yml, for tests in which nodes join and leave.
version: "3.8"

x-node: &node
  image: ${RINGKV_IMAGE:-ringkv:latest}
  read_only: true
  cap_drop: [ALL]
  environment:
    KVNODE_NODES_PER_MACHINE: ${RINGKV_NODES_PER_MACHINE:-6}

services:
  n4:
    <<: *node
    hostname: n4
    command: >-
      --name n4 --zone z1 --data-dir /data --insecure
      --client-addr 0.0.0.0:7400 --peer-addr 0.0.0.0:7401
      --advertise-client-addr n4:7400 --advertise-peer-addr n4:7401
      --seeds n1:7401,n2:7401,n3:7401
    volumes: ["n4:/data"]
    ports: ["127.0.0.1:${RINGKV_N4_PORT:-7430}:7400"]
  n5:
    <<: *node
    hostname: n5
    command: >-
      --name n5 --zone z2 --data-dir /data --insecure
      --client-addr 0.0.0.0:7400 --peer-addr 0.0.0.0:7401
      --advertise-client-addr n5:7400 --advertise-peer-addr n5:7401
      --seeds n1:7401,n2:7401,n3:7401
    volumes: ["n5:/data"]
    ports: ["127.0.0.1:${RINGKV_N5_PORT:-7440}:7400"]
  n6:
    <<: *node
    hostname: n6
    command: >-
      --name n6 --zone z3 --data-dir /data --insecure
      --client-addr 0.0.0.0:7400 --peer-addr 0.0.0.0:7401
      --advertise-client-addr n6:7400 --advertise-peer-addr n6:7401
      --seeds n1:7401,n2:7401,n3:7401
    volumes: ["n6:/data"]
    ports: ["127.0.0.1:${RINGKV_N6_PORT:-7450}:7400"]

volumes:
  n4: {}
  n5: {}
  n6: {}
