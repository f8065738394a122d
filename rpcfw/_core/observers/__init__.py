"""The fast path for observers that only count calls, or skip most of them as a sampling tracer does.

To tell an observer of a call costs as much as the call itself; to count or skip it costs a tenth of that. All other
observers are told of every call, by `rpcfw._core.observers.observation`.
"""
