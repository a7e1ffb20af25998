# The cluster of docker-compose.yml with TLS and tokens, for use from this host:
#
#   kvctl credentials init --dir creds --node n1=127.0.0.1:7400 --node n2=127.0.0.1:7410 --node n3=127.0.0.1:7420
#   chmod -R g+rX creds/n1 creds/n2 creds/n3
#   RINGKV_GID=$(id -g) docker-compose -f docker-compose.secure.yml up -d
#   kvctl --credentials creds init
#   kvctl --credentials creds status
#
# The nodes run as another user and read their keys through your group. Keep creds/ca.key and creds/admin.token safe.
version: "3.8"

x-secure: &secure
  group_add: ["${RINGKV_GID:?set it to the group that may read the folder creds: id -g}"]

services:
  n1:
    <<: *secure
    extends: { file: docker-compose.yml, service: n1 }
    command: >-
      --name n1 --zone z1 --data-dir /data --credentials /credentials
      --client-addr 0.0.0.0:7400 --peer-addr 0.0.0.0:7401
      --advertise-client-addr n1:7400 --advertise-peer-addr n1:7401
      --seeds n1:7401,n2:7401,n3:7401
    volumes: ["secure-n1:/data", "./creds/n1:/credentials:ro"]
  n2:
    <<: *secure
    extends: { file: docker-compose.yml, service: n2 }
    command: >-
      --name n2 --zone z2 --data-dir /data --credentials /credentials
      --client-addr 0.0.0.0:7400 --peer-addr 0.0.0.0:7401
      --advertise-client-addr n2:7400 --advertise-peer-addr n2:7401
      --seeds n1:7401,n2:7401,n3:7401
    volumes: ["secure-n2:/data", "./creds/n2:/credentials:ro"]
  n3:
    <<: *secure
    extends: { file: docker-compose.yml, service: n3 }
    command: >-
      --name n3 --zone z3 --data-dir /data --credentials /credentials
      --client-addr 0.0.0.0:7400 --peer-addr 0.0.0.0:7401
      --advertise-client-addr n3:7400 --advertise-peer-addr n3:7401
      --seeds n1:7401,n2:7401,n3:7401
    volumes: ["secure-n3:/data", "./creds/n3:/credentials:ro"]

volumes:
  secure-n1: {}
  secure-n2: {}
  secure-n3: {}
