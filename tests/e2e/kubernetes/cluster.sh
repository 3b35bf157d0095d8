# shellcheck shell=bash
# A Kubernetes cluster of one node, whose parts are plain processes. Sourced after machine.sh; they end with its namespaces.

PATH=$clients/kubernetes/bin:$clients/containerd/usr/bin:$clients/helm/bin:$PATH
# The node's address, on the bridge of the pods. No route leads out of the network namespace.
host=10.244.0.1 pod_network=10.244.0.0/24 service_network=10.96.0.0/24
state=/run/cluster
export KUBECONFIG=$state/kubeconfig KUBECACHEDIR=$state/cache HELM_CACHE_HOME=$state/helm HELM_CONFIG_HOME=$state/helm HELM_DATA_HOME=$state/helm

# daemon PROGRAM ARGUMENT...
daemon() {
  "$@" >"$work/$1.log" 2>&1 </dev/null &
  disown
}
quietly() { "$@" >"$log" 2>&1; }

make_network() {
  ip link set lo up
  ip link add pods type bridge
  # Otherwise the bridge takes the address of a pod's interface, and changes it when that pod ends.
  ip link set pods address 02:00:00:00:00:01 up
  ip address add $host/24 dev pods
  ip route add $service_network dev pods
  echo 1 >/proc/sys/net/ipv4/ip_forward
  echo "nameserver $host" >/run/resolv.conf
  printf '%s\n' "nameserver $host" 'search cluster.local' 'options ndots:3' >/run/client-resolv.conf
  # It may be a link into /run, which is empty here.
  [ -e /etc/resolv.conf ] || install -D /dev/null "$(realpath -m /etc/resolv.conf)"
  mount --bind /run/client-resolv.conf /etc/resolv.conf
}

# make_certificate PATH NAME: writes PATH.key and PATH.crt, signed by the cluster's authority. NAME is like DNS:HOST or IP:ADDRESS.
make_certificate() {
  openssl req -x509 -newkey rsa:2048 -noenc -days 2 -subj /CN=server -CA $state/ca.crt -CAkey $state/ca.key \
    -addext "subjectAltName=$2" -addext basicConstraints=CA:FALSE -keyout "$1.key" -out "$1.crt" 2>"$log"
}

start_control_plane() {
  local token
  token=$(openssl rand -hex 16)
  openssl req -x509 -newkey rsa:2048 -noenc -days 2 -subj /CN=authority -keyout $state/ca.key -out $state/ca.crt 2>"$log"
  make_certificate $state/api IP:$host
  echo "$token,admin,admin,system:masters" >$state/tokens.csv
  {
    kubectl config set-cluster test --server=https://$host:6443 --certificate-authority=$state/ca.crt
    kubectl config set-credentials admin --token="$token"
    kubectl config set-context test --cluster=test --user=admin --namespace=buildbuildbuild
    kubectl config use-context test
  } >"$log"
  daemon etcd --data-dir=$state/etcd
  daemon kube-apiserver --etcd-servers=http://127.0.0.1:2379 --bind-address=$host --advertise-address=$host \
    --tls-cert-file=$state/api.crt --tls-private-key-file=$state/api.key --token-auth-file=$state/tokens.csv --authorization-mode=RBAC \
    --service-account-issuer=https://$host:6443 --service-account-key-file=$state/api.key --service-account-signing-key-file=$state/api.key \
    --service-cluster-ip-range=$service_network --kubelet-preferred-address-types=InternalIP --feature-gates=PodTopologyLabelsAdmission=true
  wait_until 180 quietly curl --silent --fail --cacert $state/ca.crt https://$host:6443/readyz
  daemon kube-controller-manager --kubeconfig="$KUBECONFIG" --leader-elect=false --secure-port=0 --root-ca-file=$state/ca.crt \
    --flex-volume-plugin-dir=$state/volume-plugins
  daemon kube-scheduler --kubeconfig="$KUBECONFIG" --leader-elect=false --secure-port=0
  printf '%s\n' 'cluster.local {' "bind $host" 'kubernetes {' "kubeconfig $KUBECONFIG test" '}' '}' >$state/Corefile
  daemon coredns -conf $state/Corefile
}

# start_kubelet PAUSE_IMAGE
start_kubelet() {
  mkdir $state/cni
  cat >$state/cni/pods.conflist <<END
{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "bridge", "bridge": "pods", "hairpinMode": true,
  "ipam": {"type": "host-local", "subnet": "$pod_network", "gateway": "$host", "routes": [{"dst": "$service_network"}]}}]}
END
  cat >$state/containerd.toml <<END
version = 3
disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.nri.v1.nri"]
[plugins."io.containerd.cri.v1.images".pinned_images]
sandbox = "$1"
[plugins."io.containerd.cri.v1.runtime"]
# Lowering the score needs CAP_SYS_RESOURCE, and would put the pods before the machine's other processes.
restrict_oom_score_adj = true
# It would load a profile into the kernel.
disable_apparmor = true
cni = { bin_dirs = ["$clients/kubernetes/lib/cni"], conf_dir = "$state/cni" }
END
  cat >$state/kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
authentication: { anonymous: { enabled: true }, webhook: { enabled: false } }
authorization: { mode: AlwaysAllow }
clusterDNS: [$host]
clusterDomain: cluster.local
resolvConf: /run/resolv.conf
volumePluginDir: $state/volume-plugins
failSwapOn: false
# How soon pods see a changed Secret.
syncFrequency: 5s
# How often it walks through each emptyDir.
volumeStatsAggPeriod: 10s
makeIPTablesUtilChains: false
oomScoreAdj: 0
maxOpenFiles: $(ulimit -Hn)
singleProcessOOMKill: true
# The machine's disk may be nearly full.
imageGCHighThresholdPercent: 100
evictionHard: { nodefs.available: 100Mi }
END
  daemon containerd --config=$state/containerd.toml
  wait_until 60 test -S /run/containerd/containerd.sock
  daemon kubelet --config=$state/kubelet.yaml --kubeconfig="$KUBECONFIG" --node-ip=$host --node-labels=topology.kubernetes.io/zone=north
  # The size of the table of connections is a global setting.
  daemon kube-proxy --kubeconfig="$KUBECONFIG" --proxy-mode=nftables --cluster-cidr=$pod_network --conntrack-max-per-core=0 --oom-score-adj=0
  wait_until 120 quietly kubectl wait --for=condition=Ready node/node --timeout=60s
}

# add_volume NAME: a persistent volume in a folder of the node.
add_volume() {
  mkdir -p "/var/lib/volumes/$1"
  kubectl create -f - >"$log" <<END
apiVersion: v1
kind: PersistentVolume
metadata: { name: $1 }
spec:
  capacity: { storage: 100Gi }
  accessModes: [ReadWriteOnce]
  local: { path: /var/lib/volumes/$1 }
  nodeAffinity:
    required:
      nodeSelectorTerms: [matchExpressions: [{ key: kubernetes.io/hostname, operator: Exists }]]
END
}

# define_kind GROUP/VERSION KIND: lets the API server store the objects of an operator that does not run here. It does not check their fields.
define_kind() {
  kubectl create -f - >"$log" <<END
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: { name: ${2,,}s.${1%/*} }
spec:
  group: ${1%/*}
  scope: Namespaced
  names: { kind: $2, plural: ${2,,}s }
  versions:
    - { name: ${1#*/}, served: true, storage: true, schema: { openAPIV3Schema: { type: object, x-kubernetes-preserve-unknown-fields: true } } }
END
  wait_until 60 quietly kubectl wait --for=condition=Established "crd/${2,,}s.${1%/*}"
}

# cluster_start PAUSE_IMAGE
cluster_start() {
  # Not behind 'if' or '||', which would turn off 'set -e'.
  (
    set -e
    machine_prepare
    mkdir $state
    make_network
    start_control_plane
    start_kubelet "$1"
  )
  local code=$?
  [ $code = 0 ] || die "the cluster does not start; the logs of its parts are in $work"
}
