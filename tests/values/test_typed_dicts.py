"""The keys that a TypedDict or a frozendict allows arrive, or the type is rejected at startup."""

import builtins
import dataclasses
import sys
import typing
from collections.abc import Mapping
from typing import Any, Never

import httpx
import pydantic
import pytest
from pydantic import BaseModel
from typing_extensions import TypedDict

import rpcfw
from rpcfw._core.codec import plan_of
from rpcfw.grpc import Grpc
from rpcfw.http import Http
from rpcfw.raft.services.state_machine import ServiceMachine
from rpcfw.testing.memory import in_memory
from tests.values.echoes import echo_of, echoes


class Labels(TypedDict, extra_items=str):
    app: str


class MoreLabels(Labels):
    tier: str


class ClosedLabels(TypedDict, closed=True):
    app: str


class Job(BaseModel):
    labels: Labels


@pydantic.with_config(extra="forbid")
class Report(TypedDict):
    title: str


OPEN = [Labels, list[MoreLabels], dataclasses.make_dataclass("Job", [("labels", Labels | None)])]
CLOSED = [ClosedLabels, TypedDict("Labels", {"app": str}, extra_items=Never)]
MAPPINGS = [dict]
UNSUPPORTED = [(typing.OrderedDict[str, int], "use dict")]
if sys.version_info >= (3, 15):
    OPEN.append(typing.TypedDict("Labels", {"app": str}, extra_items=str))
    CLOSED.append(typing.TypedDict("Labels", {"app": str}, closed=True))
    MAPPINGS.append(builtins.frozendict)
    UNSUPPORTED.append((builtins.frozendict[str, int], "use Mapping"))
    UNSUPPORTED.append((pydantic.create_model("Counts", counts=builtins.frozendict), "use Mapping"))


@rpcfw.service("tests.Jobs")
class Jobs:
    async def labels_of(self, job: Job) -> dict[str, str]:
        return dict(job.labels)


@pytest.mark.parametrize("declared", OPEN)
def test_extra_items_are_rejected_outside_pydantic_classes(declared):
    with pytest.raises(rpcfw.InterfaceError, match=r"extra_items of \w*Labels would be lost; use dict"):
        echo_of(declared)


async def test_extra_items_arrive_in_a_result_without_secrets():
    class Open(TypedDict, extra_items=Any):
        app: str

    model = pydantic.create_model("Job", labels=Open)

    @rpcfw.service
    class Latest:
        async def get(self) -> model:
            return model(labels={"app": "shop", "team": "tea", "token": pydantic.SecretStr("1234")})

    async with in_memory(Latest()) as client:
        job = await client.stub(Latest).get()
    assert job.labels == {"app": "shop", "team": "tea", "token": "**********"}


async def test_only_a_call_with_extra_items_fails_over_grpc():
    async with (
        rpcfw.serve(Jobs(), listen="tcp://127.0.0.1:0", protocols=[Grpc()]) as server,
        rpcfw.connect(f"grpc://127.0.0.1:{server.endpoint.port}") as client,
    ):
        jobs = client.stub(Jobs)
        assert await jobs.labels_of(Job(labels={"app": "shop"})) == {"app": "shop"}
        with pytest.raises(rpcfw.RpcError, match="protobuf cannot carry the key 'team' of Labels; use dict"):
            await jobs.labels_of(Job(labels={"app": "shop", "team": "tea"}))


async def test_extra_items_arrive_in_the_json_of_a_model():
    labels = {"app": "shop", "team": "tea"}
    async with (
        rpcfw.serve(Jobs(), listen="tcp://127.0.0.1:0", protocols=[Http()]) as server,
        httpx.AsyncClient(base_url=f"http://127.0.0.1:{server.endpoint.port}", trust_env=False) as web,
    ):
        response = await web.post("/tests.Jobs/labels_of", json={"job": {"labels": labels}})
    assert response.json() == labels


@pytest.mark.parametrize("make", [Job, dict])
async def test_extra_items_arrive_in_a_model_and_in_its_stored_copy(make):
    labels = {"app": "shop", "team": "tea"}
    async with in_memory(Jobs()) as client:
        assert await client.stub(Jobs).labels_of(make(labels=labels)) == labels
    stored = plan_of(Job, stored=True)
    assert stored.decode(stored.encode(make(labels=labels))).labels == labels


@pytest.mark.parametrize("declared", [Labels | dict[str, int], pydantic.SkipValidation[Labels]])
def test_extra_items_arrive_in_a_field_that_is_converted_before_its_model(declared):
    model = pydantic.create_model("Job", labels=declared)
    value = model(labels={"app": "shop", "team": "tea"})
    stored = plan_of(model, stored=True)
    assert stored.decode(stored.encode(value)) == value


def test_extra_items_survive_a_snapshot():
    @rpcfw.raft.replicated
    @rpcfw.service
    class Queue:
        jobs: list[tuple[Labels, Job]]

        async def clear(self) -> None:
            self.jobs.clear()

    labels = {"app": "shop", "team": "tea"}
    first, second = ServiceMachine(Queue), ServiceMachine(Queue)
    first.instance.jobs.append((labels, Job(labels=labels)))
    second.load(first.save())
    assert second.instance.jobs == first.instance.jobs


@pytest.mark.parametrize("declared", CLOSED)
async def test_a_closed_typed_dict_arrives(declared):
    for route, received in (await echoes(list[declared], [{"app": "shop"}])).items():
        assert received == [{"app": "shop"}], route


@pytest.mark.parametrize("scheme", ["tcp", "grpc"])
async def test_a_result_may_forbid_extra_keys_because_they_are_dropped(scheme):
    @rpcfw.service
    class Reports:
        async def latest(self) -> list[Report]:
            return [{"title": "May", "author": "Ann"}]

    async with (
        rpcfw.serve(Reports(), listen="tcp://127.0.0.1:0", protocols=[Grpc()]) as server,
        rpcfw.connect(f"{scheme}://127.0.0.1:{server.endpoint.port}") as client,
    ):
        assert await client.stub(Reports).latest() == [{"title": "May"}]


@pytest.mark.parametrize(("declared", "fix"), UNSUPPORTED)
def test_a_mapping_class_that_would_arrive_as_a_dict_is_rejected(declared, fix):
    with pytest.raises(rpcfw.InterfaceError, match=fix):
        echo_of(declared)


@pytest.mark.parametrize("mapping", MAPPINGS)
@pytest.mark.parametrize("declared", [Mapping[str, Mapping[str, str]], dict[str, ClosedLabels], Any])
async def test_a_mapping_can_be_sent_in_place_of_a_dict(declared, mapping):
    for route, received in (await echoes(declared, mapping(web=mapping(app="shop")))).items():
        assert received == {"web": {"app": "shop"}}, route
