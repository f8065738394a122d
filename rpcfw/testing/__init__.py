"""Simulations: a whole cluster in one process, in virtual time, reproducible by a seed.

`simulate` runs a scenario on simulated hosts. Services, clients and other asyncio code run on them unchanged, and
waiting takes no time. `History` and the checkers tell whether the results that clients got are consistent. Nothing else
of rpcfw imports this package.
"""

from rpcfw.testing.clock import current_host
from rpcfw.testing.conditions import Conditions, Latency
from rpcfw.testing.disk import Disk, SimFile
from rpcfw.testing.disk_conditions import DiskConditions, DiskOperation
from rpcfw.testing.guard import unguarded
from rpcfw.testing.history import History, Operation
from rpcfw.testing.host import Crashed, Host
from rpcfw.testing.linearizability import check_kv, check_linearizable
from rpcfw.testing.list_append import check_list_append
from rpcfw.testing.loop import DeadlockError, SimLoop, Stuck, run
from rpcfw.testing.nemesis import Nemesis
from rpcfw.testing.ordering import Model
from rpcfw.testing.refusals import RealIOError, Unsimulated
from rpcfw.testing.register import Register
from rpcfw.testing.schedule import Fault, Schedule, random_schedule
from rpcfw.testing.shrinking import shrink
from rpcfw.testing.simulation import Simulation, simulate
from rpcfw.testing.storage import SimStorage

__all__ = [
    "Conditions",
    "Crashed",
    "DeadlockError",
    "Disk",
    "DiskConditions",
    "DiskOperation",
    "Fault",
    "History",
    "Host",
    "Latency",
    "Model",
    "Nemesis",
    "Operation",
    "RealIOError",
    "Register",
    "Schedule",
    "SimFile",
    "SimLoop",
    "SimStorage",
    "Simulation",
    "Stuck",
    "Unsimulated",
    "check_kv",
    "check_linearizable",
    "check_list_append",
    "current_host",
    "random_schedule",
    "run",
    "shrink",
    "simulate",
    "unguarded",
]
