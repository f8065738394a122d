"""Recompile the modules of the compiled core that are older than their sources, for the running Python.

An editable installation compiles the core only once, and ``git pull`` may change its sources.
"""

import os
import shlex
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path


def build(folder: Path, compiler: list[str], include: Path, suffix: str) -> None:
    """Compile the outdated modules in a folder. Without a compiler, only delete them."""
    headers = list(folder.glob("*.h"))
    outdated = {}
    for source in sorted(folder.glob("*.c")):
        module = source.with_suffix(suffix)
        changed_at = max(path.stat().st_mtime for path in [source, *headers])
        if not module.exists() or module.stat().st_mtime < changed_at:
            module.unlink(missing_ok=True)  # an outdated core must not run, even if compiling fails
            outdated[source] = module
    if outdated and not (shutil.which(compiler[0]) and (include / "Python.h").exists()):
        print("No C compiler or no Python headers found: using the pure-Python core", file=sys.stderr)
        return
    for source, module in outdated.items():
        print(f"Compiling {source.name} ...", flush=True)
        subprocess.run([*compiler, "-std=c23", f"-I{include}", source, "-o", module], check=True)


if __name__ == "__main__" and os.environ.get("RPCFW_CORE") != "plain":
    build(
        Path(__file__).parents[1] / "rpcfw/_core/speedups",
        shlex.split(" ".join(sysconfig.get_config_vars("LDSHARED", "CFLAGS", "CCSHARED"))),
        Path(sysconfig.get_path("include")),
        sysconfig.get_config_var("EXT_SUFFIX"),
    )
