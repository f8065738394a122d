#!/usr/bin/env bash
# Compiles the core anew where its source is newer than what was built of it, as after `git pull`.
#
#   .ci/build-core.sh PYTHON [FOLDER]
set -euo pipefail
cd "$(dirname "$0")/.."
python=$1
folder=${2:-rpcfw/_core/speedups}

{ read -r suffix; read -r link; read -r include; } < <("$python" -c '
import sysconfig
link = " ".join(map(sysconfig.get_config_var, ("LDSHARED", "CFLAGS", "CCSHARED")))
print(sysconfig.get_config_var("EXT_SUFFIX"), link, sysconfig.get_paths()["include"], sep="\n")')

newest=$(find "$folder" -name '*.h' -printf '%T@ %p\n' | sort -n | tail -n 1 | cut -d' ' -f2-) # any source may include it
stale=()
for source in "$folder"/*.c; do
    if ! [ "${source%.c}$suffix" -nt "$source" ] || [ "$newest" -nt "${source%.c}$suffix" ]; then
        stale+=("$source")
        rm -f "${source%.c}$suffix" # an old core must not run, whatever happens now
    fi
done
if [ ${#stale[@]} = 0 ]; then
    exit
elif ! command -v "${link%% *}" >/dev/null || ! [ -e "$include/Python.h" ]; then
    echo "without a C compiler and Python's headers, the core runs in Python" >&2
    exit
fi
for source in "${stale[@]}"; do
    echo "compiling $source ..."
    # shellcheck disable=SC2086  # several words
    $link -I"$include" "$source" -o "${source%.c}$suffix"
done
