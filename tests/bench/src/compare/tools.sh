# What the scripts in tools.rs can use. bash gets this text, followed by one of them.
#
# Its arguments are the working directory, the members' endpoints, and two free addresses. The
# directory `bin` has links to the programs of the side that is measured.
#
# shellcheck shell=bash disable=SC2034 # The scripts in tools.rs use the variables.
set -euo pipefail
shopt -s inherit_errexit
trap stop_jobs EXIT
cd "$1"
members=$2 member=${2%%,*} spare=$3 spare_peer=http://$4
export PATH=$PWD/bin:$PATH ETCDCTL_ENDPOINTS=$member TMPDIR=$PWD
new_member=(--initial-cluster "default=$spare_peer" --initial-advertise-peer-urls "$spare_peer")
formats="simple json fields protobuf"
# The value of the last key, plain and in base64.
last='finished|ZmluaXNoZWQK'
[[ -p pipe ]] || mkfifo pipe

# repeat MICROSECONDS: runs the function `step` until that time has passed, with an unused path in
# $new. Prints the microseconds of each run, and then the CPU times of this shell and its children.
repeat() {
    local start total=0 runs=()
    while ((total < $1)); do
        new=scratch/${#runs[@]} start=${EPOCHREALTIME/./}
        step >/dev/null
        runs+=($((${EPOCHREALTIME/./} - start)))
        total=$((total + runs[-1]))
        stop_jobs
    done
    printf '\n%s\n' "${runs[*]}"
    times
}

# Kills the programs that were started with `&`. Waiting for them adds their CPU time to ours.
stop_jobs() {
    local pid
    for pid in $(jobs -p); do
        stop "$pid"
    done
}

stop() {
    { kill -KILL "$1" && wait "$1"; } 2>/dev/null || true
}

# until_printed PATTERN COMMAND...: runs a command that never ends, until it has printed the pattern.
until_printed() {
    "${@:2}" >pipe 2>&1 &
    timeout 120 grep -qaE "$1" pipe || { echo "${*:2} did not print $1" >&2 && exit 1; }
    stop $!
}

# await ADDRESS PATH TEXT: polls the latest job until its page has the text. Only builtins run, so
# the polls do not count as CPU time.
await() {
    local page='' deadline=$((SECONDS + 120))
    until [[ $page == *"$3"* ]]; do
        kill -0 $!
        ((SECONDS < deadline))
        read -rt 0.005 <>pipe || true
        {
            printf 'GET %s HTTP/1.0\r\nHost: %s\r\n\r\n' "$2" "$1" >&3
            read -rd '' -t 60 page <&3
        } 2>/dev/null 3<>"/dev/tcp/${1/://}" || true
    done
}

# serve DIRECTORY [HEALTH]: starts a cluster of one member at $spare, and waits until it is healthy,
# or reports this other state.
serve() {
    server --data-dir "$1" "${new_member[@]}" --listen-peer-urls "$spare_peer" \
        --listen-client-urls "http://$spare" --advertise-client-urls "http://$spare" &
    await "$spare" /health "${2:-true}"
}

# record ARCHIVE: records until the archive has the revision in the file `revision`.
record() {
    ctl backup record "$1" --listen-metrics "$spare" &
    await "$spare" /metrics "recorded_revision $(<revision)"
}

# follow ARCHIVE: replays an archive on the standby at $spare, up to the same revision.
follow() {
    local deadline=$((SECONDS + 120))
    ETCDCTL_ENDPOINTS=$spare ctl standby follow "$1" &
    until [[ $(at "$spare" ctl standby status -w json) == *\"revision\":$(<revision)[,\}]* ]]; do
        kill -0 $!
        ((SECONDS < deadline))
        read -rt 0.05 <>pipe || true
    done
}

# post PATH BODY [COUNT]: calls the JSON gateway, COUNT times on one connection.
post() {
    curl -fsS --max-time 120 --data-binary "$2" "http://$member/v3/$1#[1-${3:-1}]"
}

# at ENDPOINTS COMMAND...: runs a command with other endpoints than the first member's.
at() {
    ETCDCTL_ENDPOINTS=$1 "${@:2}"
}

# field NAME COMMAND...: prints the first value of a field in the output of a command.
field() {
    [[ $(ctl "${@:2}" -w fields) =~ \"$1\"\ :\ ([0-9a-f]+) ]]
    echo "${BASH_REMATCH[1]}"
}
