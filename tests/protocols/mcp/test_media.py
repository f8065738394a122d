"""Tools return images and audio as content, and the same methods work on the other protocols."""

import dataclasses
from collections.abc import AsyncIterator

import jsonschema
import pytest

import rpcfw
from rpcfw.grpc import Grpc
from rpcfw.http import Http
from rpcfw.mcp import Mcp, Media, tool
from rpcfw_codegen.import_paths import origin_of
from tests.protocols.http.raw import serving
from tests.protocols.mcp.raw import message, service_with, tool_call

PNG, WAV = Media(b"\xfb\xff", "image/png"), Media(b"RIFF", "audio/wav")
IMAGE = {"type": "image", "data": "+/8=", "mimeType": "image/png"}
AUDIO = {"type": "audio", "data": "UklGRg==", "mimeType": "audio/wav"}


@dataclasses.dataclass
class Sales:
    total: int


@dataclasses.dataclass
class Page:
    picture: Media


@rpcfw.service
class Charts:
    @tool
    async def image(self) -> Media:
        return PNG

    @tool
    async def missing(self) -> Media | None:
        return None

    @tool
    def mixed(self) -> list[str | Sales | Media]:
        return ["May", Sales(3), PNG, WAV]

    @tool
    async def pair(self) -> tuple[dict[str, str], list[Media]]:
        return {"data": "", "media_type": "image/png"}, [PNG]

    @tool
    async def frames(self) -> AsyncIterator[str | Media]:
        yield "May"
        yield PNG


def text(value):
    return {"type": "text", "text": value}


CONTENT = {
    "image": [IMAGE],
    "missing": [text("null")],
    "mixed": [text("May"), text('{"total":3}'), IMAGE, AUDIO],
    "pair": [text('{"data":"","media_type":"image/png"}'), IMAGE],
    "frames": [text("May"), IMAGE],
}


async def test_media_is_only_sent_as_content():
    async with serving(Charts(), http=Mcp()) as site:
        assert b"outputSchema" not in (await site.ask(*message("tools/list"))).body
        for name, content in CONTENT.items():
            result = (await site.ask(*tool_call(name))).json()["result"]
            assert result["content"] == content
            assert "structuredContent" not in result


@pytest.mark.parametrize("scheme", ["tcp", "grpc"])
async def test_a_stub_receives_media(scheme):
    async with (
        rpcfw.serve(Charts(), protocols=[Mcp(), Grpc()]) as server,
        rpcfw.connect(f"{scheme}://127.0.0.1:{server.endpoint.port}") as client,
    ):
        charts = client.stub(Charts)
        assert (await charts.image(), await charts.missing()) == (PNG, None)
        assert await charts.mixed() == Charts().mixed()
        assert await charts.pair() == await Charts().pair()
        assert [each async for each in charts.frames()] == ["May", PNG]


async def test_http_sends_media_as_json():
    async with serving(Charts(), protocols=[Mcp(), Http()]) as site:
        image = (await site.ask("/Charts/mixed", {})).json()[2]
        document = (await site.ask("GET /openapi.json")).json()
    assert image == {"data": "+/8=", "media_type": "image/png"}
    jsonschema.validate(image, document["components"]["schemas"]["Media"])


def test_generated_code_imports_the_public_name():
    assert origin_of(Media, (__name__,)) == ("rpcfw.mcp", "Media")


@pytest.mark.parametrize("declared", [Page, list[Page | None], dict[str, Media]])
def test_media_that_a_model_would_receive_as_text_is_rejected_at_startup(declared):
    async def get(self) -> declared: ...

    with pytest.raises(rpcfw.InterfaceError, match=r"has Media inside (Page|dict).*list\[str \| Media\]$"):
        rpcfw.serve(service_with(get), protocols=[Mcp()])


@pytest.mark.parametrize("media_type", ["png", "application/pdf", "image/", None])
def test_only_images_and_audio_are_media(media_type):
    with pytest.raises(ValueError, match=f"{media_type!r}.*'image/png'"):
        Media(b"", media_type)


def test_a_path_is_not_data():
    with pytest.raises(TypeError, match=r"chart\.png.*read_bytes"):
        Media("chart.png", "image/png")
