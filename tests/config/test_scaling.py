"""The work of loading a configuration grows in proportion to its size."""

import pydantic
import pytest
from pydantic import AliasChoices, Field
from pydantic_settings import BaseSettings

from rpcfw.config import Config
from tests.support.work import Work


@pytest.mark.parametrize("base", [BaseSettings, pydantic.BaseModel])
@pytest.mark.parametrize("name", ["OPTION{}", "TABLE{}__SIZE"])
def test_loading_an_env_file_is_linear(tmp_path, base, name):
    class Table(pydantic.BaseModel):
        size: int = 0

    def calls(count):
        fields = {f"option{n}": (int, 0) for n in range(count)}
        fields |= {f"table{n}": (Table, Table()) for n in range(count)}
        settings = pydantic.create_model("Settings", __base__=base, **fields)
        path = tmp_path / ".env"
        path.write_text("".join(f"{name.format(n)}=7\n" for n in range(count)))
        with Work() as work:
            loaded = Config(settings, str(path)).current
        assert loaded.option1 + loaded.table1.size == 7
        return work.calls

    calls(2)  # imports modules
    assert calls(200) < 5 * calls(50)


def test_loading_a_document_of_floats_is_linear(tmp_path):
    def calls(count):
        settings = pydantic.create_model("Settings", **{f"rate{n}": (float, 0) for n in range(count)})
        path = tmp_path / "shop.toml"
        path.write_text("".join(f"rate{n} = 0.500000000000000000001\n" for n in range(count)))
        with Work() as work:
            assert Config(settings, str(path)).current.rate1 == 0.5
        return work.calls

    calls(2)
    assert calls(200) < 5 * calls(50)


def test_a_line_reaches_each_field_that_reads_its_variable(tmp_path):
    class Pool(pydantic.BaseModel):
        max_size: int = 0

    class Shop(BaseSettings, env_prefix="SHOP_", env_nested_delimiter="_", env_nested_max_split=1):
        pool: Pool = Pool()
        poolside: str = ""
        region: str = Field("", validation_alias=AliasChoices("zone", "Shop-Area"))

    path = tmp_path / ".env"
    path.write_text("SHOP_POOL_MAX_SIZE=3\nshop_poolside=main\nSHOP-AREA=north\nOTHER=1\n")
    loaded = Config(Shop, str(path)).current
    assert (loaded.pool.max_size, loaded.poolside, loaded.region) == (3, "main", "north")


def test_tables_that_share_classes_are_searched_once(tmp_path):
    path = tmp_path / "shop.toml"
    path.write_text("size = 1\n")

    def calls(count):
        classes = []
        for number in range(count):
            fields = {cls.__name__.lower(): (cls | None, None) for cls in classes[-2:]}
            classes.append(pydantic.create_model(f"Table{number}", size=(int, 0), **fields))
        with Work() as work:
            assert Config(classes[-1], str(path)).current.size == 1
        return work.calls

    calls(2)
    assert calls(20) < 3 * calls(10)
