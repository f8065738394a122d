#!/usr/bin/env bash
# Installs rpcfw in an empty folder outside the checkout and follows docs/quickstart.md there. The page's files must
# print what the page says. The argument is the absolute path of a wheel or an sdist, or a URL that pip accepts:
#
#   .ci/quickstart.sh "$PWD"/dist/*.tar.gz
#   .ci/quickstart.sh "git+file://$PWD"
#
# In the page, a line `<!-- file: app.py -->` before a fenced block names it as that file, and `<!-- output: call -->`
# or `<!-- output: client.py -->` as what is printed.
set -euo pipefail
[ $# = 1 ] || { echo "usage: $0 WHEEL|SDIST|URL" >&2; exit 2; }
page=$(cd "$(dirname "$0")/.." && pwd)/docs/quickstart.md
python=$("${PYTHON:-python3}" -c 'import sys; print(sys.executable)')
unset PYTHONPATH
HANG_S=120

folder=$(mktemp -d)
server=
finish() {
    if [ -n "$server" ]; then
        kill -KILL "$server" 2>/dev/null || true
        wait "$server" 2>/dev/null || true
    fi
    rm -rf "$folder"
}
trap finish EXIT
cd "$folder"

fail() {
    echo "quickstart: $1" >&2
    if [ -s server.log ]; then
        echo "--- output of the server" >&2
        cat server.log >&2
    fi
    exit 1
}

# block KIND NAME: the text of the fenced block after <!-- KIND: NAME -->
block() {
    awk -v marker="<!-- $1: $2 -->" '
        !seen && index($0, marker) == 1 { seen = 1; next }
        seen && !inside && /^```/       { inside = 1; next }
        inside && /^```/                { complete = 1; exit }
        inside                          { print }
        END                             { exit !complete }
    ' "$page" || fail "docs/quickstart.md has no fenced block after '<!-- $1: $2 -->'"
}

# expect WHAT EXPECTED ACTUAL
expect() {
    [ "$2" = "$3" ] || fail "$1 printed
$3
and docs/quickstart.md says
$2"
}

block file app.py >app.py
block file client.py >client.py
block output call >call.expected
block output client.py >client.expected

"$python" -m venv venv
start=$SECONDS
venv/bin/python -m pip install --quiet "$1"
PATH=$folder/venv/bin:$PATH
python -c 'import rpcfw_codegen'

deadline=$((SECONDS + HANG_S))
rpcfw run app.py >server.log 2>&1 &
server=$!
until grep -qs serving server.log; do
    kill -0 "$server" 2>/dev/null || fail "'rpcfw run app.py' ended before it was serving"
    [ $SECONDS -lt $deadline ] || fail "'rpcfw run app.py' did not report that it serves"
    sleep 0.05
done

reply=$(rpcfw call Greeter.hello name=Ada) || fail "'rpcfw call Greeter.hello name=Ada' exited with $?"
took_s=$((SECONDS - start))
expect "'rpcfw call Greeter.hello name=Ada'" "$(cat call.expected)" "$reply"

printed=$(python client.py) || fail "'python client.py' exited with $?"
expect "'python client.py'" "$(cat client.expected)" "$printed"

kill -TERM "$server"
status=0
wait "$server" || status=$?
server=
[ $status = 0 ] || fail "the server exited with $status after SIGTERM, not 0"

echo "quickstart: $(rpcfw --version), $took_s s from pip install to the first reply"
