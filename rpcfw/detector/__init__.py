"""Failure detection based on heartbeats and call outcomes. The detectors do no I/O and read no clock."""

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
