"""A private kube-apiserver with RBAC, and builders for EndpointSlices."""

import asyncio
import contextlib
import re
import ssl

import aiohttp
import trustme
import yaml

from tests.docs.pages import ROOT, blocks_of
from tests.registry.servers import Etcd, RealServer, owned
from tests.tools import program

SLICES = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices"


def pod(address, *, zone=None, **conditions):
    return {"addresses": [address], "conditions": conditions, "zone": zone}


def endpoint_slice(name, pods, ports=(("rpc", 7000),), *, service="greeter", family="IPv4", version=""):
    labels = {"kubernetes.io/service-name": service}
    return {
        "metadata": {"name": name, "labels": labels, "resourceVersion": version},
        "addressType": family,
        "endpoints": pods,
        "ports": ports and [{"name": name, "port": port} for name, port in ports],
    }


async def until(condition):
    async with asyncio.timeout(60):
        while not condition():
            await asyncio.sleep(0.01)


class KubeApiServer(RealServer):
    def __init__(self, etcd):
        super().__init__()
        self._etcd = etcd
        self.address = f"https://127.0.0.1:{self.port}"
        authority = trustme.CA()
        authority.cert_pem.write_to_path(self.folder / "ca.crt")
        certificate = authority.issue_cert("127.0.0.1")
        certificate.cert_chain_pems[0].write_to_path(self.folder / "cert.pem")
        certificate.private_key_pem.write_to_path(self.folder / "key.pem")
        (self.folder / "users.csv").write_text("admin-token,admin,1,system:masters\nguest-token,guest,2\n")
        (self.folder / "namespace").write_text("default")
        self._tls = ssl.create_default_context(cafile=self.folder / "ca.crt")

    def command(self):
        return (
            program("kube-apiserver"),
            f"--etcd-servers=http://127.0.0.1:{self._etcd.port}",
            *("--bind-address=127.0.0.1", "--advertise-address=127.0.0.1", f"--secure-port={self.port}"),
            *("--tls-cert-file=cert.pem", "--tls-private-key-file=key.pem", "--token-auth-file=users.csv"),
            *("--service-account-key-file=key.pem", "--service-account-signing-key-file=key.pem"),
            *("--service-account-issuer=https://issuer.test", "--service-cluster-ip-range=10.96.0.0/24"),
            *("--authorization-mode=RBAC", "--endpoint-reconciler-type=none"),
        )

    def url(self, name="greeter", account=None):
        return (
            f"kubernetes://default/{name}?api_server={self.address}&service_account={account or self.folder}"
        )

    async def request(self, method, path, body=None, token="admin-token"):
        async with (
            aiohttp.ClientSession(headers={"Authorization": f"Bearer {token}"}) as session,
            session.request(method, self.address + path, json=body, ssl=self._tls) as response,
        ):
            text = await response.text()
            assert response.ok, text
            return yaml.safe_load(text)

    async def wait_for(self, path, token="admin-token"):
        async with asyncio.timeout(120):
            while True:
                assert self._process.poll() is None, (self.folder / "log").read_text()[-2000:]
                with contextlib.suppress(aiohttp.ClientError, AssertionError):
                    return await self.request("GET", path, token=token)
                await asyncio.sleep(0.1)

    async def start(self):
        self._spawn()
        await self.wait_for("/readyz")
        await self.wait_for("/api/v1/namespaces/default")

    async def apply_guide(self):
        """Create the objects in the deployment guide, and save a token for its service account."""
        for block in blocks_of(ROOT / "docs/operations/deployment.md"):
            if block.marker == "file" and block.note.endswith(".yaml"):
                for item in yaml.safe_load_all(block.text):
                    group = re.sub("^/apis/v1", "/api/v1", f"/apis/{item['apiVersion']}")
                    await self.request("POST", f"{group}/namespaces/default/{item['kind'].lower()}s", item)
        path = "/api/v1/namespaces/default/serviceaccounts/greeter-client/token"
        token = (await self.request("POST", path, {"spec": {}}))["status"]["token"]
        (self.folder / "token").write_text(token)
        await self.wait_for(SLICES, token)

    async def put(self, part):
        try:
            await self.request("PUT", f"{SLICES}/{part['metadata']['name']}", part)
        except AssertionError:
            await self.request("POST", SLICES, part)


@contextlib.contextmanager
def running_cluster():
    with owned(Etcd()) as etcd, owned(KubeApiServer(etcd)) as server:
        for step in (etcd.start, server.start, server.apply_guide):
            with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
                runner.run(step())
        yield server
