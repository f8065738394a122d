"""rpcfw's client for synchronous code, with uvloop in its background thread."""

import uvloop

from benchmarks.ours.blocking import Blocking


class BlockingOnUvloop(Blocking):
    """One thread that calls the usual server through a blocking stub, whose client runs uvloop."""

    name = "rpcfw, blocking stub on uvloop"
    setting = "`rpcfw.blocking.connect` with `loop_factory=uvloop.new_event_loop`"
    loop_factory = staticmethod(uvloop.new_event_loop)


SUBJECT = BlockingOnUvloop()
