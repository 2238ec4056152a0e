# Named processes in the background, and a cluster of them. Their files lie in the current folder, which is `$scratch`.

# Arguments: a name, and the command that runs under it in the background.
start() {
    "${@:2}" >>"$1.log" 2>&1 &
    echo $! >"$1.pid"
    disown
}
is_running() { is_alive "$(cat "$1.pid")"; }
stop() {
    kill -KILL "$(cat "$1.pid")" 2>/dev/null || true
    while is_running "$1"; do sleep 0.02; done
    rm "$1.pid"
}

# For `trap ... EXIT`. Shows the ends of the logs after a failure. Optional argument: the script's status.
clean_up() {
    local status=${1:-$?} file
    for file in *.pid; do [[ ! -e $file ]] || stop "${file%.pid}"; done
    ((status == 0)) || tail -n 10 ./*.log
    rm -r "$scratch"
}

# Writes the configurations of three brokers. Argument: a port. Broker N listens N above it, and 10 + N for Kafka's clients.
write_cluster() {
    local number
    for number in 1 2 3; do
        cat >"broker$number.toml" <<END
listen = "127.0.0.1:$(($1 + number))"
data = ["data$number"]
[kafka]
listen = "127.0.0.1:$(($1 + 10 + number))"
[cluster]
id = "7a1d6bb2e1d94c0b8a4c2f9d7e631a09"
broker = $number
brokers = ["1@127.0.0.1:$(($1 + 1))", "2@127.0.0.1:$(($1 + 2))", "3@127.0.0.1:$(($1 + 3))"]
END
    done
}
start_broker() { start "broker$1" corelogd --config "broker$1.toml"; }
