"""A Django site. Under `gunicorn --preload`, it creates its client before the workers are forked."""

import dataclasses

from contract import Checkout
from django.core.wsgi import get_wsgi_application
from django.http import JsonResponse
from django.urls import path
from opentelemetry import trace

import rpcfw.config

client = rpcfw.config.connect_blocking()


def order(request, quantity):
    request_id = request.headers["X-Request-ID"]
    trace.get_current_span().set_attribute("request_id", request_id)
    checkout = client.stub(Checkout).with_options(metadata={"request-id": request_id})
    try:
        return JsonResponse(dataclasses.asdict(checkout.order("tea", quantity)))
    except rpcfw.RpcError as error:
        return JsonResponse({"error": repr(error)}, status=502)


def health(request):
    return JsonResponse({})


urlpatterns = [path("orders/<int:quantity>", order), path("health", health)]
application = get_wsgi_application()
