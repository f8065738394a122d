"""OnBehalf: a service states for which user it calls another service."""

from __future__ import annotations

import json
from collections.abc import Awaitable
from typing import Any

from rpcfw._core.call import Call, Handler, serving
from rpcfw._core.principal import ON_BEHALF_OF, Principal


class OnBehalf:
    """Client middleware for services: calls made while serving a user are made on that user's behalf.

        rpcfw.connect(url, middleware=[OnBehalf(), BearerToken(own_token)])

    The service logs in as itself, and also sends the user's name and roles. The other server accepts them only from
    services with the role ``Login(delegates=...)``; there `Principal.actor` is the service. Calls made while no user is
    served, such as those of timers, are the service's own.
    """

    def __call__(self, handler: Handler) -> Handler:
        """Wrap a handler."""

        def send(call: Call) -> Awaitable[Any]:
            served = serving()
            user = served.principal if served is not None else None
            if not user:
                return handler(call)
            return handler(call.with_metadata(on_behalf_of(user)))

        return send


def on_behalf_of(user: Principal) -> dict[str, str]:
    """Metadata for calls in a user's name that are not made while serving a call, for example by a website.

        rpcfw.with_options(client.stub(Orders), metadata=on_behalf_of(Principal("ada", {"customer"})))

    They are accepted under the same condition as those of `OnBehalf`.
    """
    return {ON_BEHALF_OF: json.dumps({"name": user.name, "roles": sorted(user.roles)})}
