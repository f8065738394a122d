"""The blocking client works in the real worker processes of gunicorn and Celery."""

import contextlib
import os
import queue
import signal
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest

import rpcfw
import rpcfw.blocking

pytestmark = [pytest.mark.integration, pytest.mark.posix(reason="gunicorn and Celery fork their workers")]

TIMEOUT_S = 60

CLIENT = """
import os

import rpcfw.blocking

@rpcfw.service("shop.Stock")
class Stock:
    def reserve(self, sku: str) -> str: ...

client = rpcfw.blocking.connect(os.environ["STOCK_URL"], timeout_s=60)
"""

DJANGO_PROJECT = """
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.db import connection
from django.http import JsonResponse
from django.urls import path

settings.configure(
    ALLOWED_HOSTS=["127.0.0.1"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db"}},
    DEBUG=True,
    ROOT_URLCONF=__name__,
    SECRET_KEY="test",
)

def query(sql, value):
    with connection.cursor() as cursor:
        cursor.execute(sql, [value])
        return cursor.fetchone()[0]

def reserve(request, sku):
    before = query("SELECT lower(%s)", sku)
    reply = client.stub(Stock).reserve(before)
    after = query("SELECT upper(%s)", reply)
    return JsonResponse([before, reply, after], safe=False)

urlpatterns = [path("<sku>", reserve)]
application = get_wsgi_application()
"""

CELERY_PROJECT = """
import celery
from celery.signals import worker_process_shutdown, worker_ready

app = celery.Celery("project", broker="memory://")

@app.task
def reserve():
    client.stub(Stock).reserve(str(os.getpid()))

@worker_ready.connect
def send_tasks(**_):
    reserve.delay()
    reserve.delay()

@worker_process_shutdown.connect
def close_client(**_):
    client.close()
"""


@rpcfw.service("shop.Stock")
class Stock:
    """Answers only once the given number of calls are in progress together."""

    def __init__(self, concurrent_calls: int) -> None:
        self._barrier = threading.Barrier(concurrent_calls, timeout=TIMEOUT_S)
        self.reserved = queue.SimpleQueue()

    def reserve(self, sku: str) -> str:
        self._barrier.wait()
        self.reserved.put(sku)
        return f"{sku} reserved"


@contextlib.contextmanager
def running(command, folder, stock, pass_fds=()):
    """Serve `stock`, and run a Python module that calls it."""
    with rpcfw.blocking.serve(stock) as server:
        environment = {**os.environ, "STOCK_URL": str(server.endpoint), "HOME": str(folder)}
        environment["XDG_RUNTIME_DIR"] = str(folder)  # for gunicorn's control socket
        process = subprocess.Popen(
            [sys.executable, "-m", *command.split()],
            cwd=folder,
            env=environment,
            pass_fds=pass_fds,
            start_new_session=True,
        )
        try:
            yield
        finally:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()


@pytest.mark.parametrize(
    "options",
    ["--worker-class sync --workers 2 --preload", "--worker-class gevent --workers 1"],
    ids=["sync", "gevent"],
)
def test_a_django_view_queries_calls_and_queries_again(tmp_path, options):
    (tmp_path / "project.py").write_text(CLIENT + DJANGO_PROJECT)
    skus = ["Tea", "Coffee", "Milk", "Sugar"]

    with socket.create_server(("127.0.0.1", 0)) as listener:
        command = f"gunicorn {options} --bind fd://{listener.fileno()} project"
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"

        def get(sku):
            response = httpx.get(f"{url}/{sku}", timeout=TIMEOUT_S, verify=False, trust_env=False)
            return response.raise_for_status().json()

        with running(command, tmp_path, Stock(2), [listener.fileno()]), ThreadPoolExecutor(2) as pool:
            replies = list(pool.map(get, skus))

    assert replies == [[sku.lower(), f"{sku.lower()} reserved", f"{sku.upper()} RESERVED"] for sku in skus]


def test_each_celery_process_can_use_a_client_from_before_the_fork(tmp_path):
    (tmp_path / "project.py").write_text(CLIENT + CELERY_PROJECT)
    stock = Stock(2)
    command = "celery --app project worker --pool prefork --concurrency 2 --without-mingle --without-gossip"

    with running(command, tmp_path, stock):
        pids = {stock.reserved.get(timeout=TIMEOUT_S) for _ in range(2)}

    assert len(pids) == 2
