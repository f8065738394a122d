#!/usr/bin/env bash
# Copies each lesson to an empty folder outside the checkout, and runs it with the wheel that `make build` made:
#
#   .ci/lessons.sh "$PWD/dist"
#
# A lesson must succeed, print no warning and leave no file. It runs on the base installation, unless it names the
# extra. In that case, it must first fail there with one line that says what to install.
set -euo pipefail
[ $# = 1 ] || { echo "usage: $0 FOLDER_WITH_WHEELS" >&2; exit 2; }
root=$(cd "$(dirname "$0")/.." && pwd)
wheels=("$(cd "$1" && pwd)"/*.whl) # the one with the compiled core sorts first
unset PYTHONPATH PYTHONOPTIMIZE PYTHONDONTWRITEBYTECODE
EXTRA='rpcfw[transactions]'
HANG_S=120

folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python=$folder/venv/bin/python

install() { # install REQUIREMENT: with the checkout's uv, or with its pip if that fails
    PYTHONPATH=$root/.ci "$root/.venv/bin/python" -B - "$python" "$1" <<'PYTHON'
import os, sys
from pathlib import Path
from environment import succeeds, uv_settings

python = Path(sys.executable)
target, requirement = sys.argv[1:]
uv = python.with_name("uv")
settings = os.environ | uv_settings(python)
if not (uv.exists() and succeeds(uv, "pip", "install", "--quiet", "--python", target, requirement, env=settings)):
    sys.exit(not succeeds(python, "-m", "pip", "--python", target, "install", "--quiet", requirement))
PYTHON
}

fail() {
    cat "$folder/stdout" "$folder/stderr" >&2
    echo "lessons: $1" >&2
    exit 1
}

run() { # run NAME: enter a new folder, which also receives the temporary files, and run a copy of the lesson
    cd "$(mktemp -d "$folder/lesson.XXXXXX")"
    cp "$root/examples/lessons/$1" .
    local limit=
    if command -v timeout >/dev/null; then
        limit="timeout $HANG_S"
    fi
    TMPDIR=$PWD $limit "$python" "$1" >"$folder/stdout" 2>"$folder/stderr"
}

expect_success() {
    run "$1" || fail "$1 exited with $?"
    [ -s "$folder/stdout" ] || fail "$1 printed nothing"
    # A report of a blocked event loop, with its indented stack, depends on the load of the machine.
    if grep -qvE 'has blocked the event loop|^Stack |^ ' "$folder/stderr"; then
        fail "$1 printed a warning"
    fi
    [ "$(ls -A)" = "$1" ] || fail "$1 left files: $(ls -A)"
    echo "lessons: $1 ok"
}

expect_missing_extra() {
    if run "$1"; then
        fail "$1 names $EXTRA, but runs without it"
    fi
    grep -qF "$EXTRA" "$folder/stderr" || fail "the error of $1 does not name $EXTRA"
    [ "$(wc -l <"$folder/stderr")" -eq 1 ] || fail "the error of $1 has more than one line"
}

"$root/.venv/bin/python" -m venv --without-pip "$folder/venv"
install "${wheels[0]}"
with_extra=()
for lesson in "$root"/examples/lessons/*.py; do
    name=$(basename "$lesson")
    if grep -qF "$EXTRA" "$lesson"; then
        expect_missing_extra "$name"
        with_extra+=("$name")
    else
        expect_success "$name"
    fi
done

install "${wheels[0]}${EXTRA#rpcfw}"
for name in "${with_extra[@]}"; do
    expect_success "$name"
done
