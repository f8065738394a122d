#!/usr/bin/env bash
# Mutated frames, HTTP requests or protobuf messages through the compiled core: built with AddressSanitizer and
# UndefinedBehaviorSanitizer, which end the run at the first wrong access, then built plainly, to find what is never freed.
#
#   .ci/fuzz-core.sh MODULE [ITS ARGUMENTS]
#
# It needs GCC 16 with its sanitizers and the headers of the Python in .venv.
set -euo pipefail
cd "$(dirname "$0")/.."
python=$PWD/.venv/bin/python
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT

build() { # build FOLDER OPTIONS...: a copy of rpcfw with a core of its own
    local to=$folder/$1 module
    shift
    mkdir "$to"
    cp -Rp rpcfw "$to" # the bytecode stays valid only if the sources keep their times
    rm -f "$to"/rpcfw/_core/speedups/*.so
    for module in rpcfw/_core/speedups/*.c; do
        gcc -std=c23 -g -fPIC -shared -I"$include" "$@" "$module" -o "$to/${module%.c}$suffix"
    done
}

fuzz() { # fuzz FOLDER MODULE ARGUMENTS...
    local from=$folder/$1
    shift
    (cd "$from" && PYTHONPATH=$OLDPWD RPCFW_CORE=compiled exec "$python" -m "$@")
}

read -r include suffix < <("$python" -c 'import sysconfig as s; print(s.get_paths()["include"], s.get_config_var("EXT_SUFFIX"))')
build checked -O1 -fno-omit-frame-pointer -fsanitize=address,undefined -fno-sanitize-recover=all \
    -include tests/fuzz/guarded_bytes.h
LD_PRELOAD="$(gcc -print-file-name=libasan.so) $(gcc -print-file-name=libubsan.so)" \
    PYTHONMALLOC=malloc ASAN_OPTIONS=detect_leaks=0:allocator_may_return_null=1 UBSAN_OPTIONS=print_stacktrace=1 \
    fuzz checked "$@"
build plain -O0 # compiles four times as fast, and leaks the same objects
fuzz plain "$@" --leaks
