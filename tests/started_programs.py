"""A pytest plugin for .ci/newest_servers.py, which checks that the tests ran the intended servers.

It appends the path of each program that a test starts to the file that RPCFW_TEST_STARTED_PROGRAMS names.
"""

import os
import shutil
import sys


def record(event, details):
    """Record the program of a new process. For Java, record the class path instead."""
    if event != "subprocess.Popen":
        return
    program, arguments, _, environment = details
    if program == "java":
        paths = arguments[arguments.index("-cp") + 1].split(os.pathsep)
    else:
        paths = [shutil.which(program, path=os.pathsep.join(os.get_exec_path(environment)))]
    with open(os.environ["RPCFW_TEST_STARTED_PROGRAMS"], "a") as log:
        log.writelines(f"{path}\n" for path in paths)


def pytest_configure():
    sys.addaudithook(record)
