# shellcheck shell=bash
# Starts a Kubernetes cluster with one node in the current directory. Sourced by scripts/kubernetes, inside its
# namespaces; every process ends with them.

machine=10.75.0.1

# Waits up to three minutes until a command succeeds.
retry() {
  local deadline=$((SECONDS + 180))
  until "$@" >retry.log 2>&1; do
    [ "$SECONDS" -lt "$deadline" ] || { cat retry.log >&2 && echo "kubernetes: timed out: $*" >&2 && return 1; }
    sleep 1
  done
}

# Keeps what kubelet and containerd change away from the real machine.
isolate() {
  local path
  hostname machine
  for path in /run /var/log /var/lib /opt; do mount -t tmpfs private "$path"; done
  mount --make-rshared /
  # kubelet sets these for the whole kernel, unless it reads the values that it wants.
  for path in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
    kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
    echo "${path#*=}" >"/run/${path//\//.}"
    [ ! -e "/proc/sys/${path%=*}" ] || mount --bind "/run/${path//\//.}" "/proc/sys/${path%=*}"
  done
  ip link set lo up
  ip link add outside type bridge
  ip address add "$machine/24" dev outside
  ip link set outside up
  ip route add default dev outside
  echo 1 >/proc/sys/net/ipv4/ip_forward
  echo "nameserver $machine" >/run/resolv.conf
  mount --bind /run/resolv.conf /etc/resolv.conf
}

start_control_plane() {
  openssl genrsa -out accounts.key 2048 2>/dev/null
  local token
  token=$(openssl rand -hex 16)
  echo "$token,admin,admin,system:masters" >tokens.csv
  export KUBECONFIG=$PWD/kubeconfig
  kubectl config set-cluster test --server "https://$machine:6443" --insecure-skip-tls-verify >/dev/null
  kubectl config set-credentials admin --token "$token" >/dev/null
  kubectl config set-context test --cluster test --user admin --namespace ringkv >/dev/null
  kubectl config use-context test >/dev/null
  etcd --data-dir /var/lib/etcd >etcd.log 2>&1 &
  kube-apiserver --etcd-servers http://127.0.0.1:2379 --cert-dir apiserver --advertise-address "$machine" \
    --token-auth-file tokens.csv --authorization-mode RBAC --service-cluster-ip-range 10.76.0.0/24 \
    --service-account-issuer test --service-account-key-file accounts.key \
    --service-account-signing-key-file accounts.key --kubelet-preferred-address-types InternalIP >apiserver.log 2>&1 &
  retry kubectl get --raw /readyz
  kube-controller-manager --kubeconfig kubeconfig --leader-elect=false --root-ca-file apiserver/apiserver.crt \
    --service-account-private-key-file accounts.key >controllers.log 2>&1 &
  kube-scheduler --kubeconfig kubeconfig --leader-elect=false >scheduler.log 2>&1 &
}

# usage: start_node CGROUP
start_node() {
  mkdir cni
  cat >cni/pods.conflist <<EOF
{"cniVersion": "0.4.0", "name": "pods", "plugins": [{
  "type": "bridge", "bridge": "pods", "isDefaultGateway": true, "hairpinMode": true,
  "ipam": {"type": "host-local", "subnet": "10.77.0.0/24"}}]}
EOF
  cat >containerd.toml <<EOF
version = 2
root = "$PWD/containerd"
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/pause:1"
restrict_oom_score_adj = true
disable_apparmor = true
cni = { bin_dir = "/usr/lib/cni", conf_dir = "$PWD/cni" }
EOF
  cat >kubelet.yml <<EOF
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: { anonymous: { enabled: true }, webhook: { enabled: false } }
authorization: { mode: AlwaysAllow }
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
cgroupRoot: /$1
failCgroupV1: false
failSwapOn: false
clusterDNS: [$machine]
clusterDomain: cluster.local
evictionHard: { nodefs.available: 1% }
syncFrequency: 5s
imageGCHighThresholdPercent: 100
EOF
  containerd --config containerd.toml >containerd.log 2>&1 &
  retry ctr version
  mkdir -p pause/usr/bin
  echo 'int pause(void); int main(void) { return pause(); }' | cc -static -x c -o pause/usr/bin/pause -
  load_image pause localhost/pause:1
  kubelet --config kubelet.yml --kubeconfig kubeconfig --root-dir "$PWD/kubelet" --node-ip "$machine" >kubelet.log 2>&1 &
  retry kubectl wait --for condition=Ready node/machine
  kube-proxy --kubeconfig kubeconfig --proxy-mode iptables --masquerade-all --conntrack-max-per-core 0 \
    --conntrack-tcp-timeout-established 0 --conntrack-tcp-timeout-close-wait 0 >proxy.log 2>&1 &
  serve_names >dns.log 2>&1 &
}

# Makes an image of a directory, whose entry point has the directory's name. usage: load_image DIRECTORY TAG
load_image() {
  mkdir "$1.image"
  tar -C "$1" -cf "$1.image/layer.tar" .
  cat >"$1.image/config.json" <<EOF
{"architecture": "$(dpkg --print-architecture)", "os": "linux",
 "config": {"Entrypoint": ["$1"], "Env": ["PATH=/usr/bin"], "User": "10001:10001"},
 "rootfs": {"type": "layers", "diff_ids": ["sha256:$(sha256sum <"$1.image/layer.tar" | cut -d ' ' -f 1)"]}}
EOF
  echo "[{\"Config\": \"config.json\", \"RepoTags\": [\"$2\"], \"Layers\": [\"layer.tar\"]}]" >"$1.image/manifest.json"
  tar -C "$1.image" -c manifest.json config.json layer.tar | ctr --namespace k8s.io images import - >/dev/null
}

# Serves the names of services and of their pods, as the cluster's DNS add-on would.
serve_names() {
  touch /run/names
  dnsmasq --keep-in-foreground --conf-file=/dev/null --no-resolv --no-hosts --addn-hosts=/run/names --local=/#/ \
    --listen-address="$machine" --bind-interfaces &
  local server=$!
  kubectl get endpointslices --all-namespaces --watch --output name | while read -r _; do
    kubectl get services,endpointslices --all-namespaces --output json | jq -r '.items[] |
      "\(.metadata.namespace).svc.cluster.local" as $domain |
      if .kind == "Service" then select(.spec.clusterIP != "None") | "\(.spec.clusterIP) \(.metadata.name).\($domain)"
      else .metadata.labels["kubernetes.io/service-name"] as $service | .endpoints[]? |
        select(.hostname and .conditions.ready) | "\(.addresses[0]) \(.hostname).\($service).\($domain)" end' >/run/next
    mv /run/next /run/names
    kill -HUP "$server"
  done
}

# Offers empty local volumes, as a storage class would. usage: add_volumes COUNT
add_volumes() {
  local number
  kubectl create --filename - >/dev/null <<EOF
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: { name: local, annotations: { storageclass.kubernetes.io/is-default-class: "true" } }
provisioner: kubernetes.io/no-provisioner
allowVolumeExpansion: true
EOF
  for ((number = 0; number < $1; number++)); do
    mkdir "volume-$number"
    cat <<EOF
---
apiVersion: v1
kind: PersistentVolume
metadata: { name: volume-$number }
spec:
  storageClassName: local
  capacity: { storage: 1Ti }
  accessModes: [ReadWriteOnce]
  local: { path: $PWD/volume-$number }
  nodeAffinity:
    required: { nodeSelectorTerms: [{ matchExpressions: [{ key: kubernetes.io/hostname, operator: Exists }] }] }
EOF
  done | kubectl create --filename - >/dev/null
}
