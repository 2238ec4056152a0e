#!/bin/busybox sh
# shellcheck shell=dash
# The first process of the machine that `kernels` boots. The kernel's command line sets ROUNDS and STACKS.
/bin/busybox --install -s /applets
export PATH=/bin:/applets DM_DISABLE_UDEV=1
export CORELOG_SHARDS=1 CORELOG_RUNTIME_IO=io_uring CORELOG_FREE_BYTES_MIN=67108864 CORELOG_LOG_SEGMENT_BYTES=16777216
mount -t proc proc /proc
mount -t sysfs sys /sys
mount -t devtmpfs dev /dev
ip link set lo up
# shellcheck disable=SC3045
ulimit -l unlimited
for module in /modules/*; do insmod "$module" 2>/dev/null; done
until [ -e /dev/nvme0n1 ] && [ -e /dev/nvme1n1 ]; do sleep 1; done
uname -r

fail() {
    echo "FAILED: $stack: $*"
    tail /tmp/log
    for task in /proc/[0-9]*/task/*; do
        if grep -q '^State:.D' "$task/status"; then cat "$task/comm" "$task/stack"; fi
    done 2>/dev/null
    # A plain poweroff would wait for a hung disk.
    poweroff -n -f
}

start() {
    : >/tmp/out
    corelogd --data /mnt/data >/tmp/out 2>>/tmp/log &
    broker=$!
    for _ in $(seq 300); do
        if grep -q listens /tmp/out; then return; fi
        sleep 0.2
    done
    fail "the broker does not start"
}

stop() {
    kill "$broker"
    for _ in $(seq 300); do
        if ! grep -qs '^State:.[RSD]' "/proc/$broker/status"; then
            wait "$broker" || fail "the broker has exited with $?"
            return
        fi
        sleep 0.2
    done
    fail "the broker does not stop"
}

mount_stack() {
    disk=/dev/dm-0
    case $stack in
        *-plain) disk=/dev/nvme0n1 ;;
        *-linear) dmsetup create volume --table "0 2000000 linear /dev/nvme0n1 2048" ;;
        *-striped) dmsetup create volume --table "0 2048000 striped 2 128 /dev/nvme0n1 2048 /dev/nvme1n1 2048" ;;
    esac
    case $stack in
        ext4-*) /bin/mke2fs -q -F -t ext4 -E nodiscard "$disk" 400M >/dev/null ;;
        xfs-*) mkfs.xfs -q -f -K -d size=400m "$disk" ;;
    esac
    mount -t "${stack%-*}" "$disk" /mnt || fail "cannot mount the disk"
}

# The broker's CPU time in hundredths of a second.
cpu_ticks() { awk '{ print $14 + $15 }' "/proc/$broker/stat"; }

# A suspended volume holds all reads. A shard that spins meanwhile takes 400 ticks.
check_idle_wait() {
    sleep 5
    before=$(cpu_ticks)
    sleep 4
    idle=$(($(cpu_ticks) - before))

    dmsetup suspend --nolockfs volume
    corelog consume orders --timeout 30s >/dev/null &
    consumer=$!
    sleep 2
    before=$(cpu_ticks)
    sleep 4
    ticks=$(($(cpu_ticks) - before))
    kill -0 "$consumer" || fail "the consumer has not waited for the disk"
    dmsetup resume volume
    wait "$consumer" || fail "the consumer has failed after the pause"
    echo "$stack: $((10 * ticks)) ms of CPU time in 4 s of waiting for a read, and $((10 * idle)) ms in 4 s of idling"
    [ "$ticks" -lt 100 ] || fail "the shard spins"
}

for queue in /sys/block/nvme*/queue; do
    echo 4 >"$queue/nr_requests"
    echo 64 >"$queue/max_sectors_kb"
done
head -c 12000000 /dev/urandom | base64 -w 800000 >/tmp/records

for round in $(seq "$ROUNDS"); do
    for stack in $STACKS; do
        : >/tmp/log
        mount_stack
        start
        corelog topic create orders >/dev/null || fail "cannot create a topic"
        timeout 90 corelog produce orders </tmp/records >>/tmp/log 2>&1 || fail "cannot write"
        stop

        start
        if [ "$round" = 1 ] && [ "${stack#*-}" = linear ]; then check_idle_wait; fi
        timeout 90 corelog consume orders --timeout 60s | cmp - /tmp/records || fail "cannot read"
        stop
        if grep -E 'ERROR|has waited more than' /tmp/log; then fail "the log has errors"; fi

        umount /mnt
        dmsetup remove_all
        echo "$stack: round $round passed"
    done
done
echo "all stacks passed"
poweroff -f
