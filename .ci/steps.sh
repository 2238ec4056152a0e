# Steps, jobs in the background, and a table of their seconds. The table is printed at the end, also after a failure.

logs=$(mktemp --directory)
declare -A running=() # the process group of each job
current_step=
step_began=0

row() { printf '%-36s %8s %10s\n' "$@"; }
row step seconds processor >"$logs/table"

end_step() { [[ -z $current_step ]] || row "$current_step" "$((SECONDS - step_began))" "" >>"$logs/table"; }

# Argument: the name of the step that begins.
step() {
    end_step
    current_step=$1
    step_began=$SECONDS
    printf '\n== %s, after %s s\n' "$1" "$SECONDS"
}

# Starts a job. Arguments: its name, and a command or a function.
start() {
    # With job control, the job gets a process group, through which `on_exit` reaches all its processes.
    set -m
    (
        set +m
        # Bash may forget the status of a job in a long run, so a file tells of its success.
        TIMEFORMAT='%0R %0U %0S'
        { time ("${@:2}" >"$logs/$1.log" 2>&1); } 2>"$logs/$1.time"
        touch "$logs/$1.passed"
    ) </dev/null &
    running[$1]=$!
    set +m
}

# Runs the command of a job at the lowest priority.
when_idle() {
    local job=$BASHPID
    renice --priority 19 --pid "$job" >/dev/null
    "$@"
}

# Waits for a job, prints its output, and fails if the job has failed. Argument: its name.
finish() {
    local seconds user system
    step "wait for $1"
    wait "${running[$1]}" || true
    unset "running[$1]"
    cat "$logs/$1.log"
    [[ -e $logs/$1.passed ]] || return 1

    read -r seconds user system <"$logs/$1.time"
    row "(job: $1)" "$seconds" "$((user + system))" >>"$logs/table"
}

on_exit() {
    local status=$? group
    for group in "${running[@]}"; do kill -- "-$group" 2>/dev/null || true; done

    end_step
    echo
    cat "$logs/table"
    rm -rf "$logs"
    if ((status == 0)); then
        echo "== all steps passed, after $SECONDS s"
    else
        echo "== the step \"$current_step\" has failed, after $SECONDS s"
    fi
}
trap on_exit EXIT
trap 'exit 130' INT
trap 'exit 143' TERM
