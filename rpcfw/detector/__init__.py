"""Failure detection: lost nodes by their heartbeats, unhealthy ones by their calls. No I/O, no clock."""

from rpcfw.detector.heartbeat_timeout import HeartbeatTimeout, Misses
from rpcfw.detector.outlier import EjectionDecision, Judgement, Outlier, OutlierRules
from rpcfw.detector.phi_accrual import PhiAccrual
from rpcfw.detector.policy import FailureDetector

__all__ = [
    "EjectionDecision",
    "FailureDetector",
    "HeartbeatTimeout",
    "Judgement",
    "Misses",
    "Outlier",
    "OutlierRules",
    "PhiAccrual",
]
