# shellcheck shell=bash
# Follows deploy/kubernetes/README.md under load. Sourced by scripts/kubernetes, after cluster.sh.

url=https://ringkv.ringkv.svc.cluster.local:7400
image=registry.example/ringkv:0.6.0

step() { echo "kubernetes: ${SECONDS}s: $1"; }

# Prints the commands of the README's code block with this number.
readme_block() { awk -v wanted="$1" '/^```/ { fences++; next } fences == 2 * wanted - 1' README.md; }

# One small machine stands in for three zones, and local volumes for a storage class.
adapt_manifests() {
  local node
  sed -i '/- op: add$/{N;/nodeSelector/{N;d}}' zone-*/kustomization.yml
  sed -i 's/cpu: "1", memory: 2Gi/cpu: 50m, memory: 256Mi/' base/statefulset.yml
  for node in a-0 b-0 c-0 a-1; do
    mkdir "volume-$node"
    kubectl apply --filename - >/dev/null <<EOF
apiVersion: v1
kind: PersistentVolume
metadata: { name: $node }
spec:
  capacity: { storage: 100Gi }
  accessModes: [ReadWriteOnce]
  local: { path: $PWD/volume-$node }
  nodeAffinity:
    required: { nodeSelectorTerms: [{ matchExpressions: [{ key: kubernetes.io/hostname, operator: Exists }] }] }
EOF
  done
}

# Writes through the service with a new connection each time and no retries, until the file `stop` exists.
write_keys() {
  local number=0
  until [ -e stop ]; do
    number=$((number + 1))
    curl --silent --show-error --noproxy '*' --max-time 10 --cacert creds/ca.crt --oauth2-bearer "$(cat creds/admin.token)" \
      --request PUT --data "$number" --write-out '%{http_code}\n' "$url/v1/kv/load/$number" || true
    sleep 0.05
  done
}

# Runs `kvctl bench`, whose client sends requests straight to the leaders, in a pod of another namespace.
bench_from_pod() {
  kubectl create namespace app
  kubectl --namespace app create secret generic ringkv --from-file creds/ca.crt --from-file creds/admin.token
  retry kubectl --namespace app get serviceaccount default
  kubectl --namespace app apply --filename - <<EOF
apiVersion: v1
kind: Pod
metadata: { name: bench }
spec:
  restartPolicy: Never
  volumes: [{ name: ringkv, secret: { secretName: ringkv } }]
  containers:
    - name: bench
      image: $image
      command: [kvctl, --endpoints=$url, --ca=/ringkv/ca.crt, --token-file=/ringkv/admin.token]
      args: [bench, --duration=3s, --rate=200, --output=json]
      volumeMounts: [{ name: ringkv, mountPath: /ringkv }]
EOF
  kubectl --namespace app wait --for jsonpath=.status.phase=Succeeded pod/bench --timeout 2m
  kubectl --namespace app logs bench | jq --exit-status '.result | .operations > 0 and .errors == {}'
}

# Runs the manual's indexed Job with four parts, and with a directory instead of S3. usage: back_up_with_job MANUAL
back_up_with_job() {
  install -d -m 777 shared
  kubectl create secret generic ringkv-ca --from-file creds/ca.crt
  kubectl create secret generic ringkv-backup --from-literal "KVCTL_ENDPOINTS=$url" \
    --from-literal "KVCTL_TOKEN=$(cat creds/admin.token)"
  awk '/^```/ { inside = /yaml/; next } inside' "$1" |
    sed -e "s|16|4|; s|image: ringkv|image: $image|; s|s3://backups/shop|/shared|" \
      -e "/secretName:/{p; s|{.*|{name: shared, hostPath: {path: $PWD/shared}}|}" \
      -e '/mountPath:/{p; s|{.*|{name: shared, mountPath: /shared}|}' |
    kubectl create --filename -
  kubectl wait --for condition=Complete job --all --timeout 2m
  kvctl backup verify shared
}

# Runs backup.yml with a directory instead of S3.
follow_with_deployment() {
  kvctl backup init points --key-file backup.key
  chown -R 10001 points
  kubectl delete secret ringkv-backup
  kubectl create secret generic ringkv-backup --from-literal TARGET=/points \
    --from-literal "KVCTL_TOKEN=$(kvctl token create follower --read '')"
  kubectl create secret generic ringkv-backup-files --from-file creds/ca.crt --from-file backup.key
  sed -e "s|ringkv:latest|$image|; s|=30s|=1s|; s|500m|50m|" \
    -e "/emptyDir:/{p; s|{.*|{name: points, hostPath: {path: $PWD/points}}|}" \
    -e '/mountPath: .tmp/{p; s|{.*|{name: points, mountPath: /points}|}' backup.yml |
    kubectl create --filename -
  retry kvctl backup export points --key-file backup.key --at now --key first
  kvctl put followed value
  retry kvctl backup export points --key-file backup.key --at now --key followed
}

evict() {
  echo "{\"apiVersion\": \"policy/v1\", \"kind\": \"Eviction\", \"metadata\": {\"name\": \"$1\"}}" |
    kubectl create --raw "/api/v1/namespaces/ringkv/pods/$1/eviction" --filename -
}

# usage: follow_readme CHECKOUT
follow_readme() {
  local node writer old
  step "create the cluster"
  eval "$(readme_block 1)"
  retry kubectl wait --for jsonpath=.status.phase=Running pod/ringkv-{a,b,c}-0
  retry kubectl wait --for 'jsonpath=.status.containerStatuses[0].started=true' pod/ringkv-{a,b,c}-0
  eval "$(readme_block 2)"
  kubectl wait --for condition=Ready pod --all --timeout 2m
  # A forwarded port ends with its pod.
  export KVCTL_ENDPOINTS=$url
  retry kvctl put first value

  step "send requests from another namespace"
  bench_from_pod
  write_keys >writes.log 2>&1 &
  writer=$!

  for node in ringkv-{a,b,c}-0; do
    step "restart $node"
    eval "$(readme_block 4 | sed "s/ringkv-a-0/$node/")"
  done

  step "evict a pod, and not a second one"
  old=$(kubectl get pod ringkv-b-0 --output 'jsonpath={.metadata.uid}')
  retry evict ringkv-b-0
  if evict ringkv-c-0 >eviction.log 2>&1 || ! grep -q 'disruption budget' eviction.log; then
    echo "kubernetes: the disruption budget did not reject a second eviction" >&2
    return 1
  fi
  retry sh -c "kubectl get pod ringkv-b-0 --output 'jsonpath={.metadata.uid}' | grep -v $old"
  kubectl wait --for condition=Ready pod/ringkv-b-0 --timeout 2m

  step "add a node"
  kvctl credentials add --dir creds "$(names ringkv-a-1)"
  kubectl create secret generic ringkv-a-1 --from-file creds/ringkv-a-1
  {
    sed -n '/- secret:/,$p' zone-a/kustomization.yml | sed 's/ringkv-a-0/ringkv-a-1/'
    echo '      - { op: replace, path: /spec/replicas, value: 2 }'
  } >second.yml
  cat second.yml >>zone-a/kustomization.yml
  kubectl apply -k .
  retry sh -c 'kvctl node ls | grep "ringkv-a-1.*spare"'
  kvctl join --all-spares --now --yes

  touch stop
  wait "$writer"
  step "$(grep -c '^204$' writes.log) writes succeeded, $(grep -c -v '^204$' writes.log) lines report anything else"
  if grep -v '^204$' writes.log; then return 1; fi
  [ "$(kvctl export - load/ | wc -l)" -eq "$(wc -l <writes.log)" ]

  step "back up"
  kvctl backup create backups
  kvctl backup verify backups
  back_up_with_job "$1/docs/backup-large.md"
  follow_with_deployment
  kvctl check
  step "passed"
}
