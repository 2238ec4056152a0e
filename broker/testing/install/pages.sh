# Follows a page of the book as its reader would: block after block, in one shell. Needs `$root`, `$scratch` and common.sh.

# Runs the calling script again with `--inside`, where all ports are free and no process outlives it.
# Arguments: a limit in seconds, since the pages' loops wait for ever, and the script's arguments.
run_isolated() {
    local as_root=()
    ((EUID == 0)) || as_root=(--map-root-user)
    scratch=$(mktemp --directory)
    trap '(($? == 0)) || find "$scratch" -name "*.log" -exec tail --verbose -n 20 {} +; rm -rf "$scratch"' EXIT

    env -u CORELOG_PROFILE -u CORELOG_BROKER scratch="$scratch" timeout --foreground --signal KILL "$1" \
        unshare "${as_root[@]}" --net --pid --mount-proc --kill-child "$0" --inside "${@:2}"
}

# Arguments: the page's path in the book, without `.md`, and its path in the repository if it lies outside the book.
open_page() {
    step "$1"
    page=$root/${2:-broker/docs/$1.md}
    placeholders=()
    : >"$scratch/used"
    mkdir -p "$scratch/$1"
    cd "$scratch/$1"
}

# Fails if the page has a block that was left out.
close_page() {
    local blocks used
    blocks=$(grep --count '^```.' "$page")
    used=$(sort --unique "$scratch/used" | wc --lines)
    ((used == blocks)) || fail "$page has $blocks blocks of code, and this script knows $used"
}

# Prints a block of code, and notes that it was used. Arguments: the heading, and the number of the block below it.
printed() {
    echo "$1 $2" >>"$scratch/used"
    code_block "$page" "$@" | sed -e '' "${placeholders[@]}"
}

# Replaces a value that each reader has to choose, such as a bucket, in all further blocks of the page. Arguments: the printed value, and ours.
substitute() { placeholders+=(-e "s|$1|$2|g"); }

# Notes blocks that this script does not run. Arguments: the heading, and the numbers of the blocks.
skip() {
    local block
    for block in "${@:2}"; do printed "$1" "$block" >/dev/null; done
}

# Runs a block in this shell, and keeps its output for `expect`.
run() {
    echo "-- $1, block $2"
    eval "$(printed "$@")" >"$scratch/output.log"
    cat "$scratch/output.log"
}

# Runs a block that may fail, and keeps its errors too. Arguments: a pattern for its exit code, and the block.
run_with_exit() {
    local status=0
    echo "-- $2, block $3"
    bash -ec "$(printed "${@:2}")" >"$scratch/output.log" 2>&1 || status=$?
    cat "$scratch/output.log"
    [[ $status == $1 ]] || fail "the exit code is $status, and not $1"
}

# Runs a block on a terminal, and confirms each question. Arguments: the answer, and the block.
run_confirmed() {
    echo "-- $2, block $3"
    local commands
    commands=$(printed "${@:2}")
    # One answer for each line.
    awk -v answer="$1" '{ print answer }' <<<"$commands" |
        SHELL=$BASH script --quiet --return --command "set -e; $commands" /dev/null >"$scratch/output.log"
    cat "$scratch/output.log"
}

expect() {
    local text
    for text in "$@"; do grep --quiet --fixed-strings -- "$text" "$scratch/output.log" || fail "the output lacks: $text"; done
}
