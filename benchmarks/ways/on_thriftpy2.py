"""thriftpy2's declared error."""

from benchmarks.peers import on_thriftpy2
from benchmarks.ways.subject import BlockingWays, port_of


class Client(on_thriftpy2.ThriftLink):
    """A call that fails."""

    def fail(self, number: int) -> int | None:
        try:
            self._client.fail(number)
        except on_thriftpy2.THRIFT.Missing as error:
            return error.number
        return None


SUBJECT = BlockingWays(on_thriftpy2.SUBJECT.serve, lambda address: Client(port_of(address)))
