"""Scales the timeouts between members with the election timeout, which says how far apart the members may be."""

import dataclasses

import rpcfw


def scale_for(election_ticks: int, base_ticks: int) -> float:
    """Return the factor for timeouts that suffice up to an election timeout of `base_ticks`. It is at least 1."""
    return max(1.0, election_ticks / base_ticks)


def scaled_options(options: rpcfw.ConnectionOptions, scale: float) -> rpcfw.ConnectionOptions:
    """Return the options with scaled timeouts for connection attempts and pings."""
    attempt_s = options.attempt_s
    return dataclasses.replace(
        options,
        attempt_s=None if attempt_s is None else attempt_s * scale,
        keepalive_timeout_s=options.keepalive_timeout_s * scale,
    )
