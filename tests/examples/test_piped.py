"""Examples whose output goes to a reader that has enough of it, as in ``... | head -1``."""

import subprocess
import sys


def test_a_program_exits_quietly_when_its_output_pipe_closes():
    code = "from examples import piped; piped.run(lambda: [print('line' * 99) for _ in range(9999)] and 0)"
    with subprocess.Popen(
        [sys.executable, "-c", code], stdout=subprocess.PIPE, stderr=subprocess.PIPE
    ) as program:
        assert program.stdout.readline()
        program.stdout.close()
        assert program.stderr.read() == b""
        assert program.wait() == 141
