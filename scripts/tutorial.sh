#!/usr/bin/env bash
# tutorial.sh PROGRAM: runs the program of docs/guide/tutorial.md as three hosts, types its commands and checks the
# replies. The program listens on the loopback ports 7101 to 7103. `longboat` must be in its directory.
program=$(readlink -m "${1:-}")
source "$(dirname "$0")/common.sh"

[[ $# -eq 1 && -x $program ]] || die "usage: scripts/tutorial.sh PROGRAM"
# Only turns a hang into a failure.
deadline_s=120
scratch=$(mktemp -d)
pids=() inputs=() outputs=()
trap 'kill "${pids[@]}" 2>/dev/null || true; wait; rm -rf "$scratch"' EXIT
cd "$scratch"

# read_line HOST: sets `line` to the next line that the host prints.
read_line() {
    read -r -t "$deadline_s" -u "${outputs[$1]}" line || die "host $1 has exited, or printed nothing for $deadline_s s"
}

start() {
    local input output
    mkfifo "input-$1" "output-$1"
    (
        # A host's input ends only once no other host has it open.
        for input in "${inputs[@]}"; do exec {input}>&-; done
        exec "$program" "$1" <"input-$1" >"output-$1"
    ) &
    pids[$1]=$!
    exec {input}>"input-$1" {output}<"output-$1"
    inputs[$1]=$input outputs[$1]=$output
    read_line "$1"
    [ "$line" = "host $1 is open" ] || die "host $1 printed \"$line\" as it started"
}

# ready HOST...: waits until they have the inventory.
ready() {
    for host; do
        read_line "$host"
        [ "$line" = ready ] || die "host $host printed \"$line\" instead of \"ready\""
    done
}

# cluster ARGUMENT...: runs a command at host 1.
cluster() {
    "$(dirname "$program")/longboat" cluster "$@" --data-dir data-1
}

# found ARGUMENT...: starts the hosts on empty directories, and founds a cluster once they have met.
found() {
    for host in 1 2 3; do start "$host"; done
    until [ "$(cluster hosts | grep -c '127.0.0.1:710[123]')" -eq 3 ]; do
        [ "$SECONDS" -lt "$deadline_s" ] || die "the hosts have not met"
        sleep 1
    done
    cluster init --new "$@"
    ready 1 2 3
}

# stop HOST: ends its input, like Ctrl-D.
stop() {
    local input=${inputs[$1]} status=0
    exec {input}>&-
    wait "${pids[$1]}" || status=$?
    unset "pids[$1]" "inputs[$1]"
    rm "input-$1" "output-$1"
    [ "$status" -eq 0 ] || die "host $1 exited with $status"
}

# ask HOST COMMAND: sets `reply` to the lines up to the verdict, joined by commas.
ask() {
    echo "$2" >&"${inputs[$1]}"
    reply='' line=''
    until [[ $line == ok || $line == error:* ]]; do
        read_line "$1"
        reply+=${reply:+, }$line
    done
    echo "host $1: $2 -> $reply"
}

# expect HOST COMMAND REPLY
expect() {
    ask "$1" "$2"
    [ "$reply" = "$3" ] || die "expected \"$3\""
}

found
expect 1 'add boat 2' '2, ok'
expect 1 'add sail 5' '5, ok'
expect 2 'take boat 3' 'error: aborted: not enough in stock'
stop 1
expect 2 'take boat 1' '1, ok'
start 1
ready 1
expect 1 'get boat' '1, ok'
expect 3 'split m' ok
expect 2 list 'boat: 1, sail: 5, ok'
cluster backup --to backup
for host in 1 2 3; do stop "$host"; done
rm -r data-*
found --from backup
expect 2 'get sail' '5, ok'
for host in 1 2 3; do stop "$host"; done
