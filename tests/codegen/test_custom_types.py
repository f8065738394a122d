"""Generated stubs and .proto files for registered classes and arrays."""

from pathlib import Path

import numpy as np

import rpcfw
from rpcfw_codegen import generate_proto

CONTRACT = """
import numpy as np
import pydantic
from numpy.typing import NDArray

class Label:
    def __init__(self, text): self.text = text

rpcfw.register_type(Label, str, encode=lambda label: label.text, decode=Label)
ORIGIN = np.zeros(2, np.float32)

@rpcfw.service("test.Model")
class Model:
    async def scale(self, label: Label, rows: NDArray[np.float32] = ORIGIN) -> NDArray[np.floating[Any]] | None:
        return rows + len(label.text)

    async def points(self, rows: np.ndarray[tuple[int, Literal[3]], np.dtype[np.int8]]) -> np.ndarray: ...

    async def listed(
        self,
        row: Annotated[
            np.ndarray,
            pydantic.PlainValidator(lambda items: np.array(items)),
            pydantic.PlainSerializer(lambda array: array.tolist(), return_type=list[float]),
        ],
    ) -> float:
        return float(row.sum())
"""


async def test_generated_stubs_send_custom_types(project):
    project.module("contract.py", CONTRACT)
    project.write("contract", "stubs")
    stubs, contract = project.load("stubs.contract"), project.loaded("contract")
    async with rpcfw.serve(contract.Model()) as server, rpcfw.connect(server.endpoint) as client:
        model = stubs.ModelStub(client)
        assert (await model.scale(contract.Label("ab"))).tolist() == [2, 2]
        assert await model.listed(np.ones(3)) == 3


def test_proto_files_use_the_wire_types(project, monkeypatch):
    monkeypatch.chdir(project.root)
    project.module("contract.py", CONTRACT)
    text = "".join(file.text for file in generate_proto("contract", Path("protos")))
    for line in ("string label = 1;", "NdArray rows = 2;", "bytes data = 3;", "repeated double row = 1;"):
        assert line in text
