# A three-zone cluster in containers. `--insecure` disables tokens and TLS, so anyone who can reach the ports has full
# access; docker-compose.secure.yml enables both. Set RINGKV_N1_PORT, RINGKV_N2_PORT and RINGKV_N3_PORT to change the
# host ports, and RINGKV_IMAGE to change the image.
version: "3.8"

x-node: &node
  image: ${RINGKV_IMAGE:-ringkv:latest}
  restart: unless-stopped
  read_only: true
  cap_drop: [ALL]
  environment:
    # The nodes divide the host's memory and CPUs. Set this to 1 if you give each container its own limits.
    KVNODE_NODES_PER_MACHINE: ${RINGKV_NODES_PER_MACHINE:-3}
  # A stopping node first hands over its leaderships, which takes up to ten seconds.
  stop_grace_period: 20s

services:
  n1:
    <<: *node
    # Only this service builds the image: concurrent builds of one tag can fail.
    build:
      context: .
      # For a shorter build, without profile-guided optimization.
      args: {PGO: "${PGO:-0}"}
    hostname: n1
    command: >-
      --name n1 --zone z1 --data-dir /data --insecure
      --client-addr 0.0.0.0:7400 --peer-addr 0.0.0.0:7401
      --advertise-client-addr n1:7400 --advertise-peer-addr n1:7401
      --seeds n1:7401,n2:7401,n3:7401
    volumes: ["n1:/data"]
    ports: ["127.0.0.1:${RINGKV_N1_PORT:-7400}:7400"]
  n2:
    <<: *node
    hostname: n2
    command: >-
      --name n2 --zone z2 --data-dir /data --insecure
      --client-addr 0.0.0.0:7400 --peer-addr 0.0.0.0:7401
      --advertise-client-addr n2:7400 --advertise-peer-addr n2:7401
      --seeds n1:7401,n2:7401,n3:7401
    volumes: ["n2:/data"]
    ports: ["127.0.0.1:${RINGKV_N2_PORT:-7410}:7400"]
  n3:
    <<: *node
    hostname: n3
    command: >-
      --name n3 --zone z3 --data-dir /data --insecure
      --client-addr 0.0.0.0:7400 --peer-addr 0.0.0.0:7401
      --advertise-client-addr n3:7400 --advertise-peer-addr n3:7401
      --seeds n1:7401,n2:7401,n3:7401
    volumes: ["n3:/data"]
    ports: ["127.0.0.1:${RINGKV_N3_PORT:-7420}:7400"]

  # Bootstraps the cluster once all nodes are running, then exits. An existing cluster is left unchanged.
  init:
    image: ${RINGKV_IMAGE:-ringkv:latest}
    entrypoint: ["kvctl", "--endpoints", "http://n1:7400,http://n2:7400,http://n3:7400", "--timeout", "60s"]
    command: ["init", "--if-needed", "--yes"]
    restart: on-failure
    depends_on: [n1, n2, n3]

volumes:
  n1: {}
  n2: {}
  n3: {}
