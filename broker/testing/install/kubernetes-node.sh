# Starts a Kubernetes cluster of one node from plain programs, without a registry of images.
# The caller is the first process of its own mount, network, PID and host name namespaces, and its working directory is empty.
#
# The node has no cgroups, since a sandbox may not allow them. So limits of pods and network policies have no effect.

NODE_ADDRESS=10.88.0.1

# Hides all that the node's programs would change on the host.
isolate_node() {
    hostname node
    ip link set lo up
    ip link add pods up type bridge
    ip address add $NODE_ADDRESS/16 dev pods
    ip route add default dev pods

    mount -t tmpfs none /run
    mkdir lib log
    mount --bind lib /var/lib
    mount --bind log /var/log
    mount --make-rshared /

    # crun refuses a host that has both versions of cgroups.
    if mountpoint --quiet /sys/fs/cgroup/unified; then umount /sys/fs/cgroup/unified; fi
    for tree in $(awk '$3 ~ /^cgroup/ { print $2 }' /proc/mounts); do mount -o remount,bind,ro "$tree"; done

    for setting in kernel/panic kernel/panic_on_oops vm/overcommit_memory; do
        cat /proc/sys/$setting >"${setting#*/}"
        mount --bind "${setting#*/}" /proc/sys/$setting
    done
}

start_control_plane() {
    openssl genrsa -out accounts.key 2048
    local token
    token=$(openssl rand -hex 16)
    echo "$token,admin,admin,system:masters" >tokens.csv

    etcd --data-dir /run/etcd >log/etcd 2>&1 &
    kube-apiserver --etcd-servers http://127.0.0.1:2379 --cert-dir certificates --token-auth-file tokens.csv \
        --service-account-issuer test --service-account-key-file accounts.key --service-account-signing-key-file accounts.key \
        --service-cluster-ip-range 10.96.0.0/16 --kubelet-preferred-address-types InternalIP >log/apiserver 2>&1 &

    export KUBECONFIG=$PWD/kubeconfig HELM_CACHE_HOME=$PWD/helm KUBECACHEDIR=$PWD/cache
    {
        kubectl config set-cluster test --server https://127.0.0.1:6443 --insecure-skip-tls-verify
        kubectl config set-credentials admin --token "$token"
        kubectl config set-context test --cluster test --user admin
        kubectl config use-context test
    } >/dev/null
    wait_for 300 kubectl get --raw /readyz

    kube-controller-manager --kubeconfig kubeconfig --leader-elect=false --node-monitor-grace-period 10m >log/controller-manager 2>&1 &
    kube-scheduler --kubeconfig kubeconfig --leader-elect=false >log/scheduler 2>&1 &
}

start_kubelet() {
    printf '#!/bin/sh\nexec crun --cgroup-manager=disabled "$@"\n' >crun
    chmod +x crun
    mkdir network
    cat >network/pods.conflist <<END
{ "cniVersion": "0.4.0", "name": "pods", "plugins": [
  { "type": "bridge", "bridge": "pods", "ipam": { "type": "host-local", "subnet": "10.88.0.0/16", "gateway": "$NODE_ADDRESS" } }
] }
END
    cat >containerd.toml <<END
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/pause:1"
disable_cgroup = true
disable_apparmor = true
restrict_oom_score_adj = true
cni = { bin_dir = "/usr/lib/cni", conf_dir = "$PWD/network" }
[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
runtime_type = "io.containerd.runc.v2"
options = { BinaryName = "$PWD/crun" }
END
    containerd --config containerd.toml >log/containerd 2>&1 &
    wait_for 60 ctr version
    import_image pause:1 '{ "Entrypoint": ["sleep", "inf"] }'

    cat >kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: { anonymous: { enabled: true }, webhook: { enabled: false } }
authorization: { mode: AlwaysAllow }
clusterDNS: [$NODE_ADDRESS]
clusterDomain: cluster.local
resolvConf: ""
cgroupsPerQOS: false
enforceNodeAllocatable: []
localStorageCapacityIsolation: false
failSwapOn: false
makeIPTablesUtilChains: false
imageGCHighThresholdPercent: 100
evictionHard: { memory.available: 1Mi }
featureGates: { KubeletInUserNamespace: true }
END
    kubelet --config kubelet.yaml --kubeconfig kubeconfig --node-ip $NODE_ADDRESS >log/kubelet 2>&1 &
    wait_for 300 kubectl wait node/node --for condition=Ready
}

# Answers with the names of headless services and their pods. Like a real server, it lags behind them.
serve_names() {
    touch /run/names
    dnsmasq --keep-in-foreground --conf-file=/dev/null --no-resolv --no-hosts --addn-hosts /run/names --local /#/ &
    local server=$!
    local entries='.items[] | "\(.metadata.labels["kubernetes.io/service-name"]).\(.metadata.namespace).svc.cluster.local" as $service
        | .endpoints[]? | select(.conditions.ready) | "\(.addresses[0]) \($service)", "\(.addresses[0]) \(.hostname // empty).\($service)"'
    while sleep 2; do
        kubectl get endpointslices --all-namespaces --output json | jq --raw-output "$entries" >/run/names.next || continue
        mv /run/names.next /run/names
        kill -HUP $server
    done
}

# Argument: the number of volumes. Each serves one claim, and is never used again.
add_volumes() {
    for number in $(seq "$1"); do
        mkdir -p "volumes/$number"
        cat <<END
---
apiVersion: v1
kind: PersistentVolume
metadata: { name: volume-$number }
spec:
  capacity: { storage: 1Ti }
  accessModes: [ReadWriteOnce]
  local: { path: $PWD/volumes/$number }
  nodeAffinity: { required: { nodeSelectorTerms: [{ matchExpressions: [{ key: kubernetes.io/hostname, operator: Exists }] }] } }
END
    done | kubectl apply --filename - >/dev/null
}

# Arguments: name and tag, the image's configuration as JSON, and programs of this host. Busybox is always included.
import_image() {
    local root=image/root
    mkdir -p $root/{bin,etc,tmp}
    cp "$(command -v busybox)" $root/bin
    for name in $(busybox --list); do [[ -e $root/bin/$name ]] || ln -s busybox "$root/bin/$name"; done
    for program in "${@:3}"; do
        cp --remove-destination "$program" $root/bin
        ldd "$program" | grep --only-matching '/[^ ]*' | xargs cp --parents --dereference --target-directory $root
    done
    # The loader needs its cache to find libraries outside the default folders, such as those of a newer GCC.
    cp /etc/ld.so.cache $root/etc

    tar --create --file image/layer.tar --directory $root .
    local digest
    digest=sha256:$(sha256sum image/layer.tar | cut -c 1-64)
    jq --arg digest "$digest" --arg architecture "$(dpkg --print-architecture)" \
        '{ os: "linux", $architecture, config: (.Env += ["PATH=/bin"]), rootfs: { type: "layers", diff_ids: [$digest] } }' <<<"$2" >image/config.json
    echo "[{ \"Config\": \"config.json\", \"RepoTags\": [\"localhost/$1\"], \"Layers\": [\"layer.tar\"] }]" >image/manifest.json
    tar --create --directory image manifest.json config.json layer.tar | ctr --namespace k8s.io images import - >/dev/null
    rm -r image
}

start_node() {
    isolate_node
    start_control_plane
    start_kubelet
    serve_names >log/names 2>&1 &
}
