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

# Prints the hundred records of one round of a load. Argument: the number of the round.
numbers() { seq "$(($1 * 100))" "$(($1 * 100 + 99))"; }
