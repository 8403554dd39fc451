"""The page on settings, from the fields of `Settings` and their comments."""

from collections.abc import Iterator
from itertools import groupby

from tallymark_node.config import SETTINGS, Settings
from tools.manual.markdown import fields_of, table

_HEAD = """\
# Settings

A server reads its settings from the TOML file of `--config`, and then from environment variables, which \
win. A variable's name is `TALLYMARK_`
and the setting's name in capitals, such as `TALLYMARK_NODE_ID`. `serve` and `dev` have options for some \
settings. Sizes are in bytes.

```toml
node_id = "store-a"
host = "10.0.0.1"
port = 7021
zone = "rack-1"
coordinator = "etcd://10.0.0.1:2379,10.0.0.2:2379,10.0.0.3:2379"
partition_count = 12
data_dir = "/var/lib/tallymark"
telemetry = "10.0.0.1:9121"
```"""


def _default(name: str) -> str:
    default = SETTINGS[name].default
    text = str(default).lower() if isinstance(default, bool) else str(default)
    return text and f"`{text}`"


def page() -> Iterator[str]:
    """Yield the page's blocks."""
    yield _HEAD
    fields = [field for field in fields_of(Settings) if field.name in SETTINGS]
    for section, group in groupby(fields, lambda field: field.section):
        yield f"## {section}"
        yield table(
            ("setting", "default", "meaning"),
            [(f"`{one.name}`", _default(one.name), one.comment) for one in group],
        )
