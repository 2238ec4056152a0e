# Functions that the scripts of this folder share.

fail() { echo "FAILED: $*" >&2; exit 1; }

step() { printf '== %s, after %s s\n' "$1" "$SECONDS"; }

# Arguments: seconds, and a command that is repeated until it succeeds. A last attempt shows its output.
wait_for() {
    local end=$((SECONDS + $1))
    until "${@:2}" >/dev/null 2>&1; do
        ((SECONDS < end)) || { "${@:2}" || true; fail "waited $1 s for: ${*:2}"; }
        sleep 0.2
    done
}

# Prints a block of code. Arguments: a document, a heading of the second level, and the number of the block below it.
# The empty heading stands for the text before the first one.
code_block() {
    awk -v heading="## $2" -v wanted="$3" '
        BEGIN { is_here = heading == "## " }
        /^## / { is_here = $0 == heading }
        /^```$/ { is_wanted = 0 }
        is_wanted { print; found = 1 }
        is_here && /^```./ { is_wanted = ++block == wanted }
        END { if (!found) print "false the document has no such block" }' "$1"
}

# Makes the bridge for `add_host`, with the address 10.0.0.9. The caller needs mount and network namespaces of its own.
add_bridge() {
    mount -t tmpfs none /run
    ip link add bridge0 up type bridge
    ip address add 10.0.0.9/24 dev bridge0
}

# Makes the network namespace hostN, with the address 10.0.0.N. Argument: N.
add_host() {
    ip netns add "host$1"
    ip link add "port$1" master bridge0 up type veth peer name eth0 netns "host$1"
    ip -n "host$1" address add "10.0.0.$1/24" dev eth0
    for link in lo eth0; do ip -n "host$1" link set "$link" up; done
}
