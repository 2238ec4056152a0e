# A mixed load on a secured cluster, and its check. Needs `common.sh` and kcat. The files lie in the current folder.

# A script may change these before `start_load`. A kind NAME is the function `load_NAME`, which gets the round's number.
load_kinds=(native kafka compacted group queue)
load_pause_seconds=0.3
load_jobs_taken_max=60

# Each kind notes in a file what the brokers have acknowledged, in rounds of 100 numbers.
load_native() { numbers "$1" | corelog produce orders && numbers "$1" >>orders.txt; }
load_kafka() { numbers "$1" | kcat -F kcat.properties -P -t clicks -X enable.idempotence=true && numbers "$1" >>clicks.txt; }
load_compacted() { numbers 0 | sed "s/$/:$1/" | corelog produce prices --key-separator : && echo "$1" >prices.txt; }
load_group() {
    corelog consume orders --group shop --count 50 --with partition,offset >round.out &&
        cat round.out >>group.txt || cat round.out >>group-unsure.txt
}
load_queue() {
    numbers "$1" | corelog queue send jobs && numbers "$1" >>jobs.txt
    corelog queue receive jobs --count "$load_jobs_taken_max" --accept --wait 1s >taken.out && cat taken.out >>accepted.txt || cat taken.out >>unsure.txt
}

# Optional argument: the addresses for Kafka's clients, if the brokers do not have the default ports.
start_load() {
    for topic in orders clicks; do corelog topic create "$topic" --partitions 4; done
    corelog topic create prices --partitions 2 --policy compact
    corelog queue create jobs --lease 5s --deliveries-max 100
    corelog user add shop --produce clicks --format librdkafka >kcat.properties
    sed -i '/^bootstrap.servers/d' kcat.properties
    echo "bootstrap.servers=${1:-${CORELOG_BROKER//7420/9092}}" >>kcat.properties
    touch loading accepted.txt unsure.txt group-unsure.txt
    for kind in "${load_kinds[@]}"; do
        (for ((round = 1; ; round++)); do [[ -e loading ]] || break; "load_$kind" "$round" || true; sleep "$load_pause_seconds"; done) >>load.log 2>&1 &
        echo $! >"load-$kind.pid"
    done
    wait_for 60 test -s group.txt -a -s accepted.txt -a -s clicks.txt
}

stop_load() {
    rm loading
    for file in load-*.pid; do wait "$(cat "$file")"; rm "$file"; done
}

# Checks that no acknowledged record, commit or acceptance is missing.
verify() {
    for topic in orders clicks; do
        corelog consume "$topic" | sort >read.out
        [[ -z $(sort "$topic.txt" | comm -23 - read.out) ]] || fail "acknowledged records of $topic are missing"
        [[ -z $(uniq --repeated read.out) ]] || fail "records of $topic are stored twice"
    done
    corelog consume prices --with key | awk -v least="$(cat prices.txt)" '
        { last[$1] = $2 } END { for (key in last) current += last[key] >= least; exit current != 100 }' || fail "a key has an old value"
    corelog consume orders --group shop --with partition,offset >>group.txt
    [[ -z $(sort group.txt | uniq --repeated) ]] || fail "the group has read committed records again"
    corelog queue receive jobs --count 1000000 --accept --wait 8s >>accepted.txt
    [[ -z $(sort accepted.txt | uniq --repeated) ]] || fail "an accepted job was delivered again"
    [[ -z $(sort jobs.txt | comm -23 - <(sort accepted.txt unsure.txt)) ]] || fail "a job is lost"
    echo "verified: $(wc -l <orders.txt) native records, $(wc -l <clicks.txt) of Kafka, $(wc -l <group.txt) commits, $(wc -l <accepted.txt) jobs"
}
