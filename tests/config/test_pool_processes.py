"""Settings in pool processes, which do not receive reloads."""

import pytest
from pydantic import BaseModel

import rpcfw
from rpcfw.config import Config, ConfigError


class Settings(BaseModel):
    size: int = 0


@rpcfw.service
class Model:
    def __init__(self, path):
        self.path = path

    @rpcfw.on_process_start
    def load(self):
        self.config = Config(Settings, self.path)
        self.size = self.config.current.size

    @rpcfw.in_process
    def read(self) -> tuple[int, str]:
        with pytest.raises(ConfigError) as raised:
            _ = self.config.current
        return self.size, str(raised.value)


@pytest.mark.slow
async def test_a_pool_method_cannot_read_stale_settings_but_a_start_hook_can_read_them(tmp_path):
    path = tmp_path / "model.toml"
    path.write_text("size = 3\n")
    server = rpcfw.serve(Model(str(path)), limits=rpcfw.Limits(processes=1))
    async with server, rpcfw.connect(server.endpoint, timeout_s=60) as client:
        size, error = await client.stub(Model).read()
    assert size == 3
    assert "pass the values as arguments" in error
