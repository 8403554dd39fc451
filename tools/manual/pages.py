"""The list of generated pages."""

from pathlib import Path
from typing import Final

from tools.manual import command, errors, http_routes, limits, python_api, settings, telemetry

FOLDER: Final = Path(__file__).parents[2] / "docs" / "reference"
_NOTICE: Final = "<!-- `make docs` generates this page from the code. -->\n\n"


def generated() -> dict[str, str]:
    """Return the text of each page by its file name."""
    modules = (command, errors, http_routes, limits, python_api, settings, telemetry)
    return {
        module.__name__.rpartition(".")[2].replace("_", "-") + ".md": _NOTICE
        + "\n\n".join(module.page())
        + "\n"
        for module in modules
    }
